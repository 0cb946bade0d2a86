#!/bin/sh
# Run a command, then look up a name as an instance does. Prints the command's output, and `Lookup=ok` or `Lookup=failed`.
#
# usage: unshare --mount lookup.sh NAME COMMAND...
set -eu
LC_ALL=C
PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin
export LC_ALL PATH

main() {
  name=$1
  shift
  "$@"
  mount -n --bind /run/nexus-router/resolv.conf /etc/resolv.conf
  # `-s dns` bypasses /etc/hosts and local caches.
  if RES_OPTIONS='timeout:1 attempts:1' getent -s dns hosts "$name." >/dev/null; then echo Lookup=ok; else echo Lookup=failed; fi
}

main "$@"
