# Family hang: suspend all processes of a unit (SIGSTOP, or docker pause for a container). The undo resumes them.
# faults: hang-service INSTANCE; freeze-primary
families="$families hang"

hang_handles() {
  case "$fault" in
    hang-service) service_unit "${1:-}" ;;
    freeze-primary) unit=nexus-orchestrator.service ;;
    *) return 1 ;;
  esac
}

hang_check() { unit_check; }

hang_inject() {
  is_up "$unit" || return 1
  if runs_in_container; then
    engine pause "${unit%.service}" >/dev/null
    return
  fi
  unit_processes "$unit" >"$fault_dir/victims" || return 1
  ctl kill --signal=STOP "$unit" || return 1
  unit_processes "$unit" >>"$fault_dir/victims"  # include processes forked in the meantime
}

hang_applied() { hang_present; }

hang_present() {
  same_boot || return 1
  if runs_in_container; then
    [ "$(engine container inspect -f '{{.State.Paused}}' "${unit%.service}")" = true ]
    return
  fi
  [ -f "$fault_dir/victims" ] || return 1
  while read -r victim victim_start; do
    if is_same "$victim" "$victim_start" && [ "$state" = T ]; then return 0; fi
  done <"$fault_dir/victims"
  return 1
}

# Signal through systemd and by the saved PIDs, because either method can miss a process.
hang_undo() {
  same_boot || return 0                      # nothing is suspended after a reboot, and Docker may not be running yet
  if runs_in_container; then
    engine unpause "${unit%.service}" >/dev/null
    return
  fi
  ctl kill --signal=CONT "$unit" 2>/dev/null || :
  [ -f "$fault_dir/victims" ] || return 0
  while read -r victim victim_start; do
    if is_same "$victim" "$victim_start"; then kill -CONT "$victim" || :; fi
  done <"$fault_dir/victims"
}
