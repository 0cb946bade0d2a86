#!/bin/sh
# Move a host from one generation to the next atomically.
#
# usage: apply.sh DIR ROOT         DIR holds the unpacked payload: blobs/SHA256[.gz|.zst], firewall-undo.sh, apply.sh, manifest,
#                                  actions
#        apply.sh --finish ROOT    at boot (nexus-recover.service): undo leftover faults from drills, complete a commit
#                                  that a power failure interrupted, and revert unconfirmed firewall rules
# ROOT is "" on a real host, where the script must run as root.
#
# Each step has its own file: receive, check, origin, accounts, prepare, commit (with units and ledger). No file on the host
# changes before `commit`: the script only writes to its state directory and to `PATH.nexus-new-ID` files, and creates accounts
# and directories. The `nexus-new` files are removed on every exit. `commit` writes the journal (the `pending` symlink) and
# ignores hangups. The remaining renames and unit actions then complete even if the operator disconnects.
#
# manifest (TAB-separated): user NAME HOME | dir PATH MODE OWNER GROUP | file PATH MODE OWNER GROUP SHA256
#                           | unit NAME ENABLED ACTIVE RESTART_STAMP RELOAD_STAMP
# actions  (TAB-separated): base ID | id ID | operator TEXT | put PATH | drop PATH | check KIND PATH
#                           | unit NAME start|restart|reload|stop | end
# Prints `step WORD ITEM` for each step and `done ID` at the end. On error, prints `log LINE` lines and `failed TEXT`, and
# exits with code 3.
set -eu
umask 077
LC_ALL=C
PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin
export LC_ALL PATH

# Global variables, set by main:
#   root, state, store      ROOT, ROOT/var/lib/nexus, and the blob store in it
#   dir                     the payload directory; with --finish, the generation's directory
#   id                      the generation ID; empty until it is known
#   files                   one line for each file to install: `PATH MODE OWNER GROUP CHECKSUM`, TAB-separated
#   received_checksums      the checksums of the blobs in this payload
#   failed_units            the units whose action failed, each preceded by a space
#   no_block                `--no-block` with --finish, otherwise empty
#   outcome                 the state of the host to report if the script exits unexpectedly
#   uid, tab                the current user ID; a TAB character

# Ignore write errors (EPIPE): a lost connection must not abort a commit.
say() { printf '%s\n' "$*" 2>/dev/null || :; }

fail() {
  say "failed $*"
  exit 3                                     # 3 means that the reason was printed; cleanup reports any other failure
}

# `rows KIND FILE`: print the rows of that kind, without the first column.
rows() { sed -n "s/^$1$tab//p" "$2"; }

# `action_value KIND`: print the first row of that kind in the payload's actions.
action_value() { rows "$1" "$dir/actions" | head -n 1; }

ctl() { if [ -z "$root" ]; then systemctl "$@"; fi; }

# Print `-o OWNER -g GROUP` for install, or nothing if not running as root.
owner_options() { if [ "$uid" = 0 ]; then printf -- '-o %s -g %s' "$1" "$2"; fi; }

# `set_owner OWNER GROUP PATH`
set_owner() { if [ "$uid" = 0 ]; then chown "$1:$2" "$3"; fi; }

# `replace_link TARGET LINK`: replace a symlink atomically.
replace_link() {
  ln -sfn "$1" "$2.$$"
  mv -T "$2.$$" "$2"
}

# `replace_file FROM TO`: replace a file atomically. In a rollback, TO belongs to the current or previous generation.
replace_file() {
  cp "$1" "$2.$$"
  mv "$2.$$" "$2"
}

# Print `CHECKSUM  FILE` for each file. Every host has Python, which is five times as fast as Debian 12's sha256sum.
hash_files() {
  python3 -I -S -c '
import hashlib, sys
def digest(path):
    hasher = hashlib.sha256()
    with open(path, "rb") as file:
        while chunk := file.read(1 << 20):
            hasher.update(chunk)
    return hasher.hexdigest()
print("\n".join(f"{digest(path)}  {path}" for path in sys.argv[1:]))' "$@" 2>/dev/null || sha256sum -- "$@"
}

# `files_to_put DIR`: print the value for `files`, computed from the actions and the manifest in DIR.
files_to_put() {
  awk -F '\t' 'NR == FNR { if ($1 == "put") puts[$2]; next }
    $1 == "file" && ($2 in puts) { print $2 "\t" $3 "\t" $4 "\t" $5 "\t" $6 }' "$1/actions" "$1/manifest"
}

# `remove_staged ID DIR`: remove the `nexus-new` files of generation ID, whose actions are in DIR.
remove_staged() {
  rows put "$2/actions" 2>/dev/null | while read -r path; do
    if [ -e "$root$path.nexus-new-$1" ]; then rm -f "$root$path.nexus-new-$1"; fi
  done
}
