#!/bin/sh
# Install Docker from the host's package sources if it is missing, or only its client, which the services' units call.
# Docker's published ports bypass other firewall rules; the managed rules (templates/firewall/nexus.nft.j2) restrict them
# to the cluster.
# Also installs AppArmor's parser if the kernel enforces AppArmor: Docker needs it, but its package only recommends it.
#
# usage: install-docker.sh ROOT       ROOT is "" on a real host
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

update_lists() {
  fetch_lists
  [ -z "$output" ] || printf '%s\n' "$output" >&2 # only warn: the failing source may not be the one that has docker.io
}

# A unit that cannot start yet must not fail the installation: `check_client` starts it and reports any error.
# apt's output is the sign of progress that keeps a slow installation from timing out.
install_packages() {
  record_packages "$@"
  apt-get install -y -q --no-install-recommends -o DPkg::Lock::Timeout=300 "$@"
}

# Before installing, record which packages and directories will be new. clean.sh removes only those.
# Records from an interrupted attempt are preserved.
record_packages() {
  mkdir -p "$state"
  {
    if [ -f "$state/engine" ]; then cat "$state/engine"; fi
    if ! grep -qs '^docker:' "$root/etc/group"; then echo "group docker"; fi
    for directory in /etc/docker /var/lib/docker /var/lib/containerd; do
      if [ ! -e "$root$directory" ]; then echo "directory $directory"; fi
    done
    apt-get --simulate install --no-install-recommends "$@" 2>/dev/null | sed -n 's/^Inst \([^ ]*\) (.*/package \1/p'
  } >"$state/engine.new"
  mv "$state/engine.new" "$state/engine"
}

# Since Debian 13, the client is a separate package that docker.io only recommends.
client_package() { ! apt-cache show docker-cli >/dev/null 2>&1 || printf docker-cli; }

# Install the client for an existing engine. `--reinstall` covers an installed package whose binary was deleted.
add_client() {
  owner=$(dpkg-query -S '*bin/dockerd' 2>/dev/null | sed 's/:.*//;q')
  case $owner in
    docker-ce) install_packages --reinstall docker-ce-cli ;;
    docker.io)
      package=$(client_package)
      if [ -n "$package" ]; then install_packages --reinstall "$package"; else unpack_client; fi
      ;;
    *) fail "Docker is not from a known package and has no client at $client: install or link the client there" ;;
  esac
}

# Reinstalling docker.io would restart the engine and stop every container, so extract only the client from the package.
unpack_client() {
  directory=$(mktemp -d)
  trap 'rm -rf "$directory"' EXIT
  version=$(dpkg-query -W -f '${Version}' docker.io)
  # apt's warning that it downloads as root would hide a real failure
  (cd "$directory" && { apt-get download -qq "docker.io=$version" 2>/dev/null || apt-get download -qq docker.io; })
  dpkg-deb --fsys-tarfile "$directory"/docker.io_*.deb | tar -x -C "$directory" ./usr/bin/docker
  mv "$directory/usr/bin/docker" "$client"
}

# Services cannot run without a working client, and no other check would detect that.
check_client() {
  [ -x "$client" ] || fail "the packages did not install a client: $client not found"
  if has systemctl; then systemctl start docker.service >/dev/null 2>&1 || :; fi
  tries=30
  until output=$("$client" version --format '{{.Server.Version}}' 2>&1); do
    tries=$((tries - 1))
    [ "$tries" -gt 0 ] || fail "$client cannot connect to the Docker daemon (systemctl status docker): $output"
    sleep 1
  done
}

add_apparmor_parser() {
  install_packages --reinstall apparmor
  if lacks_apparmor_parser; then fail "AppArmor is enabled, but the package apparmor did not provide apparmor_parser"; fi
}

main() {
  root=$1
  state=$root/var/lib/nexus
  client=$root/usr/bin/docker # the path that the units call
  # Two applications may be deployed at once. The second must not mistake a half-installed engine for a broken one.
  exec 9<"$root/usr/bin"
  flock 9
  if has dockerd && [ -x "$client" ]; then
    lacks_apparmor_parser || return 0
    has apt-get || fail "AppArmor is enabled, so Docker needs apparmor_parser: install it, then deploy again"
    update_lists
    add_apparmor_parser
    echo "installed apparmor"
    return
  fi
  has apt-get || fail "this host is not Debian or Ubuntu: install Docker and $client manually, then deploy again"
  update_lists
  if lacks_apparmor_parser; then add_apparmor_parser; fi   # first: dockerd loads its profile when it starts
  # shellcheck disable=SC2046  # expands to zero or one argument
  if has dockerd; then add_client; else install_packages docker.io $(client_package); fi
  check_client
  printf 'installed %s\n' "$("$client" --version)"
}

main "$@"
