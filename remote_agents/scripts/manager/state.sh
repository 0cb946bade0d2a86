#!/bin/sh
# Read, replace or delete a manager's copy of the cluster's state. Only root can read it.
#
# usage: state.sh ROOT read SHA256               print the copy's first line, and the rest, or `known` if that has this digest
#        state.sh ROOT write EXPECTED BYTES      replace the copy with stdin if its version is EXPECTED, or else exit with 4
#        state.sh ROOT delete
# The first line of a copy is `VERSION HOST`. The version of a missing or unreadable copy is `-`.
# For a write, two lines of copy are followed by the sealed copy, which is encrypted. The backup agent may read that one.
set -eu
umask 077
LC_ALL=C
PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin
export LC_ALL PATH

version_of() {
  printf '%s\n' "$1" | sed -n 's/^\([0-9a-f]\{16\}\) .*/\1/p' | grep . || echo -
}

read_copy() {
  [ -f "$file" ] || return 0
  {
    IFS= read -r header || :
    printf '%s\n' "$header"
    content=$(cat)
  } <"$file"
  if [ "$(printf '%s\n' "$content" | sha256sum)" = "$1  -" ]; then echo known; else printf '%s\n' "$content"; fi
}

write_copy() {
  mkdir -p "$state/sealed"
  chmod 0700 "$state"
  new=$file.new.$$
  sealed=$state/sealed/new.$$   # inherits the directory's group, which the backup agent's unit sets
  trap 'rm -f "$new" "$new.in" "$sealed"' EXIT
  trap 'exit 129' HUP INT TERM PIPE
  if ! { cat >"$new.in" && [ "$(wc -c <"$new.in")" -eq "$2" ] &&
    head -n 2 "$new.in" >"$new" && tail -n +3 "$new.in" >"$sealed"; }; then
    echo "the cluster's state was not written completely: check the free space in $state" >&2
    exit 3
  fi
  chmod 0640 "$sealed"
  sync "$new" "$sealed"
  exec 9<"$state"   # a lock on the directory needs no disk space
  flock 9
  [ "$(version_of "$(head -n 1 "$file" 2>/dev/null || :)")" = "$1" ] || exit 4
  mv "$new" "$file"
  mv "$sealed" "$state/sealed/cluster-state"
  sync "$state" "$state/sealed"
}

main() {
  state=$1/var/lib/nexus
  file=$state/cluster-state
  case "$2" in
    read) read_copy "$3" ;;
    write) write_copy "$3" "$4" ;;
    delete) rm -f "$file" "$file".* "$state"/sealed/* ;;
    *) exit 64 ;;
  esac
}

main "$@"
