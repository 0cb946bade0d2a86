# Family net: drop packets to and from the PEERs with a dedicated nftables table. SSH stays open.
# faults: partition both|in|out|udp PEER...; packet-loss PERCENT PEER...; lose-volume-host partition|power-off PEER...
families="$families net"

net_handles() { case "$fault" in partition | packet-loss | lose-volume-host) ;; *) return 1 ;; esac; }

# `net_rules DIRECTION|PERCENT PEER...`: print the table in nft syntax.
net_rules() {
  kind=$1
  shift
  ports=$(ssh_ports)
  from='ip saddr @peers' to='ip daddr @peers' verdict=drop
  case "$fault:$kind" in
    packet-loss:100) ;;
    packet-loss:*) verdict="numgen random mod 100 < $kind drop" ;;
    partition:in) to= ;;
    partition:out) from= ;;
    partition:udp) verdict='meta l4proto udp drop' ;;
  esac
  peers=$(printf '%s,' "$@")
  printf 'table inet %s {\nset peers { type ipv4_addr; flags interval; elements = { %s }; }\n' "nexus_fault_$id" "${peers%,}"
  # The forward hook covers instances. The priority is after DNAT, which replaces a service address with a peer's.
  for hook in input output forward; do
    printf 'chain %s {\ntype filter hook %s priority -50; policy accept;\n' "$hook" "$hook"
    printf 'tcp dport { %s } accept\ntcp sport { %s } accept\n' "$ports" "$ports"
    if [ "$hook" != output ] && [ -n "$from" ]; then printf '%s %s\n' "$from" "$verdict"; fi
    if [ "$hook" != input ] && [ -n "$to" ]; then printf '%s %s\n' "$to" "$verdict"; fi
    printf '}\n'
  done
  printf '}\n'
}

net_check() {
  case "$fault" in
    partition) is_in "${1:-}" ' both in out udp ' || refuse "mode must be both, in, out or udp, not ${1:-empty}" ;;
    lose-volume-host) [ "${1:-}" = partition ] || refuse "a host cannot power itself back on: use --mode partition" ;;
    *) require_range percent "${1:-}" 1 100 ;;
  esac
  has nft || refuse "nft is not installed (package nftables)"
  kind=$1
  shift
  peers_check "$@"
  net_rules "$kind" "$@" >"$fault_dir/rules"
  reason=$(nft -c -f "$fault_dir/rules" 2>&1) || refuse "nft rejected the rules: $(say "$reason" | head -n 1)"
}

net_inject() { nft -f "$fault_dir/rules" 2>&1; }
net_applied() { net_present; }
net_present() { ! net_gone; }

# If nft fails, assume that the table is present: an undo must not report success without verifying it.
net_gone() {
  tables=$(nft list tables 2>/dev/null) || return 1
  case "
$tables
" in *"
table inet nexus_fault_$id
"*) return 1 ;; esac
}

net_undo() { nft delete table inet "nexus_fault_$id" 2>/dev/null || net_gone; }

# A host without nft cannot have the table.
net_has_leftovers() { has nft && net_present; }
net_sweep() { ! has nft || net_undo || fail "failed to delete the table nexus_fault_$id"; }
net_orphans() { nft list tables 2>/dev/null | sed -n 's/^table inet nexus_fault_\([a-z0-9]*\)$/\1/p'; }
