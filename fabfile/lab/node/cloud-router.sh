#!/bin/sh
# PID 1 of the router in the three-cloud lab. Runs at every start of the container.
# Usage: cloud-router.sh PUBLIC PRIVATE
# Both are comma-separated subnets. PUBLIC ones are reachable from every cloud, and PRIVATE ones are behind NAT.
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
  chain postrouting {
    type nat hook postrouting priority srcnat; policy accept;
    ip saddr { $2 } masquerade
  }
}
END
  exec sleep infinity
}

main "$@"
