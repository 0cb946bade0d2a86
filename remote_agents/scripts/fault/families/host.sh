# Family host: reboot the machine immediately, without a clean shutdown.
# faults: stop-host power-off|reboot
families="$families host"

host_handles() { case "$fault" in stop-host) ;; *) return 1 ;; esac; }

host_check() {
  [ "${1:-}" = reboot ] || refuse "no recovery method is set for this host; if it boots automatically, use --mode reboot"
  ! is_container || refuse "this host is a container: its container runtime must stop and start it"
  [ -w "$root/proc/sysrq-trigger" ] || refuse "/proc/sysrq-trigger is not writable on this host"
  for name in ssh.service sshd.service ssh.socket sshd.socket; do
    if ctl is-enabled --quiet "$name" 2>/dev/null; then return 0; fi
  done
  refuse "sshd is not enabled: the host would be unreachable after the reboot"
}

# Delay by one second so that the response still reaches the operator.
host_inject() {
  launch --unit="nexus-fault-$id-load" --on-active=1 --timer-property=AccuracySec=100ms \
    /bin/sh "$fault_dir/fault.sh" "$root" run "$id"
}

host_applied() { :; }
host_present() { ctl is-active --quiet "nexus-fault-$id-load.timer"; }
host_undo() { ctl stop "nexus-fault-$id-load.timer" 2>/dev/null || ! host_present; }

# Sync first: this drill does not test the loss of unwritten data.
host_run() {
  same_boot && [ -e "$fault_dir/injected" ] || return 0
  sync
  printf 'b\n' >"$root/proc/sysrq-trigger"
}

host_sweep() { ctl stop "nexus-fault-$id-load.timer" 2>/dev/null || :; }
