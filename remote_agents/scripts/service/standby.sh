#!/bin/sh
# Report what a deploy must know about one application's standby volumes on this host. It needs no agent, and changes nothing.
#
# usage: standby.sh ROOT APP NAME...
#
# It reports on the named volumes and on those in the image, with these lines:
#   space TOTAL FREE        the bytes of the volumes' disk
#   lacks WHAT              btrfs, loop, btrfs-progs, agents, or filesystem if a new image would be unsafe on this disk
#   image                   the application has an image here
#   state JSON              that image is mounted, and has this `ImageState`
#   used BYTES              the size of the data in it
#   copied SNAPSHOT NAME    a snapshot in it has this volume
#   running                 its agent is active
#   volume NAME KIND BYTES  KIND is image, plain or other (a mount point or another symlink); only plain ones are measured
set -eu
LC_ALL=C
PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin
export LC_ALL PATH

requirements() {
  grep -qw btrfs "$root/proc/filesystems" || modprobe --dry-run --quiet btrfs 2>/dev/null || echo lacks btrfs
  (: <"$root/dev/loop-control") 2>/dev/null || echo lacks loop
  command -v mkfs.btrfs >/dev/null || echo lacks btrfs-progs
  [ -f "$root/etc/systemd/system/nexus-standby@.service" ] || echo lacks agents
  # An image needs blocks that stay reserved and survive a reboot. A container's overlay passes both on to its disk.
  case $(df --output=fstype "$disk" | tail -n 1) in
    ext4 | xfs | btrfs | overlay) ;;
    *) [ -f "$volumes/.standby/$app/image" ] || echo lacks filesystem ;;
  esac
}

volume() {
  path=$volumes/$1
  for snapshot in "$volumes/.standby/$app/mnt/snapshots"/*; do
    if [ -d "$snapshot/$1" ] && [ ! -L "$snapshot/$1" ]; then echo "copied ${snapshot##*/} $1"; fi
  done
  case $(readlink "$path") in
    ".standby/$app/mnt/live/$1") [ ! -d "$path" ] || echo "volume $1 image 0" ;;
    ?*) echo "volume $1 other 0" ;;
    *)
      if [ -e "$volumes/.disk-$1" ] || grep -qF -e " $path " -e " $path/" /proc/self/mountinfo; then
        echo "volume $1 other 0"
      elif [ -d "$path" ]; then
        echo "volume $1 plain $(du -s --block-size=1 "$path" 2>/dev/null | cut -f 1)"
      fi
      ;;
  esac
}

main() {
  root=$1 app=$2
  shift 2
  volumes=$root/var/lib/nexus-volumes
  if [ -d "$volumes" ]; then disk=$volumes; else disk=$root/var/lib; fi
  df --output=size,avail --block-size=1 "$disk" | awk 'END { print "space", $1, $2 }'
  requirements
  if [ -f "$volumes/.standby/$app/image" ]; then echo image; fi
  if state=$(head -c 100000 "$volumes/.standby/$app/mnt/state.json" 2>/dev/null); then
    printf 'state %s\n' "$state"
    df --output=used --block-size=1 "$volumes/.standby/$app/mnt" | awk 'END { print "used", $1 }'
  fi
  if systemctl is-active --quiet "nexus-standby@$app.service" 2>/dev/null; then echo running; fi
  for name; do volume "$name"; done
  for entry in "$volumes/.standby/$app/mnt/live"/*; do
    if [ -d "$entry" ] && [ -L "$volumes/${entry##*/}" ]; then volume "${entry##*/}"; fi
  done
}

main "$@"
