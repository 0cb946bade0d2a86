# Insert accept rules ahead of another firewall's rules (firewall_coexist in hosts.yml). firewall.coexist has these lines:
#   into BACKEND CHAIN                   the chain that gets the jump; BACKEND is iptables or ip6tables, optionally -legacy
#   into nft FAMILY TABLE CHAIN          the same, for a table that iptables did not create
#   iptables RULE, ip6tables RULE        iptables arguments for the chains nexus-ops and nexus-ops-from
#   nft RULE, nft6 RULE                  a rule for the chain nexus-ops in an nft table; nft6 is for IPv6-only tables
#   mark BIT                             accept this mark in nexus-ops, and in nexus-ops-forward, to which the forward chains
#                                        of the same tables jump

# `program_of BACKEND`: print the program that manages this backend's rules. Fail if it is not installed.
program_of() {
  plain=${1%-legacy}
  kind=nft
  [ "$plain" = "$1" ] || kind=legacy
  if command -v "$plain-$kind" >/dev/null 2>&1; then
    printf '%s\n' "$plain-$kind"
    return
  fi
  case "$kind $("$plain" -V 2>/dev/null)" in
    "nft "*nf_tables*) ;;
    nft* | "legacy " | *nf_tables*) return 1 ;;
  esac
  printf '%s\n' "$plain"
}

uses_backend() { grep -q "^into $1 INPUT\$" "$coexist_file"; }

# In one transaction, flush the managed chains and delete the jumps to them. Then fill the chains and insert the jump if the
# file lists this backend, or delete the chains if it does not.
load_xtables() {
  program=$(program_of "$1") || return 1
  jumps=$("$program" -w 10 -S INPUT && "$program" -w 10 -S FORWARD) || return 1   # before iptables-restore takes the lock
  {
    printf '*filter\n:nexus-ops - [0:0]\n:nexus-ops-from - [0:0]\n:nexus-ops-forward - [0:0]\n'
    printf '%s\n' "$jumps" | sed -n 's/^-A \(INPUT .*-j nexus-ops\)$/-D \1/p; s/^-A \(FORWARD .*-j nexus-ops-forward\)$/-D \1/p'
    if uses_backend "$1" && [ -n "$mark" ]; then
      echo '-I FORWARD 1 -m comment --comment nexus -j nexus-ops-forward'
      for chain in nexus-ops nexus-ops-forward; do echo "-A $chain -m mark --mark $mark/$mark -j ACCEPT"; done
    else
      echo '-X nexus-ops-forward'
    fi
    if uses_backend "$1"; then
      echo '-I INPUT 1 -m comment --comment nexus -j nexus-ops'
      sed -n "s/^${1%-legacy} -A/-A/p" "$coexist_file"
    else
      printf '%s\n' '-X nexus-ops' '-X nexus-ops-from'
    fi
    echo COMMIT
  } | "$program-restore" -w 10 --noflush
}

# `has_managed_chain BACKEND`: check iptables-legacy, but only if its kernel module is in use: a query would load the module.
has_managed_chain() {
  names=/proc/net/ip_tables_names
  case "$1" in ip6*) names=/proc/net/ip6_tables_names ;; esac
  grep -qx filter "$names" 2>/dev/null && program=$(program_of "$1") && "$program" -w 10 -S nexus-ops >/dev/null 2>&1
}

# Print one nft transaction that removes the managed jumps and chains from all tables except `excluded`, and adds them to
# each existing chain in `chains`. Both variables are comma-separated lists of `FAMILY TABLE [CHAIN]`.
nft_script() {
  nft -a -t list ruleset | awk -v chains="$chains" -v excluded="$excluded" -v mark="$mark" '
    function accept_mark(table,    rule, forward, f) {
      rule = " meta mark & " mark " != 0 accept"
      forward = table " nexus-ops-forward"
      print "add rule " table " nexus-ops" rule
      print "add chain " forward
      print "add rule " forward rule
      filled[forward]
      for (f = 1; f <= forward_count[table]; f++)
        print "insert rule " table " " forwards[table, f] " jump nexus-ops-forward comment \"nexus\""
    }
    BEGIN {
      targets = split(chains, into, ",")
      for (n = split(excluded, fields, ","); n > 0; n--) skip[fields[n]]
    }
    part == "file" { if (/^nft6? /) { kind = $1; sub(/^nft6? /, ""); rules[kind, ++count[kind]] = $0 }; next }
    { gsub(/"[^"]*"/, "") }
    /^table / { table = $2 " " $3; next }
    table in skip { next }
    /^\tchain / { chain = $2; existing[table " " chain]; if (chain ~ /^nexus-ops(-from|-forward)?$/) managed[++found] = table " " chain; next }
    /type filter hook forward / { forwards[table, ++forward_count[table]] = chain }
    /jump nexus-ops(-forward)? / { print "delete rule " table " " chain " handle " $NF }
    END {
      for (n = 1; n <= found; n++) print "flush chain " managed[n]
      for (n = 1; n <= targets; n++) {
        if (!(into[n] in existing)) continue
        split(into[n], fields, " ")
        ops = fields[1] " " fields[2] " nexus-ops"
        kind = fields[1] == "ip6" ? "nft6" : "nft"
        if (!(ops in filled)) {
          print "add chain " ops
          for (r = 1; r <= count[kind]; r++) print "add rule " ops " " rules[kind, r]
          if (mark != "") accept_mark(fields[1] " " fields[2])
        }
        filled[ops]
        print "insert rule " into[n] " jump nexus-ops comment \"nexus\""
      }
      for (n = 1; n <= found; n++) if (!(managed[n] in filled)) print "delete chain " managed[n]
    }' part=file "$coexist_file" part=rules -
}

# Apply the rules in `coexist_file` and remove all other managed accept rules. Fall back to nft if iptables cannot read its
# own table because nft created the rules in it.
apply_coexist_rules() {
  chains=$(sed -n 's/^into nft //p' "$coexist_file" | tr '\n' ',')
  excluded='inet nexus'
  mark=$(sed -n 's/^mark //p' "$coexist_file")
  for backend in iptables ip6tables; do
    uses_backend "$backend" || continue
    family=ip
    [ "$backend" = iptables ] || family=ip6
    if load_xtables "$backend" 2>/dev/null; then excluded="$excluded,$family filter"; else chains="$chains,$family filter INPUT"; fi
  done
  for backend in iptables-legacy ip6tables-legacy; do
    if uses_backend "$backend" || has_managed_chain "$backend"; then load_xtables "$backend" || return 1; fi
  done
  if command -v nft >/dev/null 2>&1; then nft_script | nft -f -; fi
}

# Try twice, because another program may be changing its rules at the same time.
load_coexist_rules() {
  configured_file=$coexist_file
  [ -f "$coexist_file" ] || coexist_file=/dev/null
  apply_coexist_rules || { sleep 1; apply_coexist_rules; }
  if [ "$coexist_file" = "$configured_file" ]; then
    { sha256sum <"$coexist_file"; active_coexist_rules | sha256sum; } >"$coexist_record.$$"
    mv "$coexist_record.$$" "$coexist_record"
  else
    rm -f "$coexist_record"
  fi
}

# Read a chain from stdin. Print `in front` if it has the managed jump and no earlier rule rejects all packets.
# The output is part of a recorded checksum, so its wording must not change.
jump_position() {
  awk '
    position { next }
    /^[\t ]*(counter )?(drop|reject|xt target "(DROP|REJECT)")/ || /^-A INPUT -j (DROP|REJECT)/ { position = "not in front"; next }
    { gsub(/"[^"]*"/, "") }                  # strip comments, which can contain any text
    /jump nexus-ops( |$)/ || /-j nexus-ops$/ { position = "in front" }
    END { print position ? position : "missing" }'
}

active_coexist_rules() {
  sed -n 's/^into //p' "$coexist_file" | while read -r backend target; do
    echo "$backend $target"
    case "$backend" in
      *-legacy)
        program=$(program_of "$backend") || continue
        { "$program" -w 10 -S INPUT 2>/dev/null || :; } | jump_position
        "$program" -w 10 -S FORWARD 2>/dev/null | grep -c 'j nexus-ops-forward$' || :
        for chain in nexus-ops nexus-ops-from nexus-ops-forward; do "$program" -w 10 -S "$chain" 2>/dev/null || :; done
        continue
        ;;
      iptables) target="ip filter $target" ;;
      ip6tables) target="ip6 filter $target" ;;
    esac
    # shellcheck disable=SC2086  # family, table and chain
    { nft -s list chain $target 2>/dev/null || :; } | jump_position
    # shellcheck disable=SC2086
    nft -s -t list table ${target% *} 2>/dev/null | grep -c 'jump nexus-ops-forward' || :
    for chain in nexus-ops nexus-ops-from nexus-ops-forward; do
      # shellcheck disable=SC2086
      nft -s list chain ${target% *} "$chain" 2>/dev/null || :
    done
  done
}
