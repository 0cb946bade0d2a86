#!/bin/sh
# Print the kernel features that the nodes need and do not get, one per line. Runs in a temporary container.
set -eu

has_family() {
  nft "add table $1 check; add chain $1 check input { type filter hook input priority 0; }" 2>/dev/null
}

has_tun() {
  mknod /dev/check-tun c 10 200 2>/dev/null && (: </dev/check-tun) 2>/dev/null
}

main() {
  has_family inet || echo "nftables (CONFIG_NF_TABLES_INET)"
  has_family bridge || echo "the bridge family of nftables (CONFIG_NF_TABLES_BRIDGE)"
  ip link add check type wireguard 2>/dev/null || has_tun || echo "WireGuard (CONFIG_WIREGUARD or CONFIG_TUN)"
}

main "$@"
