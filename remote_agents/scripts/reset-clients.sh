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

# Print one process ID per network namespace. lsns 2.38 fails without output if a process exits while it reads /proc.
list_namespaces() {
  for _ in 1 2 3 4 5; do
    if lsns --type net --noheadings --output PID; then return; fi
  done
  return 1
}

main() {
  pids=$(list_namespaces)
  for pid in $pids; do
    # The process may have exited in the meantime.
    nsenter --target "$pid" --net ss --kill --tcp --numeric "$1" >/dev/null || :
  done
}

main "$@"
