# Entry point and the order of the steps. Nothing runs until the last line has been read.

# `manifest_items FILE...`: print the items of these manifests, in the format of `active_items`.
manifest_items() {
  for manifest; do
    if [ -f "$manifest" ]; then cat "$manifest"; fi
  done | item_keys
}

item_keys() {
  awk -F '\t' -v OFS='\t' '
    $1 == "user" { print $1, $2, $3 }
    $1 ~ /^(dir|file|unit)$/ { print $1, $2 }' | sort -u
}

# For a payload that never became a generation, print only the items with an origin record. The others were never touched.
payload_items() {
  manifest_items "$state"/in.*/manifest | awk -F '\t' -v list="$origin/list" '
    BEGIN { while ((getline line < list) > 0) { split(line, f, "\t"); recorded[f[1], f[2]] } }
    ($1, $2) in recorded'
}

# Only the current generation, or one whose commit was interrupted, can have installed files.
load_items() {
  active_items=$(manifest_items "$state/current/manifest" "$state/pending/manifest")
  other_items=$(manifest_items "$state"/generations/*/manifest && payload_items)
  if [ -z "$active_items" ] && [ -n "$host_cluster_id" ]; then
    roles=$(sed -n 's/.*"roles": \(\[[^]]*\]\).*/\1/p' "$root/etc/nexus/host.json")
    active_items=$(printf '%s\n' "$1" | awk -F '\t' -v roles="$roles" '
      BEGIN { has = 1 }
      $1 == "role" { has = index(roles, "\"" $2 "\"") }
      has' | item_keys)
  fi
  other_items=$(printf '%s\n' "$other_items" | sort -u | grep -vxF -e "$active_items") || :
  final_dirs=
  for directory in /usr/local/lib/nexus /etc/nexus; do
    if rows dir | grep -qxF "$directory"; then final_dirs="$final_dirs $directory"; fi   # else it belongs to another Nexus
  done
}

check_cluster() {
  host_cluster_id=$(sed -n 's/.*"id": "\([^"]*\)".*/\1/p' "$root/etc/nexus/host.json" 2>/dev/null) || :
  case "$host_cluster_id" in '' | "$1") ;; *) fail "it belongs to another cluster (id $host_cluster_id); nothing was changed" ;; esac
}

# Wait for a running deploy or clean. Read the host's state only afterwards, because the other run may have removed it.
take_lock() {
  [ -d "$state" ] || return 0
  exec 8>"$state/.apply.lock"
  flock -w 60 8 || fail "timed out after 60 s waiting for another change on this host; nothing was changed"
}

clean() {
  undo_faults "$2"
  rm -f "$state/apply.sh"                    # a reboot must not finish an interrupted deploy; `pending` lists its files
  stop_units
  remove_containers
  remove_docker
  remove_standby_images "$1"                 # before the agents and btrfs-progs, which it needs
  remove_network
  remove_firewall
  remove_network_packages                    # after the firewall, whose removal needs nft
  remove_files
  restore_other_files
  reload_units
  remove_directories
  report_other_directories
  retain_backups
  remove_accounts
  reset_kernel
  volumes "$1"
  remove_final_dirs
  save_displaced
  remove_state
  say "done"
}

# Rename first, so that a partly deleted state directory is never mistaken for a complete one.
remove_state() {
  remove /var/lib/nexus.removing
  [ -d "$state" ] || return 0
  if is_mounted /var/lib/nexus; then
    for entry in "$state"/* "$state"/.[!.]*; do remove "${entry#"$root"}"; done   # `find -xdev` would enter a bind mount
    say "left /var/lib/nexus (emptied): it is or contains a mount point"
    return
  fi
  mv -T "$state" "$state.removing"
  remove /var/lib/nexus.removing
}

main() {
  root=$1
  verb=$2
  state=$root/var/lib/nexus
  origin=$state/origin
  tab=$(printf '\t')
  [ -r "$root/proc/self/mountinfo" ] || fail "/proc is not mounted; nothing was changed"
  if [ "$verb" != inspect ]; then
    trap '' HUP INT TERM PIPE
    take_lock
  fi
  check_cluster "$3"
  load_items "$4"
  case "$verb" in
    inspect) inspect ;;
    undo)
      undo_faults ''
      say "done"
      ;;
    clean) clean "$5" "${6:-}" ;;
    *) exit 64 ;;
  esac
}

main "$@"
