#!/bin/sh
# Print the leadership terms of this manager's orchestrator, and the host's clocks. Read-only.
#
# usage: leadership-terms.sh ROOT
#        ROOT is "" on a real host
# Prints `now UNIX_TIME`, `up SECONDS` (the uptime, which cannot be set), then one JSON line per epoch, or `none`.
# remote_agents/nexus_agents/orchestrator/election/term_log.py writes the terms.
set -eu
LC_ALL=C
PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin
export LC_ALL PATH

main() {
  date '+now %s.%N'
  read -r up _ </proc/uptime
  printf 'up %s\n' "$up"
  file="$1/var/lib/nexus-orchestrator/leadership-terms"
  if [ -f "$file" ]; then
    sed -n 's/ *$//; /./p' "$file"
  else
    printf 'none\n'
  fi
}

main "$@"
