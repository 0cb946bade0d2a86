# Family crash: freeze a container, and kill it in the undo. It runs no further instruction, as on a host that lost power.
# Killing it first would not force a failover, because systemd restarts it before its lease expires.
# faults: kill-database INSTANCE
families="$families crash"

crash_handles() { [ "$fault" = kill-database ] && service_unit "${1:-}"; }

crash_check() {
  unit_check
  runs_in_container || refuse "$unit does not run in a container"
}

crash_inject() {
  is_up "$unit" && printf '%s %s\n' "$pid" "$start_time" >"$fault_dir/victims" && hang_inject
}

crash_applied() { hang_present; }
crash_present() { kill_present; }

crash_undo() {
  kill_present || return 0
  kill_applied || engine kill "${unit%.service}" >/dev/null || :
  kill_undo
}
