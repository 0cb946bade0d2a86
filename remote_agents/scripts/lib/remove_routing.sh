# Remove what the stopped router and instance-network.sh have set in the kernel. The rules go last, because they isolate.
remove_routing() {
  systemctl stop 'nexus-netns@*.service' || :
  for routing_item in /sys/class/net/nexus0/brif/*; do ip link delete dev "${routing_item##*/}" || :; done
  for routing_item in /proc/sys/net/ipv4/conf/nexus0 /proc/sys/net/ipv4/conf/nexus-wg; do
    [ ! -d "$routing_item" ] || echo 0 >"$routing_item/route_localnet"
  done
  iptables -w 5 -D DOCKER-USER -m mark --mark 0x00100000/0x00100000 -j ACCEPT || :
  if [ -e /run/docker.pid ]; then
    # Docker still needs forwarding. It would have set this policy if it had enabled forwarding itself.
    [ ! -e /run/nexus-router/enabled-forwarding ] || iptables -w 5 -P FORWARD DROP || :
  elif [ -e /run/nexus-router/enabled-forwarding ]; then
    echo 0 >/proc/sys/net/ipv4/ip_forward
  fi
  for routing_item in inet bridge; do nft delete table "$routing_item" nexus-router || :; done
  rm -rf /run/netns/nexus-*.* /run/nexus-router /var/lib/nexus-router
}
