#!/bin/sh
# Restart one instance without dropping requests. The worker agent withdraws it, waits for the drain, restarts it and
# deletes the request.
#
# usage: restart.sh ROOT INSTANCE
set -eu
LC_ALL=C
PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin
export LC_ALL PATH

main() {
  unit=nexus-svc-$2.service
  request=$1/run/nexus-worker/$2.restart
  systemctl is-active --quiet "$unit" || { printf 'absent\n'; exit 0; }
  trap 'rm -f "$request"' EXIT
  trap 'exit 129' HUP INT TERM PIPE
  : >"$request"
  tries=150
  while [ -e "$request" ]; do
    tries=$((tries - 1))
    if [ "$tries" = 0 ]; then
      echo "the worker agent did not restart $2 within 30 s; see systemctl status nexus-worker" >&2
      exit 1
    fi
    sleep 0.2
  done
  systemctl start "$unit"   # waits for the restart to finish
  printf 'restarted\n'
}

main "$@"
