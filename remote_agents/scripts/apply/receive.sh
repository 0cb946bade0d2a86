# Check that the payload is complete and was planned for this host, and verify the checksums of all blobs.

# Fail unless the payload is complete and the host still has the generation that the plan is based on.
preflight() {
  grep -q '^end$' "$dir/actions" 2>/dev/null || fail "the payload is incomplete; nothing was changed"
  base=$(action_value base)
  actual=$(readlink "$state/current" 2>/dev/null || echo generations/-)
  [ "${actual##*/}" = "$base" ] ||
    fail "the host changed after the plan was made (found ${actual##*/}, expected $base); deploy again"
}

# Verify each blob, then move it into the store, where its name is its checksum.
receive() {
  mkdir -p "$store" "$state/generations" "$state/stamps"
  set -- "$dir"/blobs/*
  [ -f "$1" ] || return 0
  for blob in "$dir"/blobs/*.gz; do
    [ -f "$blob" ] || continue
    gzip -df "$blob" || fail "not enough disk space to unpack ${blob##*/}: $(df -h "$state" | tail -n 1)"
  done
  set -- "$dir"/blobs/*
  digests=$(hash_files "$@")
  printf '%s\n' "$digests" | while read -r actual blob; do
    [ "$actual" = "${blob##*/}" ] || fail "checksum mismatch in an uploaded file (${blob##*/}); nothing was changed"
  done
  for blob; do received_checksums="$received_checksums ${blob##*/}"; done
  if ! mv "$@" "$store/"; then               # do not leave a partial blob in the store
    for blob; do rm -f "$store/${blob##*/}"; done
    fail "not enough disk space for the uploaded files: $(df -h "$state" | tail -n 1)"
  fi
}

# Verify the blobs that earlier deploys stored. A power failure, or an in-place edit of a file that shares the inode, can
# corrupt them. A corrupt blob is removed so that the next deploy uploads it again.
verify_stored_blobs() {
  set --
  while IFS=$tab read -r path _ _ _ checksum; do
    case "$path $received_checksums " in " "* | *" $checksum "*) continue ;; esac
    [ -f "$store/$checksum" ] || fail "$path ($checksum) is missing from the payload; deploy again"
    set -- "$@" "$store/$checksum"
  done <<EOF
$files
EOF
  [ $# -gt 0 ] || return 0
  hash_files "$@" | while read -r actual blob; do
    if [ "$actual" = "${blob##*/}" ]; then continue; fi
    rm -f "$blob"
    path=$(printf '%s\n' "$files" | sed -n "s/$tab.*$tab${blob##*/}\$//p" | head -n 1)
    fail "the host's cached copy of $path was corrupt and was discarded; nothing was changed; deploy again"
  done
}
