#!/bin/sh
# Manage the Consul snapshots on a manager. They are taken by a timer and before each change that an operator makes.
#
# usage: snapshot.sh ROOT take REASON KEEP [RECIPIENT]   take a snapshot and print its name
#        snapshot.sh ROOT store NAME KEEP BYTES          store an already encrypted snapshot from stdin and print its name
#        snapshot.sh ROOT list                           print `NAME BYTES UNIX_SECONDS` for each snapshot
#        snapshot.sh ROOT get NAME                       write a snapshot to stdout
# KEEP is the number of snapshots to retain per REASON. RECIPIENT is the public key to encrypt to, if `age` is installed.
# Like Consul's data directory, snapshots contain all of Consul's tokens and keys, so only root can read them.
set -eu
umask 077
LC_ALL=C
PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin
export LC_ALL PATH

fail() {
  printf '%s\n' "$1" >&2
  exit 3
}

# `names REASON`: print the names of the snapshots taken for this reason, newest first. Each name starts with a timestamp.
names() {
  find "$directory" -maxdepth 1 -name "[0-9]*-$1.snap" -printf '%f\n' | sort -r
}

begin() {
  mkdir -p "$directory"
  find "$directory" -maxdepth 1 -name '.new*' -mmin +60 -exec rm -f {} +   # left by a host crash
  new=$(mktemp -u "$directory/.new.XXXXXX")
  old_mtime=$(stat -c %y "$directory")
  trap 'rm -f "$new"*; [ -z "$old_mtime" ] || touch -d "$old_mtime" "$directory"' EXIT   # alerts read this mtime
  trap 'exit 129' HUP INT TERM PIPE
}

save() {
  CONSUL_HTTP_ADDR="unix://$root/run/consul/http.sock" \
    "$root/usr/local/bin/consul" snapshot save -token-file="$root/etc/nexus/secret-snapshot-token" "$new" 2>&1
}

# Consul verifies the snapshot's checksums before the file gets its final name. Try five times, because the timer does not
# fire again for an hour, and a follower's connection to the leader is often reset (hashicorp/consul issue 6893).
take() {
  begin
  attempt=1
  until output=$(save); do
    [ "$attempt" -lt 5 ] || fail "failed to take a snapshot: $(printf %s "$output" | tr '\n' ' ' | cut -c 1-300)"
    attempt=$((attempt + 1))
    sleep 1
  done
  encrypt "$new" "$3"
  install_snapshot "$(date -u +%Y%m%dT%H%M%SZ)-$(uname -n | tr -dc 'A-Za-z0-9-')-$1.snap" "$2"
  for older in "$directory"/[0-9]*.snap; do encrypt "$older" "$3"; done   # those taken before age was installed
}

# `encrypt FILE RECIPIENT`: encrypt in place, preserving the mtime. On failure, keep the plain file; inv doctor reports it.
encrypt() {
  if [ -z "$2" ] || ! command -v age >/dev/null || head -c 19 "$1" | grep -qF age-encryption.org/; then return 0; fi
  if age -r "$2" <"$1" >"$new.age" && touch -r "$1" "$new.age" && sync -f "$new.age"; then
    mv "$new.age" "$1"
  else
    echo "failed to encrypt a snapshot: it is stored unencrypted" >&2
  fi
}

store() {
  begin
  cat >"$new"
  [ "$(wc -c <"$new")" -eq "$3" ] || fail "the snapshot upload is incomplete"
  install_snapshot "$1" "$2"
}

# `install_snapshot NAME KEEP`: give the new snapshot its final name, and delete the oldest ones with the same reason.
install_snapshot() {
  chmod 600 "$new"   # Consul makes it world-readable
  sync -f "$new"
  mv "$new" "$directory/$1"
  old_mtime=
  reason=${1##*-}
  names "${reason%.snap}" | tail -n "+$(($2 + 1))" | while read -r old; do rm -f "$directory/$old"; done
  printf '%s\n' "$1"
}

main() {
  root=$1
  directory=$root/var/lib/nexus-snapshots
  case "$2" in
    take)
      case "$3$4" in *[!a-z0-9]*) exit 64 ;; esac
      take "$3" "$4" "${5:-}" ;;
    store)
      case "$3" in [!0-9]* | *[!A-Za-z0-9.-]*) exit 64 ;; esac
      store "$3" "$4" "$5" ;;
    list) [ ! -d "$directory" ] || find "$directory" -maxdepth 1 -name '[0-9]*.snap' -printf '%f %s %Ts\n' ;;
    get)
      case "$3" in [!0-9]* | */*) exit 64 ;; esac
      [ -f "$directory/$3" ] || fail "snapshot $3 not found"
      cat "$directory/$3" ;;
    *) exit 64 ;;
  esac
}

main "$@"
