# Check that the payload is complete and was planned for this host, and verify the checksums of all blobs.

# Fail unless the payload is complete and the host still has the generation that the plan is based on.
preflight() {
  grep -q '^end$' "$dir/actions" 2>/dev/null || fail "the payload is incomplete; nothing was changed"
  base=$(action_value base)
  actual=$(readlink "$state/current" 2>/dev/null || echo generations/-)
  [ "${actual##*/}" = "$base" ] ||
    fail "the host changed after the plan was made (found ${actual##*/}, expected $base); deploy again"
}

# Replaces each blob FILE.zst with its content. Few hosts have the zstd program, but APT can read the format.
unpack_zstd() {
  for blob in "$dir"/blobs/*.zst; do
    [ -f "$blob" ] || continue
    /usr/lib/apt/apt-helper cat-file "$blob" >"${blob%.zst}" ||
      fail "cannot unpack ${blob##*/}; nothing was changed; disk space: $(df -h "$state" | tail -n 1)"
    rm "$blob"
  done
}

# `unpack_and_hash FILE...`: replaces each FILE.gz with its content, and prints `DIGEST  FILE` for all files. One pass with
# Python's zlib is faster than gzip followed by a checksum. On failure it prints nothing, and no input is missing.
unpack_and_hash() {
  python3 -I -S -c '
import hashlib, os, sys, zlib
def read(path):
    with open(path, "rb") as file:
        yield from iter(lambda: file.read(1 << 15), b"")
def unpack(path):
    stream = zlib.decompressobj(31)
    with open(path[:-3], "wb") as plain:
        for chunk in map(stream.decompress, read(path)):
            plain.write(chunk)
            yield chunk
    if not stream.eof or stream.unused_data:
        sys.exit(1)
    os.unlink(path)
def line(path):
    hasher, packed = hashlib.sha256(), path.endswith(".gz")
    for chunk in unpack(path) if packed else read(path):
        hasher.update(chunk)
    return hasher.hexdigest() + "  " + (path[:-3] if packed else path)
print("\n".join(map(line, sys.argv[1:])))' "$@" 2>/dev/null
}

# Verify each blob, then move it into the store, where its name is its checksum.
receive() {
  mkdir -p "$store" "$state/generations" "$state/stamps"
  set -- "$dir"/blobs/*
  [ -f "$1" ] || return 0
  unpack_zstd
  set -- "$dir"/blobs/*
  if ! digests=$(unpack_and_hash "$@"); then # no Python, a corrupt file or a full disk: gzip reports which
    for blob in "$dir"/blobs/*.gz; do
      [ -f "$blob" ] || continue
      rm -f "${blob%.gz}"
      gzip -d "$blob" || fail "not enough disk space to unpack ${blob##*/}: $(df -h "$state" | tail -n 1)"
    done
    digests=$(hash_files "$dir"/blobs/*)
  fi
  set -- "$dir"/blobs/*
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
