# Handle items listed only by an older generation (a role that the host no longer has) or by a deploy that installed nothing.
# Removing a role also removes its files, so anything at those paths now may belong to other software. It is only reported.

unmanaged_reason="it is not in the current deploy and may belong to other software"

# Restore a file from before the first deploy only if no other file has taken its place.
restore_other_files() {
  other_rows file | while IFS= read -r path; do
    if in_final_dir "$path"; then continue; fi
    find_backup "$path"
    if can_restore "$path"; then
      restore_file "$path"
    elif ! exists "$path"; then
      :
    elif [ -z "$backup" ] || ! is_same "$backup" "$root$path"; then
      say "left $path: $unmanaged_reason"
    fi
  done
  other_rows unit | while read -r unit; do
    case "$(origin_of unit "$unit")" in
      found*"${tab}active")
        live systemctl is-active --quiet "$unit" || say "left $unit: it was running before the first deploy, but is not running now" ;;
    esac
  done
}

can_restore() { [ -n "$backup" ] && [ -d "$root${1%/*}" ] && ! exists "$1"; }

report_other_directories() {
  {
    other_rows dir
    other_rows user | cut -f 2
    if other_rows user | grep -q "^caddy$tab"; then echo /var/log/caddy; fi
  } | sort -ru | while IFS= read -r path; do
    if ! exists "$path"; then continue; fi
    # shellcheck disable=SC2046  # expands to at most four arguments
    set -- $(origin_of dir "$path")
    if [ "$1" = found ]; then
      mode=$(stat -L -c %a "$root$path")
      if [ "$mode" != "$2" ]; then say "left $path with mode $mode: it was $2 before the first deploy"; fi
    elif created_by_deploy "$path" && rmdir "$root$path" 2>/dev/null; then
      say "step remove $path"
    elif ! in_final_dir "$path"; then
      say "left $path: $unmanaged_reason"
    fi
  done
}

# Succeed if a deploy created the directory or one of its parents.
created_by_deploy() {
  ancestor=$1
  while [ -n "$ancestor" ]; do
    if [ "$(origin_of dir "$ancestor")" = created ]; then return 0; fi
    ancestor=${ancestor%/*}
  done
  return 1
}
