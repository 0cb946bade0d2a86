# The verbs that change the host: arm, inject, revert and run. Fault-specific code is in the families.

# Set `family` and `unit`. Refuse a FAULT that no family handles, or a first argument that its family does not accept.
resolve() {
  unit=
  for family in $families; do
    if "${family}_handles" "$@"; then return; fi
  done
  refuse "unknown fault $fault"
}

# Load the fault's record. Return 1 if it is missing or incomplete.
read_record() {
  fault='' fault_args='' ttl=0 since=0 boot='' complete=''
  [ -f "$fault_dir/record" ] || return 1
  while read -r key value; do
    case "$key" in
      fault) fault=$value ;;
      arguments) fault_args=$value ;;
      ttl) ttl=$value ;;
      since) since=$value ;;
      boot) boot=$value ;;
      end) complete=yes ;;
    esac
  done <"$fault_dir/record"
  [ -n "$complete" ] || return 1
  # shellcheck disable=SC2086  # the arguments contain no spaces: see validate_args
  (resolve $fault_args) >/dev/null && resolve $fault_args
}

wait_until_absent() {
  tries=$(($1 * 5))
  while "${family}_present"; do
    tries=$((tries - 1))
    [ "$tries" -gt 0 ] || return 1
    sleep 0.2
  done
}

wait_until_applied() {
  tries=$(($1 * 5))
  until "${family}_applied"; do
    tries=$((tries - 1))
    [ "$tries" -gt 0 ] || return 1
    sleep 0.2
  done
}

# `lock_fault SECONDS`: allow one verb at a time per fault. Return 1 if the lock is still held after SECONDS.
lock_fault() {
  command exec 9<"$fault_dir" || return 1    # without `command`, a just-deleted directory would exit the shell
  flock -w "$1" 9
}

cleanup() {
  code=$?
  trap - EXIT
  if [ -n "$arming" ]; then
    trap '' HUP INT TERM PIPE
    ctl stop "nexus-fault-$id.timer" 2>/dev/null || :
    remove_fault_dir
    case "$code" in 0 | 3) ;; *) say "refused a command exited with code $code; nothing was changed" ;; esac
  fi
  exit "$code"
}

remove_fault_dir() {
  rm -rf "$fault_dir"
  rmdir "$faults_dir" 2>/dev/null || :
}

validate_args() {
  for arg in "$@"; do
    case "$arg" in '' | *[!A-Za-z0-9._:/-]*) refuse "arguments may contain only A-Z a-z 0-9 . _ : / -" ;; esac
  done
}

arm() {
  [ $# -ge 2 ] || refuse "arm requires ID FAULT SECONDS"
  validate_args "$@"
  fault=$1
  ttl=$2
  shift 2
  require_range seconds "$ttl" 1 3600
  resolve "$@"
  for tool in flock systemd-run systemctl timeout; do has "$tool" || refuse "$tool is not installed"; done
  [ "$(tail -n 1 "$0" 2>/dev/null)" = 'main "$@"' ] || refuse "arm must be run from a file that contains the complete script"
  mkdir -p "$faults_dir"
  chmod 0700 "$root/var/lib/nexus" "$faults_dir"
  mkdir "$fault_dir" 2>/dev/null || refuse "the fault $id already exists on this host, or $faults_dir is full"
  arming=yes
  trap cleanup EXIT
  trap 'exit 129' HUP INT TERM PIPE
  boot=$(this_boot)
  "${family}_check" "$@"
  cp "$0" "$fault_dir/fault.sh"
  write_record "$*"
  # The fault may survive a power failure, so its undo data must be on disk first.
  sync "$fault_dir"/* "$fault_dir" "$faults_dir" 2>/dev/null || sync
  arm_undo
  arming=
  say armed
}

write_record() {
  up=$(uptime_cs)
  printf 'fault %s\narguments %s\nttl %s\nsince %s\nboot %s\nend\n' "$fault" "$1" "$ttl" "$((up / 100))" "$boot" >"$fault_dir/record"
}

# A failed undo is retried every 5 s, except on the shell's exit codes 2 and 127, which mean that the script was deleted.
arm_undo() {
  reason=$(launch --unit="nexus-fault-$id" --on-active="$ttl" --timer-property=AccuracySec=100ms \
    --property=Restart=on-failure --property=RestartSec=5 --property='RestartPreventExitStatus=2 127' \
    /bin/sh "$fault_dir/fault.sh" "$root" revert "$id" --timer) ||
    refuse "failed to arm the undo: $(say "$reason" | head -n 1)"
  ctl is-active --quiet "nexus-fault-$id.timer" || refuse "the undo is not armed: its timer is not active"
}

inject() {
  trap '' HUP INT TERM PIPE                  # from here on, continue even if the operator disconnects
  [ -d "$fault_dir" ] || refuse "the fault $id is not armed on this host"
  lock_fault 20 || refuse "another command is running on the fault $id"
  read_record || refuse "the fault $id is not armed on this host"
  [ ! -e "$fault_dir/injected" ] || refuse "the fault $id has already been injected"
  ctl is-active --quiet "nexus-fault-$id.timer" || refuse "the undo of the fault $id is not armed"
  mark_instances
  uptime_cs >"$fault_dir/injected"
  reason=
  # shellcheck disable=SC2086  # the arguments contain no spaces: see validate_args
  if "${family}_inject" $fault_args >"$fault_dir/output" && wait_until_applied 5; then
    say injected
    return
  fi
  reason=$(head -n 1 "$fault_dir/output")
  "${family}_undo" >/dev/null 2>&1 || :
  unmark_survivors
  fail "$fault did not take effect and was undone${reason:+: $reason}"
}

# Succeed if the fault's timer will no longer undo it: the timer was lost in a reboot, or is more than a minute late.
is_overdue() { ! same_boot || [ $(($(uptime_cs) / 100 - since - ttl)) -gt 60 ]; }

revert() {
  trap '' HUP INT TERM PIPE
  if [ "${1:-}" = --boot ]; then
    # Check before locking: the lock holder may be waiting for a unit that is waiting for this script.
    if ! read_record || ! is_overdue; then
      say armed
      return
    fi
    no_block=--no-block                      # units started here may wait for the unit that runs this script
    if has "${family}_needs_consul"; then    # Consul waits for that unit too, so defer the undo to a new timer
      ttl=5 boot=$(this_boot)
      write_record "$fault_args"
      arm_undo
      say armed
      return
    fi
  fi
  exclusive=yes
  if [ -d "$fault_dir" ]; then
    lock_fault 20 || [ ! -d "$fault_dir" ] || exclusive=   # a hung command must not block the undo
  fi
  if read_record; then
    reason=$("${family}_undo" 2>&1) || :
    wait_until_absent 5 || fail "$fault is still active: ${reason:-the undo reported no error}"
    unmark_survivors
  else
    sweep
  fi
  # The other command may still inject the fault. Keep the directory so that the timer's undo can retry.
  [ -n "$exclusive" ] || fail "the fault $id was undone, but another command is still running on it"
  ctl stop "nexus-fault-$id.timer" 2>/dev/null || :
  remove_fault_dir
  exec 9<&-                                  # the timer's run may be waiting for the lock; it has nothing left to do
  if [ "${1:-}" != --timer ]; then ctl stop "nexus-fault-$id.service" 2>/dev/null || :; fi
  ctl reset-failed "nexus-fault-$id.service" "nexus-fault-$id-load.service" 2>/dev/null || :
  say reverted
}

# Remove everything tagged with the fault ID. Used when the fault has no record.
sweep() {
  for item in $families; do
    if has "${item}_sweep"; then "${item}_sweep"; fi
  done
}

# Do nothing if the fault has already been undone.
run() {
  ! read_record || "${family}_run" "$@"
}
