#!/bin/sh
# Send the stop signal to an instance's processes, wait for all of them, and kill those that exceed the timeout.
#
# usage: stop-instance.sh command SECONDS          in the command's own unit, as its user; systemd sets MAINPID
#        stop-instance.sh container SECONDS NAME   as root
#        stop-instance.sh run SECONDS NAME CLIENT...   as root; run the Docker client, and stop its container on SIGTERM
#
# systemd and Docker kill what remains when the main process exits, and `sh -c` exits at once without forwarding the signal.
# A program that manages its children must stop them in its own order, so these get the signal only if they outlive it:
#   - all children of a program that handles SIGTERM, unless it is a shell;
#   - the workers that it has forked, as in PostgreSQL, nginx, gunicorn and Celery;
#   - all children of an image's own init system;
#   - all children if the signal is not SIGTERM, because it can mean something else to another program.
set -eu
LC_ALL=C
PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin
export LC_ALL PATH

signal=TERM
init=      # a container's first process
cutoff=    # in clock ticks since boot; a process that started later may have reused the PID of one of the instance
targets=   # the processes to signal now, parents first
pending=   # the processes to wait for: PID, or PID:PARENT for one that is left to its parent

# Set `parent`, `flags` and `started` for the process $1. Fails if it has exited. The process chooses its name, which can
# contain line breaks, so only the text after the last parenthesis is used.
read_process() {
  fields=
  while read -r line; do fields=${line##*) }; done 2>/dev/null <"/proc/$1/stat" || return 1
  # shellcheck disable=SC2086  # a state letter and numbers
  set -- $fields
  [ "${1:-Z}" != Z ] && parent=$2 && flags=$7 && started=${20} && [ "$started" -le "${cutoff:-$started}" ]
}

set_cutoff() { cutoff=$(read_process self && echo "$started"); }   # the start of the subshell

children_of() { cat "/proc/$1"/task/*/children 2>/dev/null || :; }

traps_sigterm() { grep -qs '^SigCgt:.*[4-7c-f]...$' "/proc/$1/status"; }

kind_of() {
  program=$(readlink "/proc/$1/exe" 2>/dev/null) || :
  case "${program##*/}" in
    sh | dash | ash | bash | zsh | ksh | mksh | busybox) echo shell ;;
    docker-init | tini | tini-static) echo forwarder ;;
    dumb-init) echo manager ;;
    *) if [ "$1" = "$init" ] || [ "$signal" != TERM ] || traps_sigterm "$1"; then echo manager; else echo program; fi ;;
  esac
}

# Add the process $1 and its descendants to `targets` and `pending`. $2 is the kind of its parent.
collect() {
  read_process "$1" || return 0
  if [ "$2" = manager ] || { [ "$2" = program ] && [ $((flags & 64)) != 0 ]; }; then   # PF_FORKNOEXEC
    pending="$pending $1:$parent"
    set -- "$1" manager
  else
    set -- "$1" "$(kind_of "$1")"
    if [ "$2" != forwarder ]; then   # its child would get the signal twice
      targets="$targets $1"
      pending="$pending $1"
    fi
  fi
  for child in $(children_of "$1"); do collect "$child" "$2"; done
}

send() {
  for target in "$@"; do
    if read_process "$target" && kill "-$signal" "$target"; then kill -CONT "$target" || :; fi
  done 2>/dev/null
}

# Set `clock` to the uptime in hundredths of a second.
read_clock() {
  read -r clock _ </proc/uptime
  clock=${clock%.*}${clock#*.}
}

# Signal the targets, and wait for up to $1 seconds. A process that starts later is part of the shutdown and gets no signal.
stop_collected() {
  read_clock
  deadline=$((clock + $1 * 100))
  # shellcheck disable=SC2086  # a list of numbers
  send $targets
  while [ -n "$pending" ] && [ "$clock" -lt "$deadline" ]; do
    sleep 0.05
    remaining=
    for entry in $pending; do
      pid=${entry%:*}
      read_process "$pid" || continue
      if [ "$entry" != "$pid" ] && [ "$entry" != "$pid:$parent" ]; then
        send "$pid"
        entry=$pid
      fi
      remaining="$remaining $entry"
    done
    pending=$remaining
    read_clock
  done
  [ -z "$pending" ] || echo "still running $1 s after the stop signal; sending SIGKILL" >&2
  signal=KILL
  for entry in $pending; do send "${entry%:*}"; done
}

stop_command() {
  # The main process has already exited, or belongs to the previous version's user. systemd then does the rest.
  kill -0 "${MAINPID:-none}" 2>/dev/null || return 0
  set_cutoff
  collect "$MAINPID" shell
  # systemd has adopted the unit's daemons. The commands of `service.exec` have another parent and do not delay the stop.
  group=$(sed -n 's|^0::\(.*/nexus-svc-\)|\1|p; s|^[0-9]*:name=systemd:\(.*/nexus-svc-\)|/systemd\1|p' /proc/self/cgroup)
  members=$(for path in $group; do cat "/sys/fs/cgroup$path/cgroup.procs" 2>/dev/null || :; done)
  for member in $members; do
    case "$member" in "$MAINPID" | "$$") continue ;; esac
    if read_process "$member" && [ "$parent" = 1 ]; then collect "$member" shell; fi
  done
  stop_collected "$1"
}

stop_container() {
  state=$(docker container inspect --format '{{.State.Pid}} {{.Config.StopSignal}}' "$2" 2>/dev/null) || return 0
  init=${state%% *}
  [ "$init" != 0 ] || return 0
  # The image chooses the signal.
  signal=$(printf %s "${state#* }" | tr '[:lower:]' '[:upper:]' | tr -cd 'A-Z0-9+-')
  case "$signal" in '' | 15) signal=TERM ;; *) signal=${signal#SIG} ;; esac
  set_cutoff
  kind=$(kind_of "$init")
  if [ "$kind" = forwarder ] || { [ "$kind" = shell ] && ! traps_sigterm "$init"; }; then
    # The container ends with its first process, so that is suspended until the others have finished.
    kill -STOP "$init"
    for child in $(children_of "$init"); do collect "$child" shell; done
    stop_collected "$1"
    if [ "$kind" = shell ]; then signal=KILL; else signal=CONT; fi
    send "$init"
  else
    collect "$init" shell
    stop_collected "$1"
  fi
  docker stop -t 1 "$2" >/dev/null 2>&1 || :   # waits until Docker has recorded the exit
}

# systemd skips ExecStop= while a oneshot unit is running, and the client would forward SIGTERM only to the main process.
run_container() {
  seconds=$1 name=$2 stopping='' status=0
  shift 2
  trap 'stopping=yes' TERM
  "$@" &
  client=$!
  [ -n "$stopping" ] || wait "$client" || status=$?
  if [ -n "$stopping" ]; then
    trap '' TERM
    stop_container "$seconds" "$name" || :
    [ "${init:-0}" != 0 ] || kill "$client" 2>/dev/null || :   # the container has not started yet
    status=0
    wait "$client" || status=$?
  fi
  exit "$status"
}

main() {
  case "$1" in
    command) stop_command "$2" ;;
    container) stop_container "$2" "$3" ;;
    run) shift && run_container "$@" ;;
    *) exit 64 ;;
  esac
}

main "$@"
