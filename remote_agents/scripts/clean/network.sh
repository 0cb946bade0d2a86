# Remove the cluster network: the router, the mesh, the bridge, their routes, and the packages that a deploy installed for them.

@remove_routing.sh@

remove_network() {
  if exists /run/nexus-router; then
    [ -n "$root" ] || remove_routing </dev/null 2>/dev/null
    say "step remove the router's rules"
  fi
  remove /var/lib/nexus-router
  range=$(sed -n 's/^ExecStart=.* bridge [^ ]* //p' "$root/etc/systemd/system/nexus-network.service" 2>/dev/null) || :
  disable_units nexus-mesh.service nexus-network.service
  if has ip; then
    for device in nexus-wg nexus0; do
      if live ip link delete dev "$device" 2>/dev/null; then say "step remove the interface $device"; fi
    done
    [ -z "$range" ] || live ip route delete unreachable "$range" metric 1000 2>/dev/null || :
  fi
  remove /var/lib/nexus-mesh
}

# $state/packages lists the packages that install-packages.sh was about to install.
remove_network_packages() {
  [ -s "$state/packages" ] || return 0
  packages=$(sort -u "$state/packages" | paste -sd ' ' -)
  if has wg && [ -n "$(live wg show interfaces 2>/dev/null)" ]; then
    say "left the packages $packages, which a deploy installed: another WireGuard interface uses them"
    return
  fi
  # shellcheck disable=SC2086  # package names
  purge 'the network tools' $packages
}
