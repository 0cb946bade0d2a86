#!/bin/sh
# PID 1 of a node: make the container's cgroup tree writable, then exec systemd.
# Docker mounts the tree read-only. On cgroup v2 that stops systemd from starting; on v1 it stops Docker inside the
# node. The cgroup namespace is private, so the machine is not affected.
# /proc/sys/net is also private to the node and is made writable. The rest of /proc/sys stays read-only.
set -eu

main() {
  while read -r _ target kind _; do
    case "$target:$kind" in
      /sys/fs/cgroup:* | /sys/fs/cgroup/*) mount -o remount,rw,bind "$target" ;;
    esac
  done </proc/self/mounts
  if mount --bind /proc/sys/net /proc/sys/net; then mount -o remount,rw,bind /proc/sys/net; fi
  if [ ! -e /dev/net/tun ]; then   # for wireguard-go, on a machine whose kernel has no WireGuard
    mkdir -p /dev/net
    mknod /dev/net/tun c 10 200 || :
  fi
  # For standby volumes. The machine numbers its loop devices, and mount fails unless it finds all that are in use.
  mknod /dev/loop-control c 10 237 || :
  for number in $(seq 0 127); do mknod -m 0600 "/dev/loop$number" b 7 "$number" || break; done
  mount --make-shared /   # as systemd does outside a container, so that sandboxed units see later mounts
  exec /lib/systemd/systemd "$@"
}

main "$@"
