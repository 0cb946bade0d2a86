# Family limit: lower the resource limits of a unit's processes so that they cannot open more files or start more processes.
# faults: exhaust-service INSTANCE files|processes
families="$families limit"

limit_handles() { case "$fault" in exhaust-service) service_unit "${1:-}" ;; *) return 1 ;; esac; }

limit_check() {
  is_in "${2:-}" ' files processes ' || refuse "the resource must be files or processes, not ${2:-empty}"
  for tool in prlimit setpriv; do has "$tool" || refuse "$tool is not installed (package util-linux)"; done
  unit_check
  set_limit_kind "$2"
  main=$(target_processes | head -n 1)
  main=${main%% *}
  reason=$(soft_limit "$main") || refuse "the limits of $unit cannot be changed on this host: $reason"
  if [ "$2" = processes ] && grep -q '^Uid:[[:space:]]*0[[:space:]]' "/proc/$main/status"; then
    refuse "$1 runs as root, which is exempt from the process limit"
  fi
}

# Set `kind` to prlimit's name for the limit.
set_limit_kind() { if [ "$1" = files ]; then kind=nofile; else kind=nproc; fi; }

# Print `PID START_TIME` for each process of the unit or of its container.
target_processes() {
  if ! runs_in_container; then
    if is_up "$unit"; then unit_processes "$unit"; fi
    return
  fi
  engine top "${unit%.service}" -eo pid | sed 1d | while read -r member; do
    if is_alive "$member"; then printf '%s %s\n' "$member" "$start_time"; fi
  done
}

# `limits PID OPTION...`: run prlimit as the owner of the process. Root would need a capability that containers lack.
limits() {
  uid=$(sed -n 's/^Uid:[[:space:]]*\([0-9]*\).*/\1/p' "/proc/$1/status") || return 1
  gid=$(sed -n 's/^Gid:[[:space:]]*\([0-9]*\).*/\1/p' "/proc/$1/status") || return 1
  setpriv --reuid "$uid" --regid "$gid" --clear-groups prlimit --pid "$@" 2>&1
}

soft_limit() { limits "$1" "--$kind" --noheadings --raw --output SOFT; }

# Print the limit to set: 1 for processes; for files, the lowest free descriptor, so that open files keep working.
exhausted_limit() {
  if [ "$kind" = nproc ]; then
    printf 1
    return
  fi
  free=0
  while [ -L "/proc/$1/fd/$free" ]; do free=$((free + 1)); done
  printf %s "$free"
}

# The file `limits` has lines `PID START_TIME OLD NEW`. It is written before any limit changes.
limit_inject() {
  set_limit_kind "$2"
  target_processes | while read -r victim victim_start; do
    if before=$(soft_limit "$victim"); then
      printf '%s %s %s %s\n' "$victim" "$victim_start" "$before" "$(exhausted_limit "$victim")"
    fi
  done >"$fault_dir/limits"
  [ -s "$fault_dir/limits" ] || return 1
  while read -r victim _ _ low; do
    limits "$victim" "--$kind=$low:" || ! is_alive "$victim" || return 1
  done <"$fault_dir/limits"
}

limit_applied() { limit_present; }

limit_present() {
  same_boot && [ -f "$fault_dir/limits" ] || return 1
  set_limit_kind "${fault_args##* }"
  while read -r victim victim_start before low; do
    if [ "$before" != "$low" ] && is_same "$victim" "$victim_start" && [ "$(soft_limit "$victim")" = "$low" ]; then
      return 0
    fi
  done <"$fault_dir/limits"
  return 1
}

# Also restore the processes started during the fault, which inherited the lowered limit.
limit_undo() {
  same_boot && [ -f "$fault_dir/limits" ] || return 0
  set_limit_kind "${fault_args##* }"
  while read -r victim victim_start before low; do
    if is_same "$victim" "$victim_start"; then limits "$victim" "--$kind=$before:" || :; fi
  done <"$fault_dir/limits"
  target_processes | while read -r member _; do
    now=$(soft_limit "$member") || continue
    before=$(while read -r _ _ before low; do if [ "$low" = "$now" ]; then printf '%s\n' "$before"; fi; done <"$fault_dir/limits")
    if [ -n "$before" ] && ! grep -q "^$member " "$fault_dir/limits"; then
      limits "$member" "--$kind=$(say "$before" | head -n 1):" || :
    fi
  done
}
