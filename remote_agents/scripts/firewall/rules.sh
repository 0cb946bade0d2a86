# Load the managed rules: the table inet nexus, or ufw rules with the comment `nexus`.

# Print the active rules. probe.sh computes its checksum from exactly the same lines.
rules() {
  if [ -f "$ufw_file" ]; then
    ufw status | sed -n '/^Status: active$/p; s/ *# nexus$//p'
    nft list table inet nexus 2>/dev/null || :
  else
    nft list table inet nexus
  fi
}

# Print the numbers of the managed ufw rules that are no longer in the file, highest first. ufw lists rules in its own format:
# `[ 3] 8080/tcp (v6) on docker0  ALLOW IN  Anywhere (v6)  # nexus`.
stale_numbers() {
  ufw status numbered | awk '
    part == "file" && /^(in|proto) / {
      desired[$NF "/" $(NF - 6) ($1 == "in" ? " on " $3 : "") " ALLOW IN " ($(NF - 4) == "any" ? "Anywhere" : $(NF - 4))]
    }
    part == "rules" && sub(/ *# nexus$/, "") && sub(/^\[ */, "") {
      number = $0 + 0
      sub(/^[0-9]*\] */, ""); gsub(/ \(v6\)/, ""); gsub(/  */, " ")
      if (!($0 in desired)) print number
    }' part=file "$ufw_file" part=rules - | sort -rn
}

# ufw skips rules that already exist.
allow_all() {
  while read -r line; do
    case "$line" in '' | '#'*) continue ;; esac
    # shellcheck disable=SC2086  # the arguments of a rule, rendered from a managed template
    ufw allow $line comment nexus >/dev/null
  done <"$ufw_file"
}

# Add new rules before deleting old ones: ufw takes 0.25 s per rule, and cluster traffic must be allowed throughout.
load_ufw() {
  # Flushing all tables also removes ufw's rules, so enable it again unless the operator has disabled it.
  if grep -q '^ENABLED=yes' "$root/etc/ufw/ufw.conf" && ! ufw status | grep -q '^Status: active$'; then
    ufw --force enable >/dev/null
  fi
  allow_all
  stale=$(stale_numbers)
  for number in $stale; do ufw --force delete "$number" >/dev/null; done
  [ -z "$stale" ] || allow_all               # a desired rule may have been deleted because ufw printed it differently
}

# A host that has changed to ufw may still have the table.
drop_table() { if nft list table inet nexus >/dev/null 2>&1; then nft delete table inet nexus; fi; }

# Create the record before loading, so that a flush right after the load finds it and triggers a reload.
load() {
  : >>"$record"
  if [ -f "$ufw_file" ]; then
    file=$ufw_file
    drop_table
    load_ufw
  else
    file=$root/etc/nexus/firewall.nft
    nft -f "$file"
  fi
  { sha256sum <"$file"; rules | sha256sum; } >"$record.$$"
  mv "$record.$$" "$record"
  rm -f "$inactive_marker"
  load_coexist_rules
}

# A disabled ufw lists no rules, even right after a load, so an empty listing never counts as a match.
check() {
  active=$(rules 2>/dev/null) || active=
  if [ -n "$active" ] && [ "$(printf '%s\n' "$active" | sha256sum)" = "$(sed -n 2p "$record" 2>/dev/null)" ]; then
    rm -f "$inactive_marker"
  else
    : >"$inactive_marker"
  fi
}

# During a shutdown, leave the rules in place so that the ports stay closed.
drop() {
  if systemctl is-system-running 2>/dev/null | grep -q stopping; then return 0; fi
  rm -f "$record" "$coexist_record" "$inactive_marker"
  coexist_file=/dev/null
  apply_coexist_rules || echo "failed to remove the managed accept rules from another firewall" >&2
  if [ -f "$ufw_file" ]; then drop_table; else nft delete table inet nexus; fi
}
