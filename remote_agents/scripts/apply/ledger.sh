# Bookkeeping for a commit: update the ledger of installed files, and prune old generations and blobs.

# The ledger caches the inode, size, times and checksum of each installed file, so the probe need not hash 100 MB each time.
write_ledger() {
  if [ -n "$no_block" ]; then                # --finish: some files were renamed before this run, so record none
    : >"$state/.checksums"
  else
    set --
    while IFS=$tab read -r path _; do
      if [ -n "$path" ] && [ -f "$root$path" ]; then set -- "$@" "$root$path"; fi
    done <<EOF
$files
EOF
    { [ $# -eq 0 ] || stat -c '%n|%i|%s|%y|%z' -- "$@"; } | ledger_lines >"$state/.checksums"
  fi
  mv "$state/.checksums" "$state/checksums"
}

# Read `PATH|INODE|SIZE|MTIME|CTIME` for each newly installed file and append its checksum from the manifest. Other files
# in the manifest keep their line from the old ledger, if any.
ledger_lines() {
  touch "$state/checksums"
  awk -v skip="${#root}" '
    part == "old" { path = $0; sub(/[|].*/, "", path); old[path] = $0; next }
    part == "new" { line = substr($0, skip + 1); path = line; sub(/[|].*/, "", path); new[path] = line; next }
    { split($0, f, "\t") }
    f[1] == "file" && (f[2] in new) { print new[f[2]] "|" f[6]; next }
    f[1] == "file" && (f[2] in old) { print old[f[2]] }
    ' part=old "$state/checksums" part=new - part=manifest "$generation/manifest"
}

# Retain the current and previous generations with their blobs, and any generation that holds displaced files.
prune() {
  retained=" $(readlink "$state/current") $(readlink "$state/previous" 2>/dev/null || :) "
  needed=$(cat "$state/current/manifest" "$state/previous/manifest" 2>/dev/null || :)
  for old in "$state"/generations/*; do
    case "$retained" in *" generations/${old##*/} "*) ;; *)
      [ -d "$old/displaced" ] || rm -rf "$old" ;;
    esac
  done
  for blob in "$store"/*; do
    case "$needed" in *"${blob##*/}"*) ;; *) rm -f "$blob" ;; esac
  done
}
