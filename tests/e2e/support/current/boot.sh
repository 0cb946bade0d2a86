#!/bin/sh
# PID 1 of a current host: replace Docker's resolv.conf with the link to systemd-resolved's stub, then boot.
set -eu

main() {
  umount /etc/resolv.conf
  ln -sf ../run/systemd/resolve/stub-resolv.conf /etc/resolv.conf
  mkdir -p /run/systemd/resolved.conf.d
  printf '[Resolve]\nDNS=127.0.0.11\n' >/run/systemd/resolved.conf.d/nexus-lab.conf   # the lab network's resolver
  exec /usr/local/sbin/nexus-lab-init "$@"
}

main "$@"
