#!/bin/sh
# Prepare the directory of a host's backup repositories, before the backup server starts.
#
# usage: backup-directory.sh DIRECTORY USER RECORD
# The directory is not in the host's manifest, so that cleaning never deletes it. Cleaning reports those listed in RECORD.
set -eu
umask 022
LC_ALL=C
PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin
export LC_ALL PATH

main() {
  directory=$1 user=$2 record=$3

  mkdir -p "$directory"
  cd "$directory"
  if [ "$(stat -c %U .)" != "$user" ]; then
    other=$(find . -mindepth 1 -maxdepth 1 ! -name lost+found | while IFS= read -r entry; do
      [ -d "$entry/keys" ] && [ -f "$entry/config" ] || printf '%s\n' "${entry#./}"
    done | head -n 1)
    if [ -n "$other" ]; then
      echo "$directory contains $other, which is not a backup repository; set another path in hosts.yml" >&2
      exit 1
    fi
  fi
  chmod 0700 .
  # Repositories that were copied here, or that an earlier cluster left, have another owner.
  find . -xdev -name lost+found -prune -o ! -user "$user" -exec chown -h "$user" {} +
  find . -xdev -type f -name '*.rest-server-temp*' -delete   # interrupted uploads
  grep -qsxF "$directory" "$record" || printf '%s\n' "$directory" >>"$record"
}

main "$@"
