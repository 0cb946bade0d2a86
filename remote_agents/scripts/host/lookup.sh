#!/bin/sh
# Run a command, then look up a name as an instance does. Prints the command's output, and `Lookup=ok` or `Lookup=failed`.
#
# usage: unshare --mount lookup.sh RESOLV_CONF NAME COMMAND...
set -eu
LC_ALL=C
PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin
export LC_ALL PATH

main() {
  resolv_conf=$1 name=$2
  shift 2
  "$@"
  mount -n --bind "$resolv_conf" /etc/resolv.conf
  # `-s dns` bypasses /etc/hosts and local caches.
  if RES_OPTIONS='timeout:1 attempts:1' getent -s dns hosts "$name." >/dev/null; then echo Lookup=ok; else echo Lookup=failed; fi
}

main "$@"
