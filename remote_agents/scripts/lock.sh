#!/bin/sh
# Manage this host's copy of the cluster lock. It is stored in /run, so a full disk does not affect it.
#
# usage: lock.sh ROOT take ID SECONDS ORIGIN OPERATOR COMMAND    prints `taken PREVIOUS_ID`
#        lock.sh ROOT renew ID SECONDS ORIGIN OPERATOR COMMAND   prints `taken PREVIOUS_ID`, or nothing if the lock is lost
#        lock.sh ROOT show
#        lock.sh ROOT release ID
#        lock.sh ROOT withdraw ID          undoes `take`, as if it had never run
#        lock.sh ROOT revoke ID SECONDS    refuses further renewals, so that the lock expires within SECONDS
# `show`, and `take` if the lock has another holder, print the lines of a held lock, each prefixed with `held `.
# ORIGIN identifies the holder's process. The lock expires after SECONDS, measured by this host's clock.
# A released lock stays in the file with `expires 0`. The next holder can then tell who held it last.
set -eu
umask 077
PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin
export PATH

load() {
  id='' expires=0 revoked=''
  [ -f "$lock" ] || return 0
  while read -r key value; do
    case "$key" in id) id=$value ;; expires) expires=$value ;; revoked) revoked=yes ;; esac
  done <"$lock"
  case "$expires" in '' | *[!0-9]*) expires=0 ;; esac
}

# `set_expiry TIME [LINE]`: replace the file in one step, because the probe reads it without the guard.
set_expiry() {
  sed "s/^expires .*/expires $1${2:+\\n$2}/" "$lock" >"$lock.new"
  mv "$lock.new" "$lock"
}

create() {
  printf 'id %s\norigin %s\noperator %s\ncommand %s\nsince %s\nexpires %s\n' \
    "$1" "$3" "$4" "$5" "$now" $((now + $2)) >"$lock.new" 2>/dev/null || {
    printf 'not enough space for the lock in %s\n' "$directory" >&2
    exit 1
  }
  if [ -f "$lock" ]; then ln -f "$lock" "$lock.previous"; fi
  mv "$lock.new" "$lock"
}

report_taken() {
  key='' value=''
  if [ -f "$lock.previous" ]; then read -r key value <"$lock.previous" || :; fi
  printf 'taken %s\n' "$value"
}

take() {
  if [ "$expires" -le "$now" ]; then
    create "$@"
  elif [ "$id" != "$1" ]; then
    show
    return
  fi
  report_taken
}

# An expired lock can be renewed as long as no other command has relied on its expiry.
renew() {
  if [ ! -f "$lock" ]; then                  # the host has rebooted
    create "$@"
  elif [ "$id" = "$1" ] && [ "$expires" != 0 ] && [ -z "$revoked" ]; then
    set_expiry $((now + $2))
  else
    return 0
  fi
  report_taken
}

show() {
  if [ "$expires" -gt "$now" ]; then
    sed 's/^/held /' "$lock"
  elif [ "$expires" != 0 ]; then             # the caller relies on the expiry, so the holder must not resume
    set_expiry 0
  fi
}

release() {
  [ "$id" = "$1" ] || return 0
  if [ -d "$root/var/lib/nexus" ]; then set_expiry 0; else rm -r "$directory"; fi   # leave nothing on a cleaned host
}

withdraw() {
  [ "$id" = "$1" ] || return 0
  if [ -f "$lock.previous" ]; then mv "$lock.previous" "$lock"; else rm "$lock"; fi
}

# The lock is not released at once, because its holder continues until its next renewal fails.
revoke() {
  if [ "$id" = "$1" ]; then set_expiry $((expires < now + $2 ? expires : now + $2)) 'revoked yes'; fi
}

main() {
  root=$1
  directory=$root/run/nexus
  lock=$directory/lock
  verb=$2
  shift 2
  case "$verb" in
    take | renew) [ -d "$directory" ] || mkdir -p "$directory" ;;
    show | release | withdraw | revoke) [ -d "$directory" ] || return 0 ;;
    *) exit 64 ;;
  esac
  exec 9>"$directory/lock.guard"
  flock 9
  now=$(date +%s)
  load
  "$verb" "$@"
}

main "$@"
