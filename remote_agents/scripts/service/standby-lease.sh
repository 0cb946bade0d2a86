#!/bin/sh
# Enforce the lease of an application's standby volumes. This needs no agent, and no response from Docker.
#
# usage: standby-lease.sh check APP     fail unless a service may start now
#        standby-lease.sh enforce APP   if the lease has ended, kill every process that has one of the volumes mounted
#        standby-lease.sh arm APP       start a timer that enforces the lease when it ends
#        standby-lease.sh expire APP    the timer's command
#
# The deadline is in seconds since boot. Only the active host has one; see nexus_agents/standby/promises.py.
set -eu
LC_ALL=C
PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin
export LC_ALL PATH
START_TIME=3 # seconds of the lease that a start needs

# Print the seconds that are left, or fail if there is no deadline.
remaining() {
  { read -r deadline <"/run/nexus-standby/$app.deadline"; } 2>/dev/null || return 1
  read -r uptime _ </proc/uptime
  echo $((deadline - ${uptime%.*}))
}

has_ended() { left=$(remaining) && [ "$left" -le 0 ]; }

# Print the processes that mount a volume in their own namespace. Mounts that PID 1 has too are no sign of a service, and
# neither is Docker's own mount of a volume. After a demotion, a service's mount is that of an old copy.
writers() {
  device=$(awk -v mount="/var/lib/nexus-volumes/.standby/$app/mnt" '$5 == mount { print $3; exit }' /proc/1/mountinfo)
  [ -n "$device" ] || return 0
  { grep -sHF -e " $device /live/" -e " $device /old/" /proc/1/mountinfo /proc/[0-9]*/mountinfo || :; } | awk '
    { pid = $1; sub(/\/mountinfo:.*/, "", pid); sub(/.*\//, "", pid) }
    pid == 1 { seen[$4 " " $5] = 1 }
    $5 !~ /\/volumes\/nexus-[^\/]+\/_data$/ && !(($4 " " $5) in seen) && !printed[pid]++ { print pid }'
}

enforce() {
  for _ in 1 2 3; do # a writer may have forked in the meantime
    has_ended && pids=$(writers) && [ -n "$pids" ] || return 0
    echo "the lease of $app has ended: killing the processes that use its standby volumes"
    # shellcheck disable=SC2086  # numbers
    kill -KILL $pids 2>/dev/null || :
  done
}

main() {
  app=$2
  case $1 in
    check)
      left=$(remaining) && [ "$left" -gt "$START_TIME" ] && return 0
      echo "this host has no lease for the standby volumes of $app"
      return 1
      ;;
    enforce) enforce ;;
    arm)
      left=$(remaining) && [ "$left" -lt 3600 ] || return 0
      [ "$left" -gt 0 ] || left=0
      systemd-run --quiet --no-block --collect --on-active="$((left * 1000 + 1))ms" --timer-property=AccuracySec=100ms \
        --description="End of the lease of the standby volumes of $app" /bin/sh "$0" expire "$app"
      ;;
    expire)
      for _ in $(seq 120); do # a service that was starting at the deadline appears later
        has_ended || return 0
        enforce
        sleep 0.5
      done
      ;;
    *) exit 64 ;;
  esac
}

main "$@"
