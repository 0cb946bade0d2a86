#!/bin/sh
# Install the packages of the cluster network from the host's package sources.
#
# usage: install-packages.sh ROOT check PACKAGE...     succeed if they can be downloaded; change nothing
#        install-packages.sh ROOT install PACKAGE...   install them, and record the new ones for clean.sh
# ROOT is "" on a real host. On failure, the last line of stderr is the reason.
set -eu
LC_ALL=C
PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin
export LC_ALL PATH
export DEBIAN_FRONTEND=noninteractive
export NEEDRESTART_SUSPEND=1   # on Ubuntu, apt would restart services, on all hosts at once

@fetch_lists.sh@

# If the host's package lists are missing or out of date, fetch new ones into a temporary directory.
check() {
  directory=$(mktemp -d)
  trap 'rm -rf "$directory"' EXIT
  cd "$directory"
  set -- -qq -o Acquire::Retries=0 -o Acquire::http::Timeout=15 -o APT::Sandbox::User=root -o "Dir::Cache=$directory" "$@"
  if apt-get download "$@" 2>/dev/null; then return; fi
  mkdir -p lists/partial
  apt-get update -qq -o Acquire::Retries=0 -o Acquire::http::Timeout=15 -o APT::Sandbox::User=root \
    -o "Dir::Cache=$directory" -o "Dir::State::Lists=$directory/lists" || :
  apt-get download -o "Dir::State::Lists=$directory/lists" "$@"
}

# The record is written first, so that an interrupted installation is also undone.
install_recorded() {
  fetch_lists
  [ -z "$output" ] || printf '%s\n' "$output" >&2   # only warn: the failing source may not be the one that is needed
  mkdir -p "$state"
  chmod 0700 "$state"
  apt-get --simulate install --no-install-recommends "$@" | sed -n 's/^Inst \([^ ]*\) (.*/\1/p' >>"$state/packages"
  apt-get install -y -q --no-install-recommends --reinstall -o DPkg::Lock::Timeout=300 "$@"
}

main() {
  exec </dev/null   # the script itself arrives on stdin
  state=$1/var/lib/nexus
  verb=$2
  shift 2
  if ! command -v apt-get >/dev/null 2>&1; then
    echo "this host is not Debian or Ubuntu" >&2
    exit 1
  fi
  case "$verb" in
    check) check "$@" ;;
    install) install_recorded "$@" ;;
    *) exit 64 ;;
  esac
}

main "$@"
