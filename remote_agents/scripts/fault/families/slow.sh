# Family slow: throttle the disk I/O of a unit's processes with cgroup limits.
# faults: slow-disk INSTANCE KB
families="$families slow"

slow_handles() { case "$fault" in slow-disk) service_unit "${1:-}" ;; *) return 1 ;; esac; }

slow_check() {
  require_range kb "${2:-}" 1 1000000
  unit_check
  ! runs_in_container || refuse "$1 runs in a container, so its processes are in Docker's cgroups"
  [ -n "$(slow_directory)" ] || refuse "this host's disk has no block device number to throttle (btrfs or overlay)"
}

# Print a directory on the disk that holds service data. File systems without their own block device have major number 0.
slow_directory() {
  for location in /var/lib/nexus-volumes /var/lib/docker /var/lib; do
    device=$(stat -c %d "$root$location" 2>/dev/null) || continue
    if [ $((device >> 8 & 4095)) -ne 0 ]; then
      printf '%s' "$location"
      return
    fi
  done
}

slow_inject() {
  location=$(slow_directory)
  ctl set-property --runtime "$unit" "IOReadBandwidthMax=$location ${2}K" "IOWriteBandwidthMax=$location ${2}K"
}

slow_applied() { slow_present; }

# Read the limit from the kernel, with cgroup v1 or v2.
slow_present() {
  group=$(property "$unit" ControlGroup)
  [ -n "$group" ] || return 1
  for file in "blkio$group/blkio.throttle.read_bps_device" "$group/io.max"; do
    if grep -qs "[ =]${fault_args##* }000\b" "$root/sys/fs/cgroup/$file"; then return 0; fi
  done
  return 1
}

# Also delete the drop-ins in which systemd stores the limits, or they would remain until the next reboot.
slow_undo() {
  [ -e "$fault_dir/injected" ] || return 0
  ctl set-property --runtime "$unit" IOReadBandwidthMax= IOWriteBandwidthMax= 2>/dev/null || :
  for direction in Read Write; do rm -f "$root/run/systemd/system.control/$unit.d/50-IO${direction}BandwidthMax.conf"; done
  rmdir "$root/run/systemd/system.control/$unit.d" 2>/dev/null || :
  ctl daemon-reload
}
