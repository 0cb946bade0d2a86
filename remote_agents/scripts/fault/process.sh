# Inspect processes and their systemd units and containers. Used by the kill, hang and stop families, and by this_boot.

# Set `state` (R, S, T, ...) and `start_time` (in ticks since boot), which identifies the process if its PID is reused.
is_alive() {
  case "$1" in '' | 0 | *[!0-9]*) return 1 ;; esac
  stat=$(cat "/proc/$1/stat" 2>/dev/null) && [ -n "$stat" ] || return 1
  # shellcheck disable=SC2086  # split into fields; the process name, which ends at the last ), can contain anything
  set -- ${stat##*) }
  state=$1
  shift 19
  start_time=$1
  case "$state" in Z | X) return 1 ;; esac
}

is_same() { is_alive "$1" && [ "$start_time" = "$2" ]; }

property() { ctl show --property="$2" --value "$1" 2>/dev/null || :; }

# Succeed if the unit is running. Set `pid` and `start_time` to those of its main process.
is_up() {
  [ "$(property "$1" ActiveState)" = active ] || return 1
  pid=$(property "$1" MainPID)
  is_alive "$pid"
}

# Print `PID START_TIME` for each process of the unit. Reading /proc works with both cgroup v1 and v2.
unit_processes() {
  group=$(property "$1" ControlGroup)
  {
    printf '%s\n' "$pid"
    if [ -n "$group" ]; then grep -lsF ":$group" /proc/[0-9]*/cgroup | cut -d / -f 3; fi
  } | sort -u | while read -r member; do
    if is_alive "$member"; then printf '%s %s\n' "$member" "$start_time"; fi
  done
}

# Set `unit` to the unit name of an instance.
service_unit() {
  case "$1" in '' | *[!a-z0-9_.-]* | [!a-z0-9]* | *. | *.*[!0-9]*) refuse "invalid service name: ${1:-(empty)}" ;; esac
  unit=nexus-svc-$1.service
}

# Check, while arming, that the processes of `unit` are running.
unit_check() {
  is_up "$unit" || refuse "$unit is not running on this host"
  if grep -qs '^Wants=docker.service' "$root/run/systemd/system/$unit"; then
    [ "$(engine container inspect -f '{{.State.Running}}' "${unit%.service}")" = true ] ||
      refuse "the container ${unit%.service} is not running on this host"
    : >"$fault_dir/contained"
  fi
}

runs_in_container() { [ -e "$fault_dir/contained" ]; }

# Print the units of the instances that a fault on `unit` hits directly.
target_instances() {
  case "$unit" in
    nexus-svc-*) printf '%s\n' "$unit" ;;
    docker.service)
      grep -ls '^Wants=docker.service' "$root"/run/systemd/system/nexus-svc-*.service | sed 's|.*/||'
      ;;
  esac
}

# Record each target's main PID, so that the worker agent does not count its exit toward a crash loop (health/restarts.py).
mark_instances() {
  for instance in $(target_instances); do
    if is_up "$instance"; then printf '%s\n' "$pid" >"$root/run/nexus-worker/$instance.fault" || :; fi
  done 2>/dev/null
}

# A later exit of a process that survived the fault is a real failure. The worker agent deletes the other markers.
unmark_survivors() {
  for instance in $(target_instances); do
    marker=$root/run/nexus-worker/$instance.fault
    if is_up "$instance" && grep -qsx "$pid" "$marker"; then rm -f "$marker" || :; fi
  done
}
