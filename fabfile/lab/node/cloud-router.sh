#!/bin/sh
# PID 1 of the router in the three-cloud lab. Runs at every start of the container.
# Usage: cloud-router.sh PUBLIC PRIVATE COMMAND...
# PUBLIC subnets are reachable from every cloud, and PRIVATE ones are behind NAT. Both are comma-separated.
# COMMAND replaces this script once the rules are loaded.
# The rules match addresses, because Docker does not name a container's interfaces in a fixed order.
set -eu

main() {
  nft -f - <<END
table ip router {
  # An unsolicited packet to the router would otherwise create a connection entry that occupies a NAT port.
  chain input {
    type filter hook input priority filter; policy accept;
    meta l4proto udp ct state new drop
  }
  chain forward {
    type filter hook forward priority filter; policy drop;
    ip saddr { $1, $2 } ip daddr { $1 } accept
    ip daddr { $2 } ct state established,related accept
  }
  # On the internet, a connection to a host without power times out instead of failing.
  chain output {
    type filter hook output priority filter; policy accept;
    icmp type destination-unreachable icmp code host-unreachable drop
  }
  chain postrouting {
    type nat hook postrouting priority srcnat; policy accept;
    ip saddr { $2 } masquerade
  }
}
END
  shift 2
  exec "$@"
}

main "$@"
