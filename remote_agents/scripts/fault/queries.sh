# The read-only verbs: observe and list.

has_leftovers() {
  for item in $families; do
    if has "${item}_has_leftovers" && "${item}_has_leftovers"; then return 0; fi
  done
  return 1
}

observe() {
  if ! read_record; then
    if has_leftovers; then say present; else say absent; fi
  elif [ ! -e "$fault_dir/injected" ] || ! "${family}_present"; then
    say absent
  else
    say present
  fi
}

# Succeed if the timer is pending, or if its undo is running or waiting to retry.
is_armed() {
  same_boot || return 1
  ! ctl is-active --quiet "nexus-fault-$id.timer" || return 0
  case "$(property "nexus-fault-$id.service" ActiveState)" in '' | inactive | failed) return 1 ;; esac
}

list() {
  now=$(uptime_cs)
  listed=' '
  for fault_dir in "$faults_dir"/*/; do
    fault_dir=${fault_dir%/}
    [ -d "$fault_dir" ] || continue
    id=${fault_dir##*/}
    listed="$listed$id "
    if ! read_record; then
      say "left $id - partial 0"
      continue
    fi
    remaining=$((since + ttl - now / 100))
    same_boot || remaining=0
    stage=armed
    [ ! -e "$fault_dir/injected" ] || stage=injected
    is_armed || stage=lost
    say "left $id $fault $stage $remaining"
  done
  for id in $(orphans); do
    if ! is_in "$id" "$listed"; then say "left $id - orphan 0"; fi
  done
}

# Print the fault IDs found in unit names and by the families.
orphans() {
  {
    ctl list-units --all --plain --no-legend 'nexus-fault-*' 2>/dev/null | sed -n 's/^nexus-fault-\([a-z0-9]*\)[.-].*/\1/p'
    for item in $families; do
      if has "${item}_orphans"; then "${item}_orphans"; fi
    done
  } | sort -u
}
