#!/bin/sh
# Print the total PSS in KiB of the processes whose /proc/PID/FILE matches an extended regular expression.
#
# usage: memory.sh FILE PATTERN
set -eu

main() {
  grep -Els "$2" /proc/[0-9]*/"$1" | while read -r file; do
    cat "${file%/*}/smaps_rollup" 2>/dev/null || :   # it may have exited
  done | awk '$1 == "Pss:" { total += $2 } END { print total + 0 }'
}

main "$@"
