# Family stop: stop units with systemctl. The undo starts those that were running.
# faults: stop-primary; stop-docker; kill-consul
# Stopping Docker also stops unmanaged containers. The file `others` lists them (`ID NAME`), and the undo starts each one
# once. The file `started` lists those that it has started.
families="$families stop"

stop_handles() {
  case "$fault" in
    stop-primary) unit=nexus-orchestrator.service units=$unit ;;
    stop-docker) unit=docker.service units='docker.socket docker.service' ;;
    kill-consul) unit=consul.service units=$unit ;;
    *) return 1 ;;
  esac
}

stop_check() {
  ctl is-active --quiet "$unit" || refuse "$unit is not running on this host"
  for name in $units; do
    if ctl is-active --quiet "$name"; then printf '%s\n' "$name"; fi
  done >"$fault_dir/stopped"
  if [ "$fault" = stop-docker ]; then check_unmanaged_containers; fi
}

# Refuse if the undo could not restore an unmanaged container to its current state.
check_unmanaged_containers() {
  list_unmanaged_containers || refuse "failed to list the running Docker containers"
  while read -r container name; do
    flags=$(engine container inspect -f '{{.HostConfig.AutoRemove}} {{.State.Paused}}' "$container") || continue # just exited
    case $flags in
      'true '*) refuse "the unmanaged container $name was started with --rm, so it could not be restored" ;;
      *' true') refuse "the unmanaged container $name is paused, and the undo would not pause it again" ;;
    esac
  done <"$fault_dir/others"
}

list_unmanaged_containers() {
  containers=$(timeout 20 docker ps --no-trunc --format '{{.ID}} {{.Names}}' </dev/null 2>/dev/null 9<&-) || return 1
  printf '%s\n' "$containers" | sed -e '/^$/d' -e '/ nexus-svc-/d' >"$fault_dir/others"
}

# List the containers again, because more may have started since the fault was armed.
# shellcheck disable=SC2086  # unit names
stop_inject() {
  if [ "$fault" = stop-docker ]; then list_unmanaged_containers || return 1; fi
  if [ "$fault" = kill-consul ]; then           # the stop then cancels systemd's restart
    is_up "$unit" && kill -KILL "$pid" || return 1
  fi
  ctl stop $units 2>&1
}

stop_applied() { :; }                           # a service that needs Docker may already have restarted it

stop_present() {
  same_boot || return 1
  if [ "$fault" != stop-docker ]; then
    if is_up "$unit"; then return 1; else return 0; fi
  fi
  engine version >/dev/null || return 0
  while read -r container _; do
    if needs_restart "$container"; then return 0; fi
  done <"$fault_dir/others"
  return 1
}

# Skip a container that was removed, or that exited again after the undo started it.
needs_restart() {
  ! grep -qsxF "$1" "$fault_dir/started" && [ "$(engine container inspect -f '{{.State.Running}}' "$1")" = false ]
}

stop_undo() {
  while read -r name; do ctl start ${no_block:+"$no_block"} "$name" || return 1; done <"$fault_dir/stopped"
  [ -e "$fault_dir/others" ] && same_boot || return 0
  while read -r container name; do
    if ! needs_restart "$container"; then continue; fi
    if start_error=$(engine start "$container"); then
      printf '%s\n' "$container" >>"$fault_dir/started"
    else
      say "failed to restart the unmanaged container $name: $start_error"
    fi
  done <"$fault_dir/others"
}
