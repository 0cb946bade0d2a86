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
    # A drain can take longer. The agent writes to the request for as long as it works on it.
    if [ -s "$request" ]; then
      truncate --no-create --size 0 "$request"
      tries=150
    fi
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
