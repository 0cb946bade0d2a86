# Entry point: locking, the order of the steps, and cleanup. Nothing runs until the last line has been read.

@remove_routing.sh@

# Runs on every exit, except with --finish, where DIR is a generation that must be retained.
cleanup() {
  code=$?
  trap - EXIT
  trap '' HUP INT TERM PIPE                  # a lost connection must not interrupt the cleanup
  case "$code" in 0 | 3) ;; *) say "failed a command exited with code $code; $outcome" ;; esac
  [ -z "$id" ] || remove_staged "$id" "$dir"
  rm -rf "$dir"
  exit "$code"
}

# Allow one apply at a time. `-w SECONDS` waits for a running one, whose operator may have disconnected; `-n` does not wait.
take_lock() {
  exec 8>"$state/.apply.lock"
  flock "$@" 8
}

main() {
  root=$2
  state=$root/var/lib/nexus
  store=$state/store
  uid=$(id -u)
  tab=$(printf '\t')
  failed_units=
  no_block=
  id=
  outcome='nothing was changed'
  if [ "$1" = --finish ]; then
    undo_faults                              # first, because a fault may have filled the disk
    trap undo_firewall EXIT                  # last, even on failure: `finish` may install the unconfirmed rules
    finish
    return
  fi
  dir=$1
  trap cleanup EXIT
  trap 'exit 129' HUP INT TERM PIPE
  received_checksums=
  take_lock -w 60 || fail "timed out after 60 s waiting for another change on this host; nothing was changed"
  preflight
  id=$(action_value id)
  files=$(files_to_put "$dir")
  receive
  verify_stored_blobs
  build_tree
  check
  record_origin
  create_accounts
  create_directories
  prepare
  commit
}

main "$@"
