#!/bin/sh
# Abort TCP connections in every network namespace, because a client's socket is in that of its instance.
#
# usage: reset-clients.sh FILTER   FILTER is an expression of `ss`
#
# This is not part of instance-network.sh, because a change to that file restarts the DNS servers.
set -eu
LC_ALL=C
PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin
export LC_ALL PATH

main() {
  for pid in $(lsns --type net --noheadings --output PID); do
    # The process may have exited in the meantime.
    nsenter --target "$pid" --net ss --kill --tcp --numeric "$1" >/dev/null || :
  done
}

main "$@"
