# Record which items of the manifest existed before Nexus Ops managed them. clean.sh uses this to restore the host.
#
# $state/origin/list has one TAB-separated line for each account, directory, file and unit of every manifest so far:
#   KIND NAME created           it did not exist
#   KIND NAME found [STATE...]  it existed; STATE is MODE UID GID for a directory, and ENABLED ACTIVE for a unit
#   KIND NAME unknown           it was already deployed when the list was found missing
# Items inside a managed directory need no line. Existing files are saved in origin/files, and ufw's rules in origin/ufw.

# `unrecorded_items LIST MANIFEST`: print `KIND NAME` for each item that is not in the list yet.
unrecorded_items() {
  awk -F '\t' -v OFS='\t' -v list="$1" '
    function report(kind, name,   parent) {
      if ((kind, name) in recorded) return
      parent = name
      while (sub(/\/[^\/]*$/, "", parent)) if (parent in managed) return
      recorded[kind, name]
      print kind, name
    }
    BEGIN {
      while ((getline line < list) > 0) {
        split(line, f, "\t")
        recorded[f[1], f[2]]
        if (f[1] == "dir" && f[3] != "found") managed[f[2]]
      }
    }
    $1 == "user" { report("user", $2); report("dir", $3) }
    $1 == "unit" && $2 == "caddy.service" { report("dir", "/var/log/caddy") }
    $1 == "unit" && $2 == "nexus-worker.service" { report("unit", "docker.service"); report("unit", "containerd.service") }
    $1 ~ /^(dir|file|unit)$/ { report($1, $2) }' "$2"
}

init_origin_list() {
  mkdir -p "$origin"
  : >"$origin/list.new"
  if [ -f "$state/current/manifest" ]; then
    unrecorded_items /dev/null "$state/current/manifest" | sed "s/\$/${tab}unknown/" >"$origin/list.new"
    : >"$origin/ufw"
  fi
  mv "$origin/list.new" "$origin/list"
}

# Each inspect_KIND function sets `prior_state` if the item exists, and leaves it unchanged otherwise.
inspect_user() { if grep -q "^$1:" "$root/etc/passwd"; then prior_state=found; fi; }
inspect_dir() { if [ -d "$root$1" ]; then prior_state=$(stat -L -c "found$tab%a$tab%u$tab%g" "$root$1"); fi; }

# A hard link takes no space and preserves all metadata. It is safe because deploys replace files by rename, never in place.
inspect_file() {
  if [ ! -e "$root$1" ] && [ ! -L "$root$1" ]; then return; fi
  mkdir -p "$origin/files${1%/*}"
  rm -f "$origin/files$1"                    # left by an interrupted deploy
  ln "$root$1" "$origin/files$1" 2>/dev/null || cp -a "$root$1" "$origin/files$1"
  prior_state=found
}

inspect_unit() {
  for prefix in etc usr/lib lib; do
    if [ ! -e "$root/$prefix/systemd/system/$1" ]; then continue; fi
    enabled=$(ctl is-enabled "$1" 2>/dev/null) || :
    active=$(ctl is-active "$1" 2>/dev/null) || :
    prior_state=found$tab${enabled:--}$tab${active:--}
    return
  done
}

record_origin() {
  origin=$state/origin
  [ -f "$origin/list" ] || init_origin_list
  if [ ! -f "$origin/ufw" ] && [ -z "$root" ] && grep -q /etc/nexus/firewall.ufw "$dir/manifest"; then
    ufw show added >"$origin/ufw.new" || :
    mv "$origin/ufw.new" "$origin/ufw"
  fi
  new=$(unrecorded_items "$origin/list" "$dir/manifest")
  [ -n "$new" ] || return 0
  cp "$origin/list" "$origin/list.new"
  while IFS=$tab read -r kind name; do
    prior_state=created
    "inspect_$kind" "$name"
    printf '%s\t%s\t%s\n' "$kind" "$name" "$prior_state"
  done >>"$origin/list.new" <<EOF
$new
EOF
  mv "$origin/list.new" "$origin/list"
}
