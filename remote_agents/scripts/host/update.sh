#!/bin/sh
# List and install the available package upgrades on a Debian or Ubuntu host.
#
# usage: update.sh ROOT inspect     report from the cached package lists; change nothing
#        update.sh ROOT refresh     update the package lists, then report
#        update.sh ROOT start       start the upgrade in a unit that outlives the connection; the script must be at $RUN
#        update.sh ROOT upgrade     internal: run by that unit
# ROOT is "" on a real host. `inspect` and `refresh` print these lines, which fabfile/operations/hosts/maintenance/model.py parses:
#   other NAME          the system has no apt; nothing else is printed
#   warning TEXT        some package lists could not be fetched
#   lists SECONDS       the Unix time at which the lists were fetched, or 0 for never
#   Inst …              apt's output for each package
#   stale UNIT          the unit runs a binary or library that has been replaced on disk
set -eu
LC_ALL=C
PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin
export LC_ALL PATH
RUN=/run/nexus-update.sh
UNIT=nexus-update.service

say() { printf '%s\n' "$*"; }

@fetch_lists.sh@

refresh() {
  fetch_lists
  # One unreachable source must not prevent upgrades from the others.
  printf '%s\n' "$output" | sed -n 's/^[EW]: /warning /p' | head -n 1
  case "$output" in *[EW]:\ *) ;; *) fetched=$(date +%s) ;; esac   # even if no source had changed
}

# Print the Unix time of the last list download, or 0. Ignore the `partial` directory, which a failed fetch also touches.
last_fetch() {
  set -- "$root"/var/lib/apt/lists/*_Packages*
  [ -f "$1" ] || { say 0; return; }
  find "$root/var/lib/apt/lists" -maxdepth 1 \( -name '*_Packages*' -o -name '*Release' \) -printf '%Cs\n' | sort -n | tail -n 1
}

inspect() {
  say "lists ${fetched:-$(last_fetch)}"
  simulation=$(apt-get --simulate --with-new-pkgs upgrade)
  say "$simulation" | sed -n '/^Inst /p'
  stale_units
}

@stale_units.sh@

start() {
  systemctl stop "$UNIT" 2>/dev/null || :           # a finished or failed unit still occupies the name
  systemctl reset-failed "$UNIT" 2>/dev/null || :
  systemd-run --quiet --unit="$UNIT" --description='Nexus Ops package upgrade' \
    --property=RemainAfterExit=yes --property=KillMode=process /bin/sh "$root$RUN" "$root" upgrade
}

# Keep locally modified configuration files, remove no packages, and prevent needrestart from restarting units.
upgrade() {
  rm -f "$root$RUN"
  export DEBIAN_FRONTEND=noninteractive UCF_FORCE_CONFFOLD=1 APT_LISTCHANGES_FRONTEND=none NEEDRESTART_SUSPEND=1
  for entry in "$root"/var/lib/dpkg/updates/[0-9]*; do
    if [ -e "$entry" ]; then
      configure
      break
    fi
  done
  apt-get -y --with-new-pkgs -o DPkg::Lock::Timeout=900 -o Dpkg::Options::=--force-confold upgrade
}

# Finish an interrupted upgrade, or wait for one that is still running.
configure() {
  tries=180
  until output=$(dpkg --force-confold --configure -a 2>&1); do
    say "$output"
    tries=$((tries - 1))
    case $tries:$output in
      0:*) return 1 ;;
      *"locked by another process"*) sleep 5 ;;
      *) return 1 ;;
    esac
  done
  say "$output"
}

main() {
  root=$1
  fetched=
  if ! command -v apt-get >/dev/null 2>&1; then
    say "other $(sed -n 's/^PRETTY_NAME=//p' "$root/etc/os-release" 2>/dev/null | tr -d '"')"
    return
  fi
  case $2 in
    inspect) inspect ;;
    refresh) refresh; inspect ;;
    start) start ;;
    upgrade) upgrade ;;
  esac
}

main "$@"
