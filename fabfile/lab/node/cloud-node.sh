#!/bin/sh
# PID 1 of a node in the three-cloud lab: configure its network, then boot it. Runs at every start of the container.
# Usage: cloud-node.sh ROUTER FIREWALL SUBNET...
# FIREWALL is "oracle" or "none". Each SUBNET is routed through ROUTER; the default route stays with Docker.
set -eu

# The rules of Oracle Cloud's images.
add_oracle_rules() {
  iptables -A INPUT -m state --state RELATED,ESTABLISHED -j ACCEPT
  iptables -A INPUT -p icmp -j ACCEPT
  iptables -A INPUT -i lo -j ACCEPT
  iptables -A INPUT -p tcp -m state --state NEW -m tcp --dport 22 -j ACCEPT
  iptables -A INPUT -j REJECT --reject-with icmp-host-prohibited
  iptables -A FORWARD -j REJECT --reject-with icmp-host-prohibited
}

main() {
  router=$1 firewall=$2
  shift 2
  for subnet in "$@"; do
    ip route replace "$subnet" via "$router"
  done
  if [ "$firewall" = oracle ]; then add_oracle_rules; fi
  exec /usr/local/sbin/nexus-lab-init
}

main "$@"
