# Family reach: drop, throttle or falsify the responses from a dependency with a dedicated nftables table. Requests are still
# sent, so programs wait as they would for an unreachable server. SSH stays open.
# faults: lose-dependency [HOST:]PORT|HOST drop|slow; break-dns drop|nxdomain
families="$families reach"

reach_handles() { case "$fault" in lose-dependency | break-dns) ;; *) return 1 ;; esac; }

reach_check() {
  has nft || refuse "nft is not installed (package nftables)"
  if [ "$fault" = break-dns ]; then
    is_in "${1:-}" ' drop nxdomain ' || refuse "mode must be drop or nxdomain, not ${1:-empty}"
    reach_table "$(dns_rules "$1")" >"$fault_dir/rules"
  else
    is_in "${2:-}" ' drop slow ' || refuse "mode must be drop or slow, not ${2:-empty}"
    find_dependency "${1:-}"
    reach_table "$(dependency_rules "$2")" >"$fault_dir/rules"
  fi
  reason=$(nft -c -f "$fault_dir/rules" 2>&1) || refuse "nft rejected the rules: $(say "$reason" | head -n 1)"
}

# Set `port` (empty for all ports) and `addresses` (empty for all addresses).
find_dependency() {
  location=${1%:*} port='' addresses=''
  case "$1" in *:*) port=${1##*:} ;; esac
  if is_integer "$1"; then location='' port=$1; fi
  if [ -n "$port" ]; then
    require_range port "$port" 1 65535
    case ",$(ssh_ports)," in *",$port,"*) refuse "port $port is used by SSH and must stay open" ;; esac
    case "$port" in
      8300 | 8301 | 8302 | 8304 | 8305 | 8500 | 8501 | 8502 | 8503 | 8600 | 2019)
        refuse "port $port is used by the cluster; use the partition or packet-loss drill instead" ;;
    esac
  fi
  [ -n "$location" ] || return 0
  addresses=$(awk -v name="$location" '$2 == name { print $1 }' "$root/run/nexus-router/dns/hosts" 2>/dev/null) || :
  [ -z "$addresses" ] || return 0   # a service of the cluster
  addresses=$(timeout 10 getent ahosts "$location" 2>/dev/null | cut -d ' ' -f 1 | sort -u) && [ -n "$addresses" ] ||
    refuse "this host cannot resolve $location"
  case "$port
$addresses" in
    '
'127.* | '
'::1*) refuse "$location is this host itself: specify a port, such as $location:5432" ;;
  esac
}

# `reach_table RULES`: print a table that applies RULES to traffic for this host and its instances.
reach_table() {
  printf 'table inet %s {\n' "nexus_fault_$id"
  for hook in input forward output; do
    printf 'chain %s {\ntype filter hook %s priority -200; policy accept;\n' "$hook" "$hook"
    [ "$hook" != output ] || printf 'oifname != "nexus0" accept\n'
    printf 'tcp dport { %s } accept\ntcp sport { %s } accept\n%s\n}\n' "$(ssh_ports)" "$(ssh_ports)" "$1"
  done
  printf '}\n'
}

# `slow` allows a few packets per second, so connections succeed but responses take seconds. It does not need netem.
# After DNAT, a response has the instance's address and port, and only connection tracking knows those of the service.
dependency_rules() {
  from='' translated='ct status dnat ct direction reply' verdict=drop
  [ "$1" = drop ] || verdict='limit rate over 8/second burst 4 packets drop'
  [ -z "$port" ] || from="meta l4proto { tcp, udp } th sport $port"
  [ -z "$port" ] || translated="$translated meta l4proto { tcp, udp } ct original proto-dst $port"
  [ -n "$addresses" ] || printf '%s %s\n' "$from" "$verdict"
  for item in $addresses; do
    case "$item" in *:*) version=ip6 ;; *) version=ip ;; esac
    printf '%s saddr %s %s %s\n' "$version" "$item" "$from" "$verdict"
    printf '%s ct original %s daddr %s %s\n' "$translated" "$version" "$item" "$verdict"
  done
}

# `nxdomain` rewrites the response flags to NXDOMAIN and clears the UDP checksum, which IPv4 allows.
# The cluster's DNS server still responds, but gets no responses from its upstream servers.
dns_rules() {
  printf 'ct status dnat meta l4proto { tcp, udp } ct reply proto-src { 8304, 8305 } accept\n'
  printf 'tcp sport 53 drop\n'
  if [ "$1" = drop ]; then
    printf 'udp sport 53 drop\n'
  else
    printf 'meta nfproto ipv6 udp sport 53 drop\nudp sport 53 @th,80,16 set 0x8183 udp checksum set 0\n'
  fi
}

# Cached answers would hide the fault, or outlast it.
clear_dns_cache() { [ "$fault" != break-dns ] || ctl kill --kill-who=main --signal=HUP nexus-dns.service 2>/dev/null || :; }

reach_inject() { net_inject && clear_dns_cache; }
reach_applied() { net_present; }
reach_present() { net_present; }
reach_undo() { net_undo && clear_dns_cache; }
