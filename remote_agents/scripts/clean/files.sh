# Remove the managed files and directories, and restore those that existed before the first deploy.

remove_files() {
  {
    rows file
    other_rows file
  } | while IFS= read -r path; do
    for staged in "$root$path".nexus-new-* "$root$path".nexus-fault-*; do rm -f "$staged"; done
  done
  rows file | while IFS= read -r path; do
    find_backup "$path"
    if [ -n "$backup" ]; then
      restore_file "$path"
    elif exists "$path" && ! in_final_dir "$path"; then
      if reason=$(rm -f "$root$path" 2>&1); then say "step remove $path"; else say "left $path: $reason"; fi
    fi
  done
  # These are empty only if a deploy created them and needrestart has not been installed since.
  if rows file | grep -q ^/etc/needrestart/; then rmdir "$root/etc/needrestart/conf.d" "$root/etc/needrestart" 2>/dev/null || :; fi
}

in_final_dir() {
  for directory in $final_dirs; do
    case "$1/" in "$directory"/*) return 0 ;; esac
  done
  return 1
}

# Set `backup` to the saved copy of the original file at this path, or to "" if there was none. If the records were lost, the
# files that the first deploy replaced are still under `displaced`, without their mode.
find_backup() {
  backup=$origin/files$1
  if [ -e "$backup" ] || [ -L "$backup" ]; then return; fi
  backup=
  [ "$(origin_of file "$1")" = unknown ] || return 0
  for actions in "$state"/generations/*/actions; do
    candidate=${actions%/actions}/displaced$1
    if grep -qsx "base$tab-" "$actions" && [ -f "$candidate" ]; then backup=$candidate; fi
  done
}

# Retain the backup until cleaning is complete, because an interrupted run may be followed by a deploy.
restore_file() {
  if exists "$1" && [ "$(stat -c %d:%i "$backup")" = "$(stat -c %d:%i "$root$1")" ]; then return; fi
  temporary=$root$1.nexus-old
  rm -f "$temporary"
  if ! reason=$({ ln "$backup" "$temporary" 2>/dev/null || cp -a "$backup" "$temporary"; } 2>&1 && mv -fT "$temporary" "$root$1" 2>&1); then
    rm -f "$temporary"
    say "left $1: failed to restore the original: $(printf '%s\n' "$reason" | head -n 1)"
    return
  fi
  say "step restore $1"
  case "$backup" in */displaced/*) say "left $1: restored without its permissions; only root can read it" ;; esac
}

# Remove the innermost directories first.
remove_directories() {
  {
    rows dir
    rows user | cut -f 2
    if rows user | grep -q "^caddy$tab"; then echo /var/log/caddy; fi
  } | sort -ru | while IFS= read -r path; do
    if exists "$path" && ! in_final_dir "$path"; then remove_directory "$path"; fi
  done
  set -- /var/lib/nexus-worker /var/lib/nexus-orchestrator /var/lib/nexus-balancer /var/lib/nexus-releases \
    /var/lib/nexus-static /var/lib/nexus-snapshots /var/lib/nexus-alerts \
    /var/cache/nexus-restic /var/cache/nexus-backup-manager
  if in_final_dir /etc/nexus; then set -- "$@" /etc/nexus/services /etc/nexus/certificates; fi
  for path in "$root"/var/lib/nexus-svc-* "$root"/var/lib/private/nexus-svc-* "$root"/run/nexus-*; do
    set -- "$@" "${path#"$root"}"
  done
  remove "$@"
}

# A configuration directory is removed only if it has no unmanaged files. A data directory is removed with its contents.
remove_directory() {
  # shellcheck disable=SC2046  # expands to at most four arguments
  set -- "$1" $(origin_of dir "$1")
  if [ "$2" = found ]; then
    if ! { chown "$4:$5" "$root$1" && chmod "$3" "$root$1"; } 2>/dev/null; then
      say "left $1: failed to restore its original owner $4:$5 and mode $3"
    fi
    case "$1" in
      /var/lib/nexus-orchestrator) ;; # always removed; a recovery writes the epoch there before the first deploy
      /var/*) say "left $1: it existed before the first deploy; review its contents" ;;
    esac
    return
  fi
  case "$1" in
    /var/*) remove "$1" ;;
    *) remove_if_empty "$1" ;;
  esac
}

remove_if_empty() {
  if is_mounted "$1"; then
    say "left $1: it is or contains a mount point"
    return
  fi
  find "$root$1" -depth -type d -empty -delete
  if exists "$1"; then say "left $1: it contains unmanaged files"; fi
}

# Remove host.json last: if there are no other records, it is the only evidence that the remaining files are managed.
remove_final_dirs() {
  for directory in $final_dirs; do
    case "$(origin_of dir "$directory")" in
      found*)
        rows file | while IFS= read -r path; do
          find_backup "$path"
          case "$backup$path" in "$directory"/*) rm -f "$root$path" ;; esac
        done
        ;;
      *)
        if exists "$directory" && ! is_mounted "$directory"; then
          find "$root$directory" -mindepth 1 ! -path "$root$directory/host.json" -delete 2>/dev/null || :
        fi
        remove "$directory"
        ;;
    esac
  done
}
