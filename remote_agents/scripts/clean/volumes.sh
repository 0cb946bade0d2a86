# Keep or delete the named volumes of services, and report what cleaning would do (`inspect`).

# `remove_standby_images keep|delete`. With `keep`, the volumes in them become plain directories first.
remove_standby_images() {
  directory=/var/lib/nexus-volumes
  for path in "$root$directory"/.standby/*; do
    [ -d "$path" ] || continue
    app=${path##*/}
    if [ "$1" = delete ]; then
      live umount --lazy "$path/received" "$path/mnt" 2>/dev/null || :
      find "$root$directory" -maxdepth 1 -lname ".standby/$app/*" -delete
      remove "$directory/.standby/$app"
    elif reason=$(live python3 -I /usr/local/lib/nexus/nexus-agents.pyz standby dissolve "$app" 2>&1 >/dev/null); then
      say "step copy the standby volumes of $app out of their image"
    else
      say "left the volumes of $app in $directory/.standby/$app/image ($reason): see docs/runbook/standby-errors.md"
    fi
  done
  rmdir "$root$directory/.standby" 2>/dev/null || :
  rm -rf "$root/run/nexus-standby"
}

# `volumes keep|delete`. Mount points are never deleted.
volumes() {
  directory=/var/lib/nexus-volumes
  [ -d "$root$directory" ] || return 0
  rm -f "$root$directory/.said" "$root$directory/.lock" "$root$directory/.journal"
  for path in "$root$directory"/.incoming-* "$root$directory"/.removing-* "$root$directory"/.staging-*; do
    remove "${path#"$root"}"
  done
  for path in "$root$directory"/.ready-*; do  # the complete copy from an interrupted move: see volume.sh
    name=${path##*/.ready-}
    if [ -d "$path" ] && ! exists "$directory/$name"; then mv -T "$path" "$root$directory/$name"; fi
  done
  for path in "$root$directory"/* "$root$directory"/.ready-*; do
    path=${path#"$root"}
    exists "$path" || continue
    if [ "$1" != delete ]; then
      say "left the volume $path"
    elif [ -L "$root$path" ]; then
      say "left $path: it is a symlink to $(readlink "$root$path"); delete both manually"
    else
      remove "$path"
    fi
  done
  if [ "$1" = delete ]; then rm -f "$root$directory"/.disk-*; fi
  rmdir "$root$directory" 2>/dev/null || :
}

# Print the directories in which this host has stored backups: see nexus_agents/backups/directory.py.
backup_directories() {
  { cat "$state/backup-directories" 2>/dev/null || :; echo /var/lib/nexus-backups; } | sort -u
}

# Backups are never deleted. Root takes them over, because another account may get the server's user ID.
retain_backups() {
  backup_directories | while IFS= read -r path; do
    if [ ! -d "$root$path" ] || { [ "$path" = /var/lib/nexus-backups ] && rmdir "$root$path" 2>/dev/null; }; then continue; fi
    chown 0:0 "$root$path" 2>/dev/null || :
    say "left the backups in $path: only this cluster's secrets can decrypt them"
  done
}

inspect() {
  if [ -n "$active_items" ] || [ -d "$state" ] || [ -d "$state.removing" ]; then say present; fi
  rows user | while IFS=$tab read -r _ home; do print_sizes data "$root$home"; done
  print_sizes data "$root"/var/lib/nexus-svc-* "$root"/var/lib/private/nexus-svc-*
  print_sizes volume "$root"/var/lib/nexus-volumes/*
  backup_directories | while IFS= read -r path; do print_sizes backups "$root$path"; done
  rows file | while IFS= read -r path; do
    find_backup "$path"
    if [ -n "$backup" ]; then say "restore $path"; fi
  done
  other_rows file | while IFS= read -r path; do
    find_backup "$path"
    if can_restore "$path"; then say "restore $path"; fi
  done
  if grep -qsx 'package docker.io' "$state/engine"; then say engine; fi
}

print_sizes() {
  kind=$1
  shift
  for path; do
    case $(readlink "$path") in '' | .standby/*) ;; *) continue ;; esac
    if [ -d "$path" ]; then
      say "$kind $(du -s --block-size=1 "$path/" 2>/dev/null | cut -f 1) ${path#"$root"}"
    fi
  done
}
