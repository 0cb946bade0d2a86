#!/bin/sh
# Build an image on a worker, within the CPU and memory that its services leave.
#
# usage: build-image.sh ROOT IMAGE ARCH BUILDKIT BASES OPTION…
#
# stdin has one line of base64 per secret, an empty line, and a tar.gz with `Dockerfile` and the directory `context`.
# ARCH is the expected architecture, as Docker names it.
# BUILDKIT is 1 or 0; only the classic builder applies a memory limit. The options are passed to `docker build`.
# BASES has TAG@DIGEST for each base image to update first, separated by spaces.
set -eu
PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin
export PATH
MAX_BUILDKIT_CACHE=2GB

# Print the options that confine the build. Without its own limit, it would cause services to be killed first.
limits() {
  systemctl start nexus.slice
  if [ "$(docker info --format '{{.CgroupDriver}}')" = systemd ]; then parent=nexus.slice; else parent=/nexus.slice; fi
  echo "--cgroup-parent $parent --cpu-shares 256"
  max=$(systemctl show --value --property MemoryMax nexus.slice)
  case $max in '' | *[!0-9]*) return 0 ;; esac
  # The page cache does not count, because the kernel reclaims it.
  cat "$root/sys/fs/cgroup/nexus.slice/memory.stat" "$root/sys/fs/cgroup/memory/nexus.slice/memory.stat" 2>/dev/null |
    awk -v max="$max" '
      { bytes[$1] = $2 }
      END {
        used = ("anon" in bytes) ? bytes["anon"] + bytes["shmem"] : bytes["total_rss"] + bytes["total_shmem"]
        free = (max - used) * 0.9 / 1048576
        if (free < 16) free = 16
        printf "--memory %dm --memory-swap %dm\n", free, free
      }'
}

# Both builders run their steps on Docker's default bridge, which the router filters by its name.
require_isolation() {
  if [ "$(docker network inspect --format '{{index .Options "com.docker.network.bridge.name"}}' bridge)" != docker0 ]; then
    echo "cannot isolate the build: Docker's default bridge is not docker0; remove \"bridge\" from /etc/docker/daemon.json"
    exit 1
  fi
  for _ in $(seq 30); do
    if nft list chain inet nexus-router from_docker >/dev/null 2>&1; then return 0; fi
    sleep 1
  done
  echo "cannot isolate the build: nexus-router.service has not loaded its rules"
  exit 1
}

# Export the secrets under the names that the options refer to. Only the shell's builtins get them as arguments.
read_secrets() {
  n=0
  while read -r line && [ -n "$line" ]; do
    value=$(printf %s "$line" | base64 -d && echo .)   # the dot preserves trailing newlines
    export "BUILD_SECRET_$n=${value%.}"
    n=$((n + 1))
  done
}

# `is_from_registry TAG ID`: like the function in fabfile/session/artifacts/docker.py. A pull by digest cannot replace the image.
is_from_registry() {
  case $(docker image inspect --format '{{range .RepoDigests}}{{.}} {{end}}' "$1") in
    *"@$2"*) docker pull --quiet "$1@$2" >/dev/null 2>&1 ;;
    '') return 1 ;;
  esac
}

# Move the tags, so that later builds use the new images too. images.sh removes the old ones once nothing uses them.
update_bases() {
  for base in $bases; do
    if old=$(docker image inspect --format '{{.Id}}' "${base%@*}" 2>/dev/null) && ! is_from_registry "${base%@*}" "$old"; then
      echo "${base%@*} is not updated: no registry confirms this host's image"
      continue   # it was built or loaded here, so a registry's image of that name would be another one
    fi
    docker pull --quiet "$base" 2>&1
    docker tag "$base" "${base%@*}"
    if [ -n "$old" ] && [ "$(docker image inspect --format '{{len .RepoTags}}' "$old" 2>/dev/null)" = 0 ]; then
      touch "$records_dir/$old"
    fi
  done
}

# The containerd store does not download a layer that it has unpacked from a blob with another compression
# (moby/moby#49473). Docker can then neither inspect nor save that image, nor one that is built on it, and another pull does
# not help. containerd's own client downloads what is missing, from registries that need no login.
complete_pulled_images() {
  for id in $(docker image ls --quiet --no-trunc | sort -u); do
    [ -z "$(docker image inspect --format '{{.Architecture}}' "$id")" ] || continue
    for name in $(ctr --namespace moby images list --quiet "target.digest==$id" | grep -v '^nexus.invalid/\|^moby-dangling'); do
      ctr --namespace moby content fetch --platform "linux/$arch" "${name%@*}@$id" >/dev/null || :
    done
  done
}

# BuildKit's history stores what the steps printed. buildx can remove a record only since version 0.21, and Docker has
# deprecated the endpoint that the program uses, so try both.
delete_build_record() {
  docker buildx history rm "$1" || :
  python3 -I - /run/docker.sock "$1" <<'END_OF_PROGRAM' || :
@delete_build_record.py@
END_OF_PROGRAM
}

# Earlier stages and failed builds leave untagged images. Mark them as managed, so that images.sh removes them later.
finish() {
  for id in $(docker image ls --quiet --no-trunc --filter dangling=true); do
    if grep -qsxF " ---> $(printf %.12s "${id#sha256:}")" "$work/log"; then touch "$records_dir/$id"; fi
  done
  for record in "$work"/buildx/refs/*/*/*; do
    if [ -n "${BUILD_SECRET_0+set}" ] && [ -f "$record" ]; then delete_build_record "${record##*/}" >/dev/null 2>&1; fi
  done
  if [ "$DOCKER_BUILDKIT" = 1 ]; then   # newer versions of buildx have renamed the option
    docker builder prune --all --force --keep-storage $MAX_BUILDKIT_CACHE >/dev/null 2>&1 ||
      docker builder prune --all --force --reserved-space $MAX_BUILDKIT_CACHE >/dev/null 2>&1 || :
  fi
  docker image rm "$image.new" >/dev/null 2>&1 || :
  rm -rf "$work"
}

main() {
  root=$1 image=$2 arch=$3 DOCKER_BUILDKIT=$4 bases=$5
  export DOCKER_BUILDKIT BUILDX_BUILDER=default   # another builder could have another network
  export BUILDX_NO_DEFAULT_ATTESTATIONS=1
  shift 5
  records_dir=$root/var/lib/nexus-worker/images
  mkdir -p "$records_dir"
  exec 9>"$root/var/lib/nexus-worker/build-lock"
  flock 9   # one build at a time, because each may use all free memory
  rm -rf "$root"/var/lib/nexus-worker/build.*   # left by a power loss
  work=$(mktemp -d "$root/var/lib/nexus-worker/build.XXXXXX")
  trap finish EXIT
  trap 'exit 129' HUP INT TERM PIPE
  export BUILDX_CONFIG="$work/buildx"   # instead of a directory in root's home
  read_secrets
  (umask 022 && tar -xzp --no-same-owner --warning=no-timestamp -C "$work")
  systemctl start docker.service
  require_isolation
  update_bases
  options=$(limits)
  # Only the classic builder's output is needed later. BuildKit's may contain secrets.
  if [ "$DOCKER_BUILDKIT" = 1 ]; then log=/dev/null; else log=$work/log; fi
  # The result needs a temporary tag: with the containerd image store, BuildKit reports an ID that Docker does not know.
  # shellcheck disable=SC2086 # several options
  docker build --force-rm --iidfile "$work/id" --tag "$image.new" --file "$work/Dockerfile" $options "$@" "$work/context" 2>&1 |
    tee "$log"
  [ -s "$work/id" ] || exit 1
  built=$(docker image inspect --format '{{.Architecture}}' "$image.new")
  if [ -z "$built" ]; then
    complete_pulled_images 2>&1
    built=$(docker image inspect --format '{{.Architecture}}' "$image.new")
  fi
  if [ -z "$built" ]; then
    echo "the image is incomplete: Docker's containerd store did not download a layer of its base image (moby/moby#49473)"
    echo "upgrade Docker on this host, or run there: ctr --namespace moby content fetch --user USER BASE_IMAGE"
    exit 1
  elif [ "$built" != "$arch" ]; then
    echo "the result is for $built: the base image is not available for $arch"
    exit 1
  fi
  touch "$records_dir/$(printf %s "$image" | tr / +)"
  docker tag "$image.new" "$image"
}

main "$@"
