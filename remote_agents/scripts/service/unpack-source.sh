#!/bin/sh
# Unpack one version of a service's source atomically, and delete all but the last three versions.
#
# usage: unpack-source.sh ROOT SERVICE CHECKSUM IN_USE KIND SIZE
#   CHECKSUM   the SHA-256 of the uncompressed tar archive
#   IN_USE     the checksum of the currently deployed version, or -
#   KIND       `source`, or `static` for files that a load balancer serves directly, whose mtimes are preserved
#   SIZE       the size of the tar.gz in bytes
# Prints `from N`, reads the tar.gz from stdin starting at byte N, and prints `there` when done. Names that start with a dot
# are temporary.
set -eu
umask 022
LC_ALL=C
PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin
export LC_ALL PATH

fail() {
  printf '%s\n' "$1" >&2
  exit 3
}

# Keep a partial upload if the connection is lost, so that the next attempt can resume.
receive() {
  part=$service_dir/.part-$checksum-$size
  find "$service_dir" -maxdepth 1 -name '.part-*' ! -path "$part" -exec rm -f {} +
  : >>"$part"
  printf 'from %s\n' "$(stat -c %s "$part")"
  if ! cat >>"$part"; then
    rm -f "$part"                                   # the disk may be full, so free the space
    incomplete
  fi
  [ "$(stat -c %s "$part")" -ge "$size" ] || incomplete
}

incomplete() {
  fail "the upload of the $label of $service is incomplete: $(df -h "$service_dir" | tail -n 1)"
}

# Compute the checksum while extracting. A corrupt upload never gets its final name.
unpack() {
  new=$(mktemp -d "$service_dir/.new.XXXXXX")
  trap 'rm -rf "$new" "$part"' EXIT
  trap 'exit 129' HUP INT TERM PIPE
  mkdir "$new/source"
  mkfifo "$new/copy"
  sha256sum <"$new/copy" >"$new/sum" &
  gzip -dc <"$part" | tee "$new/copy" | tar "$extract" - --no-same-owner -C "$new/source" || incomplete
  wait
  read -r actual _ <"$new/sum" || actual=
  [ "$actual" = "$checksum" ] || fail "checksum mismatch in the uploaded $label of $service"
  sync -f "$new"
  mv -T "$new/source" "$service_dir/$checksum"
}

# Succeed if a local instance uses this version, or the load balancer agent has a symlink to it.
is_used() {
  if grep -qsF "$1" "$root/run/systemd/system/nexus-svc-$service".*service; then return 0; fi
  [ "$label" = files ] && [ -n "$(find "$root/var/lib/nexus-balancer/static/$service" -lname "*/$1" 2>/dev/null)" ]
}

# Retain the three newest versions, the deployed version, and any version in use on this host.
prune_versions() {
  find "$service_dir" -mindepth 1 -maxdepth 1 -name '[!.]*' -printf '%T@ %f\n' | sort -rn | tail -n +4 | while read -r _ old; do
    if [ "$old" = "$in_use" ]; then continue; fi
    if is_used "$old"; then continue; fi
    if grep -qsF -e "/$service/$old/" -e "/$service/$old " /proc/self/mountinfo; then continue; fi   # rm would empty the mount
    rm -rf "${service_dir:?}/$old"
  done
}

main() {
  root=$1
  service=$2
  checksum=$3
  in_use=$4
  size=$6
  case "$service$checksum$size" in *[!a-z0-9_-]*) exit 64 ;; esac
  releases=$root/var/lib/nexus-releases label=source extract=-xmf
  if [ "$5" = static ]; then releases=$root/var/lib/nexus-static label=files extract=-xf; fi
  service_dir=$releases/$service
  [ -d "$releases" ] || mkdir -m 0700 "$releases"   # a service can see only its own source
  if [ "$label" = files ] && chgrp caddy "$releases" 2>/dev/null; then chmod 0750 "$releases"; fi
  mkdir -p "$service_dir"
  if [ ! -d "$service_dir/$checksum" ]; then
    rm -rf "$service_dir"/.new.*                    # left by a host crash
    receive
    unpack
    prune_versions
  fi
  echo there
}

main "$@"
