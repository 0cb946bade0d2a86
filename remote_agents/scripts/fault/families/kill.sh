# Family kill: kill the main process of a unit (SIGKILL, or docker kill for a container). systemd should restart it.
# faults: kill-service INSTANCE; kill-agent AGENT; kill-balancer; kill-mesh; kill-dns; kill-primary
families="$families kill"
agents=' nexus-worker nexus-orchestrator nexus-balancer nexus-router '

kill_handles() {
  case "$fault" in
    kill-service) service_unit "${1:-}" ;;
    kill-agent)
      is_in "${1:-}" "$agents" || refuse "the agent must be one of${agents% }, not ${1:-empty}"
      unit=$1.service
      ;;
    kill-balancer) unit=caddy.service ;;
    kill-mesh) unit=nexus-mesh.service ;;
    kill-dns) unit=nexus-dns.service ;;
    kill-primary) unit=nexus-orchestrator.service ;;
    *) return 1 ;;
  esac
}

kill_check() { unit_check; }

kill_inject() {
  is_up "$unit" || return 1
  printf '%s %s\n' "$pid" "$start_time" >"$fault_dir/victims" || return 1
  if runs_in_container; then engine kill "${unit%.service}" >/dev/null; else kill -KILL "$pid"; fi
}

kill_applied() {
  read -r victim victim_start <"$fault_dir/victims" && ! is_same "$victim" "$victim_start"
}

# If the unit no longer exists, the orchestrator has moved the instance and there is nothing to restart.
kill_present() {
  same_boot && read -r victim victim_start 2>/dev/null <"$fault_dir/victims" &&
    [ "$(property "$unit" LoadState)" = loaded ] || return 1
  ! is_up "$unit" || [ "$pid $start_time" = "$victim $victim_start" ]
}

kill_undo() {
  wait_until_absent 5 || ctl start --no-block "$unit"
}
