#!/bin/sh
# Take or release the cluster lock, a file on each manager that allows one deploy or drill at a time.
#
# usage: lock.sh ROOT take ID SECONDS ORIGIN OPERATOR COMMAND
#        lock.sh ROOT release ID        (also removes another holder's lock, given its ID)
# ORIGIN is the holder's machine:boot:pid, which lets a process on that machine detect that the holder has died.
# Prints `taken ID`, `released ID`, or the lines of the existing lock, each prefixed with `held `.
# The lock expires after SECONDS, measured by this host's clock.
set -eu
umask 077
PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin
export PATH

is_held() {
  [ -f "$lock" ] || return 1
  while read -r key value; do
    case "$key" in id) id=$value ;; expires) expires=$value ;; esac
  done <"$lock"
  [ "${expires:-0}" -gt "$(date +%s)" ]
}

take() {
  if is_held && [ "$id" != "$1" ]; then
    sed 's/^/held /' "$lock"
    return
  fi
  now=$(date +%s)
  printf 'id %s\norigin %s\noperator %s\ncommand %s\nsince %s\nexpires %s\n' \
    "$1" "$3" "$4" "$5" "$now" $((now + $2)) >"$lock.new" 2>/dev/null || {
    rm -f "$lock.new"
    printf 'not enough disk space for the lock in %s; nothing was changed\n' "$state" >&2
    exit 1
  }
  mv "$lock.new" "$lock"
  printf 'taken %s\n' "$1"
}

release() {
  if is_held && [ "$id" != "$1" ]; then
    sed 's/^/held /' "$lock"
    return
  fi
  rm -f "$lock"
  printf 'released %s\n' "$1"
}

main() {
  state=$1/var/lib/nexus
  lock=$state/lock
  verb=$2
  shift 2
  if [ "$verb" = release ] && [ ! -d "$state" ]; then   # the host has been cleaned; do not recreate the directory
    printf 'released %s\n' "$1"
    return
  fi
  mkdir -p "$state"
  chmod 0700 "$state"
  exec 9>"$state/.lock.guard"
  flock 9
  case "$verb" in take) take "$@" ;; release) release "$@" ;; *) exit 64 ;; esac
}

main "$@"
