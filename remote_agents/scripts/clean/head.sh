#!/bin/sh
# Return a host to its state before the first deploy: remove everything that Nexus Ops installed and restore the originals.
#
# usage: clean.sh ROOT inspect ID MANIFEST        report only; change nothing
#        clean.sh ROOT undo ID MANIFEST           only undo leftover faults from drills
#        clean.sh ROOT clean ID MANIFEST keep|delete [destroy]    keep: retain the named volumes of services
# ID is the cluster ID; a host in another cluster is not changed. MANIFEST is the text of a fallback manifest for hosts that
# have lost their records. It lists everything that a deploy can install; lines after `role ROLE` apply only to that role.
# `destroy` means that the entire cluster is being destroyed, so data published in Consul need not be restored.
#
# inspect prints `present` if anything managed exists, `data BYTES PATH` for data that clean would delete permanently,
# `volume BYTES PATH` for each named volume, `backups BYTES PATH` for each directory of repositories,
# `restore PATH` for each file to restore, and `engine` if a deploy installed Docker.
# clean and undo print `step TEXT` for each change, `left TEXT` for each item that remains, and then `done`.
# On error, all verbs print `failed REASON` and exit with code 3.
#
# Safe to re-run if interrupted, even by a power failure, because the ownership records are removed last. Once started, it
# completes even if the operator disconnects. It does not touch SSH or its configuration, and removes the firewall in one step.
set -eu
umask 077
LC_ALL=C
PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin
DEBIAN_FRONTEND=noninteractive
export DEBIAN_FRONTEND LC_ALL PATH

# Global variables, set by main:
#   root, state                ROOT, ROOT/var/lib/nexus
#   origin                     the directory of records that apply/origin.sh writes and documents
#   active_items               the unique items of the active manifest, TAB-separated: `user NAME HOME`, `dir PATH`,
#                              `file PATH`, `unit NAME`
#   other_items                the items that only other manifests list, in the same format: see leftovers.sh
#   final_dirs                 the managed directories that identify the host's cluster, which are removed last
#   tab                        a TAB character

# Ignore write errors (EPIPE): a lost connection must not abort the script.
say() { printf '%s\n' "$*" 2>/dev/null || :; }

fail() {
  say "failed $*"
  exit 3
}

# `live PROGRAM ARGUMENT...`: run a program that acts on the running system instead of on files under ROOT. If ROOT is set,
# only programs in ROOT/usr/bin are run, so that tests cannot affect the machine that runs them.
live() {
  if [ -z "$root" ]; then
    "$@" </dev/null
    return
  fi
  program=$root/usr/bin/$1
  shift
  [ -x "$program" ] && "$program" "$@" </dev/null
}

has() { if [ -z "$root" ]; then command -v "$1" >/dev/null 2>&1; else [ -x "$root/usr/bin/$1" ]; fi; }

exists() { [ -e "$root$1" ] || [ -L "$root$1" ]; }

# `rows KIND`: print the rows of that kind, without the first column.
rows() { printf '%s\n' "$active_items" | sed -n "s/^$1$tab//p"; }
other_rows() { printf '%s\n' "$other_items" | sed -n "s/^$1$tab//p"; }

# `origin_of KIND NAME`: print `created`, `found` with the original state, or `unknown` (see apply/origin.sh).
origin_of() {
  output=$(awk -F '\t' -v kind="$1" -v name="$2" '
    $1 == kind && $2 == name { sub(/^[^\t]*\t[^\t]*\t/, ""); print; exit }' "$origin/list" 2>/dev/null) || :
  printf '%s\n' "${output:-unknown}"
}

# Succeed if a disk or a bind mount is mounted at or below the path. Such mounts are never managed.
is_mounted() {
  # mountinfo has paths without symlinks, and with octal escapes for white space and backslashes
  prefix=$(printf '%s/%s/' "$(readlink -m "$root${1%/*}/")" "${1##*/}" |
    sed -z 's|^//|/|; s/\\/\\134/g; s/ /\\040/g; s/\t/\\011/g; s/\n/\\012/g') \
    awk -F '[ ]' 'index($5 "/", ENVIRON["prefix"]) == 1 { found = 1 } END { exit !found }' "$root/proc/self/mountinfo"
}

# `remove PATH...`: remove files, or directories with their contents.
remove() {
  for path; do
    exists "$path" || continue
    if is_mounted "$path"; then
      say "left $path: it is or contains a mount point"
      continue
    fi
    if reason=$(rm -rf --one-file-system "$root$path" 2>&1); then
      say "step remove $path"
    else
      say "left $path: $(printf '%s\n' "$reason" | head -n 1)"
    fi
  done
}
