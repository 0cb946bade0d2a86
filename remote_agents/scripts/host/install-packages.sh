#!/bin/sh
# Install packages from the host's own sources, with one `apt-get update` and one `apt-get install`.
#
# usage: install-packages.sh ROOT check NAME...     succeed if they are available; change only apt's package lists
#        install-packages.sh ROOT install NAME...   install them, and record the new ones for clean.sh
#
# A NAME is a package of the cluster network, or stands for the missing parts of:
#   docker   the engine, its client, and AppArmor's parser, which Docker needs but its package only recommends
#   buildx   the plugin without which Docker 23 and later cannot use BuildKit
# ROOT is "" on a real host. On failure, the last line of stderr is the reason.
set -eu
LC_ALL=C
PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin
export LC_ALL PATH
export DEBIAN_FRONTEND=noninteractive
export NEEDRESTART_SUSPEND=1   # on Ubuntu, apt would restart services, on all hosts at once

fail() {
  printf '%s\n' "$*" >&2
  exit 1
}

has() { command -v "$1" >/dev/null 2>&1; }

@fetch_lists.sh@

@lacks_apparmor_parser.sh@

has_buildkit() { DOCKER_BUILDKIT=1 "$client" build --help >/dev/null 2>&1; }

if_available() { if apt-cache show "$1" 2>/dev/null | grep -q '^Package:'; then echo "$1"; fi; }

# Print the missing packages of Docker. Those of an existing engine come from the same vendor.
docker_packages() {
  if lacks_apparmor_parser; then echo apparmor; fi
  owner=docker.io
  if has dockerd; then owner=$(dpkg-query -S '*bin/dockerd' 2>/dev/null | sed 's/:.*//;q'); else echo docker.io; fi
  if ! has dockerd || [ ! -x "$client" ]; then
    case $owner in
      docker-ce) echo docker-ce-cli ;;
      docker.io) if_available docker-cli ;;   # a separate package since Debian 13
      *) fail "Docker is not from a known package and has no client at $client: install or link the client there" ;;
    esac
  fi
  if [ -n "$buildx" ]; then
    case $owner in
      docker-ce) echo docker-buildx-plugin ;;
      docker.io) if_available docker-buildx ;;   # Debian 12 has none, and its Docker needs none
    esac
  fi
}

new_packages() { apt-get --simulate install --no-install-recommends "$@" | sed -n 's/^Inst \([^ ]*\) (.*/\1/p'; }

# Record what will be new before installing it, so that clean.sh also undoes an interrupted installation.
# shellcheck disable=SC2086  # package names
record() {
  mkdir -p "$state"
  chmod 0700 "$state"
  { [ -z "$network" ] || new_packages $network; } >>"$state/packages"
  [ -n "$engine" ] || return 0
  {
    if ! grep -qs '^docker:' "$root/etc/group"; then echo "group docker"; fi
    for directory in /etc/docker /var/lib/docker /var/lib/containerd; do
      if [ ! -e "$root$directory" ]; then echo "directory $directory"; fi
    done
    new_packages "$@" | grep -vxFf "$state/packages" | sed 's/^/package /'
  } >>"$state/engine"
}

# Reinstalling docker.io would restart the engine and stop every container, so extract only the client from the package.
unpack_client() {
  version=$(dpkg-query -W -f '${Version}' docker.io)
  # apt's warning that it downloads as root would hide a real failure
  apt-get download -qq "docker.io=$version" 2>/dev/null || apt-get download -qq docker.io
  dpkg-deb --fsys-tarfile docker.io_*.deb | tar -x ./usr/bin/docker
  mv usr/bin/docker "$client"
}

# Services cannot run without a working client, and no other check would detect that.
verify_docker() {
  if lacks_apparmor_parser; then fail "AppArmor is enabled, but the package apparmor did not provide apparmor_parser"; fi
  [ -x "$client" ] || fail "the packages did not install a client: $client not found"
  [ -z "$buildx" ] || has_buildkit || fail "the build needs Docker's buildx plugin, and apt has none for this Docker: install it"
  if has systemctl; then systemctl start docker.service >/dev/null 2>&1 || :; fi
  tries=30
  until output=$("$client" version --format '{{.Server.Version}}' 2>&1); do
    tries=$((tries - 1))
    [ "$tries" -gt 0 ] || fail "$client cannot connect to the Docker daemon (systemctl status docker): $output"
    sleep 1
  done
}

# After a warning from `apt-get update`, only a download shows whether the failing source is one that is needed.
check() {
  if [ $# -gt 0 ]; then
    [ -z "$output" ] || apt-get download -qq -o Acquire::Retries=0 -o Acquire::http::Timeout=15 -o APT::Sandbox::User=root "$@"
    apt-get --simulate install --no-install-recommends "$@" >/dev/null
  fi
  [ -n "$is_fresh" ] || touch "$updated"
}

# apt's output is the sign of progress that keeps a slow installation from timing out.
install() {
  rm -f "$updated"
  [ -z "$output" ] || printf '%s\n' "$output" >&2   # only warn: the failing source may not be the one that is needed
  if has dockerd && [ -n "$docker" ] && [ ! -x "$client" ]; then
    case $engine in *-cli*) ;; *) unpack_client ;; esac
  fi
  if [ $# -gt 0 ]; then
    record "$@"
    # `--reinstall` covers an installed package whose program was deleted.
    apt-get install -y -q --no-install-recommends -o DPkg::Lock::Timeout=300 --reinstall "$@"
  fi
  [ -z "$docker" ] || verify_docker
}

main() {
  exec </dev/null   # the script itself arrives on stdin
  root=$1 verb=$2 network='' docker='' buildx='' engine='' output=''
  shift 2
  state=$root/var/lib/nexus
  client=$root/usr/bin/docker   # the path that the units call
  updated=$root/run/nexus-apt-updated   # lets the installation use the lists that its check has fetched
  # Two applications may be deployed at once. The second must not mistake a half-installed engine for a broken one.
  exec 9<"$root/usr/bin"
  flock 9
  for name; do
    case $name in
      docker) if ! has dockerd || [ ! -x "$client" ] || lacks_apparmor_parser; then docker=yes; fi ;;
      buildx) has_buildkit || docker=yes buildx=yes ;;
      *) network="$network $name" ;;
    esac
  done
  [ -n "$network$docker" ] || return 0
  if ! has apt-get; then
    if [ -n "$docker" ] && lacks_apparmor_parser; then set -- "$@" apparmor_parser; fi
    fail "this host is not Debian or Ubuntu: install $* manually"
  fi
  is_fresh=$(find "$updated" -mmin -30 2>/dev/null) || :
  [ -n "$is_fresh" ] || fetch_lists -o Acquire::Retries=1 -o Acquire::http::Timeout=15
  [ -z "$docker" ] || engine=$(docker_packages)
  work=$(mktemp -d)
  trap 'rm -rf "$work"' EXIT
  cd "$work"
  # shellcheck disable=SC2086  # package names
  "$verb" $network $engine
}

main "$@"
