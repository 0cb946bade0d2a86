#!/bin/sh
# Support a cluster restore: pause this host's orchestrator, and read or set the state that its agents have saved.
#
# usage: orchestrator.sh ROOT hold SECONDS   stop it; a timer starts it after SECONDS in case the operator disconnects
#        orchestrator.sh ROOT resume         start it
#        orchestrator.sh ROOT state          print four lines: the last epoch, and the input of worker, balancer and router
#        orchestrator.sh ROOT epoch NUMBER   set the epoch from which a new manager continues
set -eu
umask 077
PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin
export PATH
unit=nexus-orchestrator.service
undo=nexus-orchestrator-undo

# Arm and verify the restart timer before stopping the unit.
hold() {
  systemctl stop "$undo.timer" 2>/dev/null || :
  systemctl reset-failed "$undo.service" 2>/dev/null || :   # otherwise the unit name stays in use
  systemd-run --quiet --unit="$undo" --on-active="$1" --timer-property=AccuracySec=1s systemctl start "$unit"
  systemctl is-active --quiet "$undo.timer"
  systemctl stop "$unit"
}

resume() {
  systemctl start "$unit"
  systemctl stop "$undo.timer" 2>/dev/null || :
}

state() {
  for file in nexus-orchestrator/epoch nexus-worker/assignments.json nexus-balancer/last.json nexus-router/network.json; do
    [ ! -f "$root/var/lib/$file" ] || tr -d '\n' <"$root/var/lib/$file"
    echo
  done
}

# When the unit starts, systemd changes the owner of a new directory recursively, but skips one that has the right owner.
set_epoch() {
  directory=$root/var/lib/nexus-orchestrator
  mkdir -p "$directory"
  cd "$directory"
  # Write as the directory's owner, because root would follow a symlink that the owner has created.
  echo "$1" | setpriv --reuid "$(stat -c %u .)" --regid "$(stat -c %g .)" --keep-groups sh -c 'cat >epoch.new && mv epoch.new epoch'
}

main() {
  root=$1
  case "$2" in
    hold | resume) [ ! -e "$root/etc/systemd/system/$unit" ] || "$2" ${3:+"$3"} ;;
    state) state ;;
    epoch) set_epoch "$3" ;;
    *) exit 64 ;;
  esac
}

main "$@"
