#!/bin/sh
# Query, pull and prune the container images that deploys install on a host.
#
# usage: images.sh ROOT missing IMAGE…   print `missing IMAGE` for each missing image
#        images.sh ROOT layers [REPO…]   print one line of JSON for each image whose layers an upload can reuse: the list of
#                                        its layers, or with the containerd image store its manifest. With repositories,
#                                        only for their images
#        images.sh ROOT load IMAGE JSON  load the archive on stdin, whose manifest is JSON
#        images.sh ROOT tag IMAGE NAME   give an image another name
#        images.sh ROOT pull IMAGE KEY   pull the image if it is missing, with the credentials for registry KEY if a deploy
#                                        installed them
#        images.sh ROOT retry            end the back-off of all failed pulls, and repeat those that are waiting
#        images.sh ROOT prune APP IMAGE… remove unneeded managed images and print `removed IMAGE` for each; the given images
#                                        are retained, and so are those that applications other than APP have uploaded
#
# An image is managed if it has a file in /var/lib/nexus-worker/images, named after it with `+` for each slash. Docker does
# not remove an image that a container uses. The untagged stages of a build are its cache, and are retained for a day.
set -eu
PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin
export PATH

missing() {
  for image; do docker image inspect "$image" >/dev/null 2>&1 || printf 'missing %s\n' "$image"; done
}

# An instance's unit starts Docker automatically, but the image is needed earlier. The next Docker command reports a failure.
start() {
  if [ -z "$root" ]; then systemctl start docker.service >/dev/null 2>&1 || :; fi
}

# The containerd store has no API for the blobs of an image. Its ID is the digest of its manifest, which `load` has recorded.
layers() {
  start
  for repository; do
    set -- "$@" "--filter=reference=$repository"
    shift
  done
  ids=$(docker image ls --quiet --no-trunc "$@" | sort -u)
  [ -n "$ids" ] || return 0
  if docker info --format '{{json .DriverStatus}}' | grep -q io.containerd.snapshotter; then
    find "$records_dir" -type f ! -empty -exec sha256sum {} + 2>/dev/null | while read -r digest file; do
      case $ids in *"$digest"*) cat "$file" && echo ;; esac
    done
  else
    # shellcheck disable=SC2086 # one argument per ID; ignore an image that was just removed
    docker image inspect --format '{{json .RootFS.Layers}}' $ids || :
  fi
}

# With the containerd store, Docker exits with 0 and keeps the name even if it cannot unpack the image.
load() {
  if output=$(docker load --quiet 2>&1) && [ "$output" = "${output#*Error unpacking}" ]; then
    if [ -d "${records_dir%/*}" ]; then
      mkdir -p "$records_dir"
      printf %s "$2" >"$records_dir/$(printf %s "$1" | tr / +)"
    fi
  else
    case $output in *"Error unpacking"*) docker image rm "$1" >/dev/null 2>&1 || : ;; esac
    printf '%s\n' "$output" >&2
    return 1
  fi
}

# The new name gets a copy of the recorded manifest, because it may outlive the other name.
tag() {
  docker tag "$1" "$2"
  if [ -d "${records_dir%/*}" ]; then
    mkdir -p "$records_dir"
    manifest=$(cat "$records_dir/$(printf %s "$1" | tr / +)" 2>/dev/null) || :
    printf %s "$manifest" >"$records_dir/$(printf %s "$2" | tr / +)"
  fi
}

# Use a temporary Docker configuration, so that the credentials are neither in an argument nor in the host's own settings.
pull() {
  start
  if docker image inspect "$1" >/dev/null 2>&1; then return 0; fi   # do not mark an existing image as managed
  # shellcheck disable=SC2012  # each application has its own copy of a login; the newest has the current password
  logins=$(ls -t "$root"/etc/nexus/services/*/"$(printf %s "$2" | tr / +).login" 2>/dev/null | head -n 1)
  if [ -n "$logins" ]; then
    DOCKER_CONFIG=$(mktemp -d "$root/run/nexus-pull.XXXXXX")
    export DOCKER_CONFIG
    trap 'rm -rf "$DOCKER_CONFIG"' EXIT
    trap 'exit 129' HUP INT TERM PIPE
    (umask 077 && cat "$logins" >"$DOCKER_CONFIG/config.json")
  fi
  docker pull --quiet "$1"
  if [ -d "${records_dir%/*}" ]; then mkdir -p "$records_dir" && touch "$records_dir/$(printf %s "$1" | tr / +)"; fi
}

# A restart would cancel a pull that is downloading, so only units between two attempts get one.
retry() {
  rm -f "$root"/run/nexus-worker/*.backoff
  units=$(systemctl list-units --plain --no-legend --full --state=auto-restart 'nexus-pull-*.service' | cut -d ' ' -f 1)
  # The worker may have removed a unit meanwhile.
  for unit in $units; do systemctl restart --no-block "$unit" || :; done
}

# is_assigned IMAGE: succeeds if a service assigned to this worker uses the image.
is_assigned() {
  python3 -I -S -c '
import json, sys
images = []
with open(sys.argv[1], "rb") as file:
    json.load(file, object_hook=lambda value: images.append(value.get("image")))
sys.exit(sys.argv[2] not in images)
' "$root/var/lib/nexus-worker/assignments.json" "$1" 2>/dev/null </dev/null
}

image_id() {
  docker image inspect --format '{{.Id}}' "$1" 2>/dev/null </dev/null
}

# is_foreign IMAGE: succeeds if another application uploaded the image. Its deploy may be about to publish it.
is_foreign() {
  case $1 in
    nexus.invalid/apps/"$app"/*) return 1 ;;
    nexus.invalid/apps/*/*) return 0 ;;
    nexus.invalid/*) [ "$app" != default ] ;;
    *) return 1 ;;
  esac
}

# Compare IDs as well as names: removing an image's last tag also removes the digest by which a service may refer to it.
prune() {
  [ -d "$records_dir" ] || return 0
  app=$1 needed_ids=
  shift
  find "$records_dir" -type f ! \( -name 'sha256:*' -mtime -1 \) -printf '%f\n' | LC_ALL=C sort | tr + / | awk '{
    name = $1; sub(/@.*/, "", name); sub(/:[^\/:]*$/, "", name)
    at = index($1, "@"); print $1, at ? name substr($1, at) : $1
  }' | while read -r image reference; do
    for needed; do if [ "$needed" = "$image" ]; then continue 2; fi; done
    if is_foreign "$image" || is_assigned "$image"; then continue; fi
    if [ -z "$needed_ids" ]; then
      docker info >/dev/null </dev/null   # if Docker is down, every image would appear to be gone
      needed_ids=-$(for needed; do case $needed in nexus.invalid/*) ;; *) image_id "$needed" || : ;; esac done)
    fi
    if id=$(image_id "$reference"); then
      case "$needed_ids" in *"$id"*) continue ;; esac
    fi
    if docker image rm "$reference" >/dev/null 2>&1 </dev/null; then
      printf 'removed %s\n' "$image"
    elif docker image inspect "$reference" >/dev/null 2>&1 </dev/null; then
      continue
    fi
    rm -f "$records_dir/$(printf %s "$image" | tr / +)"
  done
}

main() {
  root=$1 verb=$2
  records_dir=$root/var/lib/nexus-worker/images
  shift 2
  "$verb" "$@"
}

main "$@"
