#!/bin/sh
# Start or remove the benchmark's Nomad agent on a lab node. DIRECTORY contains `nomad` and `nomad.hcl`.
#
# usage: nomad.sh start|stop UNIT DIRECTORY
set -eu
unit=$2 directory=$3

start() {
  # The PID and mount namespaces remove all tasks and their mounts when the agent stops.
  systemd-run --quiet --collect --unit="$unit" -p TasksMax=infinity -p LimitNOFILE=65536 -p KillSignal=KILL \
    unshare --pid --mount-proc --kill-child "$directory/nomad" agent -config "$directory/nomad.hcl"
  until "$directory/nomad" node status 2>/dev/null | grep -q ' ready$'; do
    if ! systemctl is-active --quiet "$unit"; then
      journalctl --quiet --output cat --lines 20 "_SYSTEMD_UNIT=$unit.service"
      exit 1
    fi
    sleep 0.5
  done
  sync -f "$directory"
}

stop() {
  systemctl stop "$unit" 2>/dev/null || :
  rm -rf "$directory"
}

main() {
  case "$1" in
    start) start ;;
    stop) stop ;;
    *) exit 64 ;;
  esac
}

main "$@"
