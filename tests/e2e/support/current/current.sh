#!/bin/sh
# Give a minimal Debian 13 the traits of a current Ubuntu server. Runs once, while the image is built.
#
# usage: current.sh DIRECTORY MIRROR PASSWORD     DIRECTORY contains boot.sh and the files of fabfile/lab/node
set -eu

# Only these packages come from Debian testing. Its systemd does not boot on a machine with cgroup v1.
add_testing() {
  # A caching mirror may serve an index for longer than its one week of validity. The signature is still checked.
  echo "deb [check-valid-until=no] $1 testing main" >/etc/apt/sources.list.d/testing.list
  cat >/etc/apt/preferences.d/testing <<'END'
Package: docker.io docker-cli docker-buildx containerd runc tini-static sudo-rs
Pin: release a=testing
Pin-Priority: 900

Package: *
Pin: release a=testing
Pin-Priority: -1
END
  # The default of Docker 29. Docker itself is left for the deploy to install.
  mkdir /etc/docker
  echo '{"features": {"containerd-snapshotter": true}}' >/etc/docker/daemon.json
}

require_sudo_password() {
  apt-get update -qq
  apt-get install -y -qq --no-install-recommends sudo-rs
  rm -r /var/lib/apt/lists/*
  ln -s /usr/bin/sudo-rs /usr/local/bin/sudo
  echo 'ops ALL=(ALL) ALL' >/etc/sudoers.d/ops
  echo "ops:$1" | chpasswd
}

enable_ufw() {
  sed -i 's/^IPT_SYSCTL=.*/IPT_SYSCTL=/' /etc/default/ufw   # most of /proc/sys is read-only in a container
  sed -i 's/^ENABLED=.*/ENABLED=yes/; s/^LOGLEVEL=.*/LOGLEVEL=off/' /etc/ufw/ufw.conf
}

main() {
  sed '/systemctl disable/d' "$1/setup.sh" | sh -s "$1"   # the units that it disables are not installed
  install -m 0755 "$1/boot.sh" /usr/local/sbin/nexus-lab-boot
  add_testing "$2"
  require_sudo_password "$3"
  enable_ufw
}

main "$@"
