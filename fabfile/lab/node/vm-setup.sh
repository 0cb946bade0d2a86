#!/bin/sh
# mmdebstrap hook that turns a node's root file system into that of a virtual machine. Runs outside the chroot.
#
# usage: vm-setup.sh ROOT ADDRESS/PREFIX GATEWAY
set -eu

enable_hardware() {
  systemctl --root="$root" unmask systemd-logind.service systemd-udevd.service systemd-udev-trigger.service \
    systemd-udevd-kernel.socket systemd-udevd-control.socket systemd-modules-load.service
  rm "$root/etc/systemd/journald.conf.d/nexus-lab.conf"    # keep the journal across reboots, as a server does
}

configure_network() {
  printf '[Match]\nName=en* eth*\n\n[Network]\nAddress=%s\nGateway=%s\nIPv6AcceptRA=no\n' "$1" "$2" \
    >"$root/etc/systemd/network/10-nexus-lab.network"
  systemctl --root="$root" enable systemd-networkd.service
  # mmdebstrap copied these two files from the build machine.
  echo vm >"$root/etc/hostname"
  : >"$root/etc/resolv.conf"
  printf '127.0.0.1 localhost\n127.0.1.1 vm\n' >"$root/etc/hosts"
}

# The image is cached and shared, so it contains no keys. They arrive as a tar archive on the second disk.
install_keys_at_boot() {
  cat >"$root/etc/systemd/system/nexus-lab-hostkey.service" <<'END'
[Unit]
Description=Install the SSH keys of the lab's virtual machine
ConditionPathExists=!/etc/ssh/ssh_host_ed25519_key
Before=ssh.service

[Service]
Type=oneshot
ExecStart=/bin/tar -xmf /dev/vdb -C /

[Install]
WantedBy=ssh.service
END
}

# The machine cannot reach a mirror. A local repository lets a deploy install AppArmor's parser, which is left out on
# purpose: minimal server images enable AppArmor in the kernel and do not ship it.
add_local_repository() {
  repository=$root/srv/packages
  mkdir -p "$repository/partial"
  APT_CONFIG=$MMDEBSTRAP_APT_CONFIG apt-get install --yes --download-only -o "Dir::Cache::archives=$repository" apparmor
  rm -rf "$repository/partial" "$repository/lock"
  for package in "$repository"/*.deb; do
    dpkg-deb --field "$package"
    printf 'Filename: ./%s\nSize: %s\nSHA256: %s\n\n' \
      "${package##*/}" "$(stat -c %s "$package")" "$(sha256sum <"$package" | cut -d ' ' -f 1)"
  done >"$repository/Packages"
  rm -f "$root"/etc/apt/sources.list.d/*
  echo 'deb [trusted=yes] file:/srv/packages ./' >"$root/etc/apt/sources.list"
}

main() {
  root=$1
  add_local_repository
  enable_hardware
  configure_network "$2" "$3"
  install_keys_at_boot
}

main "$@"
