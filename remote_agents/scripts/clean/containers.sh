# Remove the managed containers, volumes and images, and Docker itself if a deploy installed it and nothing else uses it.

# Check the units first, because a request to the socket would start Docker.
docker_is_running() {
  if live systemctl is-active --quiet docker.socket && ! live systemctl is-active --quiet docker.service; then return 1; fi
  live docker version >/dev/null 2>&1
}

remove_containers() {
  has docker || return 0
  image_records=$root/var/lib/nexus-worker/images  # records of the images that the cluster installed: see images.sh
  if ! docker_is_running; then
    if [ -n "$(ls "$image_records" 2>/dev/null)" ]; then say "left images of services: Docker is not running"; fi
    if exists /run/nexus-router/docker-network; then say "left the Docker network nexus: Docker is not running"; fi
    return
  fi
  live docker ps --all --format '{{.Names}}' | { grep -E '^nexus-(svc|assets|passwd)-' || :; } | while read -r name; do
    live docker rm --force --volumes "$name" >/dev/null || :
    say "step remove the container $name"
  done
  bridge=$(live docker network inspect --format '{{index .Options "com.docker.network.bridge.name"}}' nexus 2>/dev/null) || :
  if [ "$bridge" = nexus0 ] && live docker network rm nexus >/dev/null; then say "step remove the Docker network nexus"; fi
  live docker volume ls --quiet | { grep '^nexus-' || :; } | while read -r name; do remove_volume_entry "$name"; done
  {
    find "$image_records" -type f -printf '%f\n' 2>/dev/null | tr + / | awk '{
      at = index($0, "@"); name = at ? substr($0, 1, at - 1) : ""
      sub(/:[^\/:]*$/, "", name); print at ? name substr($0, at) : $0 }'
    live docker image ls --format '{{.Repository}}:{{.Tag}}' | grep '^nexus[.]invalid/' || :
  } | sort -u | while read -r image; do remove_image "$image"; done
}

# Remove a Docker volume that points to a managed directory. Skip it while it is mounted, because Docker might delete the data.
remove_volume_entry() {
  device=$(live docker volume inspect --format '{{.Options.device}}' "$1") || return 0
  case "$device" in /var/lib/nexus-volumes/*) ;; *) return 0 ;; esac
  if grep -qF "/volumes/$1/_data " "$root/proc/self/mountinfo"; then
    say "left the Docker volume $1: it is still mounted"
  elif live docker volume rm "$1" >/dev/null 2>&1; then
    say "step remove the Docker volume $1"
  fi
}

remove_image() {
  if live docker image rm "$1" >/dev/null 2>&1; then
    say "step remove the image $1"
  elif live docker image inspect "$1" >/dev/null 2>&1; then
    say "left the image $1: an unmanaged container uses it"
  fi
}

installed_by_deploy() { grep -qsx "$1" "$state/engine"; }

# Print the reason why the Docker that a deploy installed must be kept, or nothing if it can be removed.
reason_to_keep_docker() {
  for directory in /var/lib/docker /var/lib/containerd; do
    if [ "$directory" = /var/lib/containerd ] && ! installed_by_deploy 'package containerd'; then continue; fi
    if exists "$directory" && ! installed_by_deploy "directory $directory"; then
      echo "$directory may predate the cluster and contain other data"
      return
    fi
  done
  if ! has docker; then
    :
  elif ! docker_is_running; then
    echo "it is not responding, so its contents are unknown"
    return
  elif {
    live docker ps --all --quiet
    live docker image ls --quiet --filter dangling=false
    live docker network ls --quiet --filter type=custom
    live docker volume ls --quiet | grep -vxE '[0-9a-f]{64}'   # anonymous volumes were removed with their containers
  } | grep -q .; then
    echo "it has unmanaged containers, images, networks or volumes"
    return
  fi
  if installed_by_deploy 'package containerd' && has ctr; then reason_to_keep_containerd; fi
}

# The same check for containerd. kubeadm and nerdctl use it directly, and Docker does not list their containers.
reason_to_keep_containerd() {
  if ! namespaces=$(live ctr namespaces list --quiet 2>/dev/null); then
    echo "its containerd is not responding, so its contents are unknown"
    return
  fi
  for namespace in $namespaces; do
    case "$namespace" in moby | plugins.moby) continue ;; esac
    if ! contents=$(live ctr --namespace "$namespace" containers list --quiet &&
      live ctr --namespace "$namespace" images list --quiet) || [ -n "$contents" ]; then
      echo "its containerd has containers or images from outside Docker ($namespace)"
      return
    fi
  done
}

# $state/engine has a line `package NAME` for each package that install-packages.sh was about to install, plus `group docker`
# and `directory PATH` if those were new. A containerd that was already installed is left alone.
remove_docker() {
  engine=$state/engine
  if ! grep -qsx 'package docker.io' "$engine"; then
    for plugin in docker-buildx docker-buildx-plugin; do
      if installed_by_deploy "package $plugin"; then purge "Docker's buildx plugin" "$plugin"; fi
    done
    if grep -qsx 'package docker.*-cli' "$engine"; then
      say "left Docker's client: a deploy added it to the existing Docker installation"
    fi
    if installed_by_deploy 'package apparmor'; then say "left the package apparmor: the existing Docker installation needs it"; fi
    restore_docker_state
    return
  fi
  reason=$(reason_to_keep_docker)
  if [ -n "$reason" ]; then
    say "left Docker, which a deploy installed: $reason"
    return
  fi
  live systemctl stop docker.socket docker.service 2>/dev/null || :
  if installed_by_deploy 'package containerd'; then live systemctl stop containerd.service 2>/dev/null || :; fi
  # shellcheck disable=SC2046  # package names
  purge Docker $(sed -n 's/^package //p' "$engine" | sort -u)
  remove /var/lib/docker
  if installed_by_deploy 'package containerd'; then remove /var/lib/containerd; fi
  if installed_by_deploy 'directory /etc/docker' && exists /etc/docker; then
    rm -f "$root/etc/docker/key.json"          # created by Docker
    remove_if_empty /etc/docker
  fi
  if grep -qx 'group docker' "$engine" && grep -qs '^docker:' "$root/etc/group"; then live groupdel docker || :; fi
  say "$kernel_state_notice"
}

kernel_state_notice='left the bridge, rules and forwarding that Docker set in the kernel: the next reboot clears them'

# `purge TITLE PACKAGE...`: unlike apt, dpkg keeps a package that others depend on instead of removing them too.
# Retry while dpkg is locked.
purge() {
  title=$1
  shift
  tries=60
  until output=$(live dpkg --purge "$@" 2>&1); do
    tries=$((tries - 1))
    case $tries:$output in
      0:*) break ;;
      *"lock was locked"*) sleep 5 ;;
      *) break ;;
    esac
  done
  say "step remove $title"
  for package; do
    if live dpkg --status "$package" 2>/dev/null | grep -qx 'Status: install ok installed'; then
      say "left the package $package, which was installed with $title: other packages depend on it"
    fi
  done
}

# Stop the units that existed but were inactive before the first deploy. The cluster's services started them.
restore_docker_state() {
  started_since_deploy docker.service || return 0
  if [ -n "$(live docker ps --quiet)" ]; then return 0; fi
  live systemctl stop docker.socket docker.service 2>/dev/null || :
  say "step stop docker.service, which was not running before"
  if started_since_deploy containerd.service && [ -z "$(reason_to_keep_containerd)" ]; then live systemctl stop containerd.service || :; fi
  say "$kernel_state_notice"
}

started_since_deploy() {
  case "$(origin_of unit "$1")" in found*"${tab}inactive") live systemctl is-active --quiet "$1" ;; *) return 1 ;; esac
}
