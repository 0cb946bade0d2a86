#!/bin/sh
# Manage one injected fault on this host: arm its undo timer first, then inject, observe and revert it.
#
# usage: fault.sh ROOT arm ID FAULT SECONDS [ARG...]    prints `armed`; run it from a file, which is copied for the undo
#        fault.sh ROOT inject ID                        prints `injected`
#        fault.sh ROOT observe ID                       prints `present` or `absent`, checked independently of the injection
#        fault.sh ROOT revert ID                        prints `reverted`; safe to repeat
#        fault.sh ROOT revert ID --boot                 the same after a reboot; otherwise prints `armed` and undoes nothing
#        fault.sh ROOT list                             prints `left ID FAULT STAGE SECONDS` for each fault
#        fault.sh ROOT run ID ARG...                    internal: run by a fault's own unit
# STAGE is armed, injected, lost (no timer will undo it), partial (arming was interrupted) or orphan (it has no directory).
# ROOT is "" on a real host. ID is 1 to 32 characters of a-z and 0-9. SECONDS is the time until the automatic undo (for list,
# the time remaining). The `faults:` line at the top of each family lists its FAULTs and ARGs. A PEER is an IPv4 address
# or a host's /24 subnet. An INSTANCE is a name such as web or web.2.
#
# On error, prints `refused REASON` (nothing was changed) or `failed REASON` (the directory is kept for the next revert), and
# exits with code 3.
# ROOT/var/lib/nexus/faults/ID holds the file `record` (fault, arguments, times, boot), this script, and the original state.
# shellcheck disable=SC2329  # the functions of a family are called by computed names
set -eu
umask 077
LC_ALL=C
PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin
export LC_ALL PATH

# Each family of faults has one file. A family NAME appends its name to `families` and defines these functions:
#   NAME_handles ARG...   succeed if $fault belongs to this family, and set `unit` if the fault targets a unit
#   NAME_check ARG...     while arming: refuse invalid arguments and unsupported hosts; may save state in $fault_dir
#   NAME_inject ARG...    inject the fault; on failure, the first line of output is the reason
#   NAME_applied          succeed if the injection took effect
#   NAME_present          succeed if the fault is present, checked independently of the injection
#   NAME_undo             undo the fault; safe to repeat
# These functions are optional:
#   NAME_run ARG...       run by the fault's own unit, through `fault.sh ROOT run ID ARG...`
#   NAME_has_leftovers    if $id has no directory: succeed if any part of that fault remains on this host
#   NAME_sweep            if $id has no directory: remove everything tagged with that ID
#   NAME_needs_consul     defined if the undo needs Consul; after a reboot, a timer then runs the undo
#   NAME_orphans          print the IDs of the family's faults on this host, with or without a directory
families=

# Ignore write errors (EPIPE): a lost connection must not abort an undo.
say() { printf '%s\n' "$*" 2>/dev/null || :; }

refuse() {
  say "refused $*"
  exit 3
}

fail() {
  say "failed $*"
  exit 3
}

# A hung program must neither block the undo nor hold the fault's lock (9<&-).
ctl() { timeout 60 systemctl "$@" </dev/null 9<&-; }
engine() { timeout 20 docker "$@" </dev/null 2>&1 9<&-; }
launch() { timeout 30 systemd-run --quiet "$@" </dev/null 2>&1 9<&-; }

has() { command -v "$1" >/dev/null 2>&1; }

is_integer() { case "$1" in '' | *[!0-9]* | 0?* | ??????????*) return 1 ;; esac; }

# `require_range NAME VALUE LOW HIGH`
require_range() {
  if ! is_integer "$2" || [ "$2" -lt "$3" ] || [ "$2" -gt "$4" ]; then
    refuse "$1 must be an integer from $3 to $4, not ${2:-empty}"
  fi
}

is_in() { case "$2" in *" $1 "*) ;; *) return 1 ;; esac; }

# Include the start time of PID 1. A container shares the kernel of its machine, so the boot ID alone does not change when
# the container restarts.
this_boot() {
  read -r kernel </proc/sys/kernel/random/boot_id
  is_alive 1 || start_time=-
  printf '%s:%s' "$kernel" "$start_time"
}

same_boot() { [ "$boot" = "$(this_boot)" ]; }

is_container() {
  has systemd-detect-virt || refuse "systemd-detect-virt is required to check whether this host is a container"
  systemd-detect-virt --quiet --container
}

uptime_cs() {
  read -r up _ </proc/uptime
  printf '%s' "${up%.*}${up#*.}"
}
