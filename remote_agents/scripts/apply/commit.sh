# Commit a generation: write the journal, rename the staged files and run the unit actions. `finish` resumes after a reboot.

# Rename the staged files into place and delete the dropped files.
install_staged() {
  rows put "$generation/actions" | while read -r path; do
    staged=$root$path.nexus-new-$id
    # shellcheck disable=SC3013  # in POSIX since 2024; dash, bash and busybox have long supported it
    if [ "$staged" -ef "$root$path" ]; then
      rm -f "$staged"                        # same inode: the mode is already set, and rename would do nothing
    elif [ -f "$staged" ]; then
      mv -f "$staged" "$root$path"
    fi
    say "step put $path"
  done
  rows drop "$generation/actions" | while read -r path; do
    rm -f "$root$path"
    case "$root$path" in
      /etc/nexus/firewall.nft) nft delete table inet nexus 2>/dev/null || : ;;
    esac
    say "step drop $path"
  done
}

# Update the `previous` and `current` symlinks.
mark_current() {
  before=$(readlink "$state/current" 2>/dev/null || :)
  if [ -n "$before" ] && [ "$before" != "generations/$id" ]; then replace_link "$before" "$state/previous"; fi
  replace_link "generations/$id" "$state/current"
}

# If this commit supersedes an interrupted one, remove the files that the interrupted commit staged.
drop_older_journal() {
  older=$(readlink "$state/pending" 2>/dev/null) || return 0
  [ "${older##*/}" = "$id" ] || remove_staged "${older##*/}" "$state/$older"
}

commit() {
  trap '' HUP INT TERM PIPE
  outcome='the change is incomplete: deploy again to finish it'
  generation=$state/generations/$id
  drop_older_journal
  replace_link "generations/$id" "$state/pending"
  stop_units
  install_staged
  mark_current
  run_verbs
  prune
  write_ledger
  rm -f "$state/pending"
  printf '%s %s %s\n' "$(date -u +%Y-%m-%dT%H:%M:%SZ)" "$id" "$(rows operator "$generation/actions" | head -n 1)" \
    >>"$state/history"
  [ -z "$failed_units" ] || fail "not running after the change:$failed_units"
  say "done $id"
}

finish() {
  [ -L "$state/pending" ] || return 0
  take_lock -n || return 0                   # a deploy is running, and one of its restarts triggered this script
  id=$(readlink "$state/pending")
  id=${id##*/}
  dir=$state/generations/$id
  files=$(files_to_put "$dir")
  stage_files                                # a later deploy may have removed them; the store still has the content
  no_block=--no-block                        # at boot these units wait for this script, so blocking would deadlock
  commit
}
