#!/bin/sh
# Set up this host's part of the cluster network from files on disk. Nothing here depends on Consul.
#
# usage: network.sh bridge ADDRESS RANGE             create the bridge with the host's address
#        network.sh mesh ADDRESS RANGE NAME PORT     create the WireGuard interface, and supervise it until stopped
#        network.sh reload ADDRESS RANGE NAME PORT   apply a changed key or peer list without dropping other sessions
# ADDRESS is the host's address in the cluster network RANGE, and NAME is its name in the peer list.
#
# mesh.peers has a line `NAME PUBLIC_KEY SUBNET ENDPOINT...` for each host. While a peer has no handshake, its endpoints are
# tried in turn. The working ones are saved, so that a restart reconnects at once, also to a peer behind NAT.
set -eu
umask 077
LC_ALL=C
PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin
export LC_ALL PATH

bridge=nexus0
device=nexus-wg
peers=${CONFIGURATION_DIRECTORY:-/etc/nexus}/mesh.peers
key=${CONFIGURATION_DIRECTORY:-/etc/nexus}/secret-mesh-key
saved=${STATE_DIRECTORY:-/var/lib/nexus-mesh}/endpoints   # lines of `WORKING_ENDPOINT PEER_LINE`

# The address is on a bridge, so that it outlives the WireGuard interface and exists on a single host too.
# Its MAC address would otherwise change with its ports. The router's rules expect this one.
create_bridge() {
  ip link show dev "$bridge" >/dev/null 2>&1 || ip link add name "$bridge" type bridge
  # A host that was left out of hosts.yml for a while can return with another subnet.
  case "$(ip -4 -o address show dev "$bridge")" in '' | *" $address/24 "*) ;; *) ip -4 address flush dev "$bridge" ;; esac
  # While the mesh is down, its packets must not follow the default route unencrypted.
  # systemd-networkd deletes unknown routes when it restarts, unless their protocol is `kernel`.
  ip -batch - <<END
address replace $address/24 dev $bridge
link set dev $bridge address 02:4e:58:00:00:01 mtu $(mesh_mtu) up
route replace unreachable $range proto kernel metric 1000
END
}

# Print the smallest MTU of the physical and the default interfaces, less WireGuard's 80 bytes, within 1280 to 1420.
mesh_mtu() {
  smallest=1500
  default=$(awk '$2 == "00000000" && $8 == "00000000" { print $1; exit }' /proc/net/route)
  for link in /sys/class/net/*; do
    [ -e "$link/device" ] || [ "${link##*/}" = "$default" ] || continue
    if read -r mtu <"$link/mtu" && [ "$mtu" -lt "$smallest" ]; then smallest=$mtu; fi
  done
  echo $((smallest < 1360 ? 1280 : smallest - 80))
}

# Print the arguments of `wg set` that make the interface's peers, read from stdin, match the peer list.
peer_arguments() {
  awk -v self="$name" -v peers="$peers" -v saved="$saved" '
    BEGIN { while ((getline < saved) > 0) working[substr($0, length($1) + 2)] = $1 }
    { active[$1] }
    END {
      while ((getline < peers) > 0) {
        if (/^#/ || NF < 3 || $1 == self) continue
        delete active[$2]
        endpoint = ($0 in working) ? working[$0] : $4
        additions = additions " peer " $2 " allowed-ips " $3 " persistent-keepalive 25" (endpoint ? " endpoint " endpoint : "")
      }
      for (old in active) print "peer", old, "remove"
      print additions
    }'
}

# The key goes through a pipe. Opening /dev/stdin would open a redirected file again under its real name, and Ubuntu's
# AppArmor profile lets `wg` read only /etc/wireguard.
load_peers() {
  private_key=$(cat "$key")
  : "${private_key:?$key is empty}"   # `wg` would remove the interface's key
  arguments=$(wg show "$device" peers | peer_arguments)
  set -f   # an IPv6 endpoint looks like a pattern
  # shellcheck disable=SC2086  # many arguments
  printf '%s\n' "$private_key" | wg set "$device" private-key /dev/stdin $arguments
  set +f
}

# Peers are added last, because each one immediately gets a handshake. NAT for containers uses the interface's address.
configure() {
  wg set "$device" listen-port "$port"
  ip -batch - <<END
address replace $address/32 dev $device
link set dev $device mtu $(mesh_mtu) up
route replace $range dev $device proto kernel src $address
END
  load_peers
  [ -z "${NOTIFY_SOCKET:-}" ] || systemd-notify --ready
}

# Read `wg show dump`. Print `save LINE` for each connected peer, and the arguments of `wg set` for the others.
# With keepalives, a working link has a handshake every 2 minutes.
review_peers() {
  awk -v self="$name" -v peers="$peers" -v round="$1" -v now="$(date +%s)" '
    NR > 1 { endpoint[$1] = $3; handshake[$1] = $5 }
    END {
      while ((getline < peers) > 0) {
        if (/^#/ || $1 == self || !($2 in endpoint)) continue
        if (now - handshake[$2] < 150) print "save", endpoint[$2], $0
        else if (NF > 3) print "peer", $2, "endpoint", $(4 + round % (NF - 3))
      }
    }'
}

# WireGuard repeats a handshake every 5 s, so each endpoint gets at least one attempt. Fails if the interface disappears.
supervise() {
  round=0
  written=
  while sleep 6; do
    round=$((round + 1))
    dump=$(wg show "$device" dump)
    working=
    set --
    while read -r kind first second third; do
      case "$kind" in
        save) working="$working$first $second $third
" ;;
        peer) set -- "$@" peer "$first" "$second" "$third" ;;
      esac
    done <<END
$(printf '%s\n' "$dump" | review_peers "$round")
END
    [ $# -eq 0 ] || wg set "$device" "$@" || :
    if [ "$working" != "$written" ] && printf '%s' "$working" >"$saved.new" && mv "$saved.new" "$saved"; then
      written=$working
    fi
  done
}

# Not with `wg`: it deletes a socket that does not listen yet, and wireguard-go then exits. The flag means listening.
wait_for_interface() {
  tries=500
  until grep -q " 00010000 .*/wireguard/$device.sock$" /proc/net/unix; do
    tries=$((tries - 1))
    [ "$tries" -gt 0 ]
    sleep 0.02
  done
}

# Without the kernel's module, wireguard-go becomes the main process, so that systemd restarts the unit when it dies.
run_mesh() {
  create_bridge
  ip link delete dev "$device" 2>/dev/null || :
  if ip link add name "$device" type wireguard 2>/dev/null; then
    configure
    supervise
    return 1
  fi
  if ! program=$(command -v wireguard-go || command -v wireguard); then
    echo "the kernel has no WireGuard, and the package wireguard-go is not installed" >&2
    return 1
  fi
  (
    trap 'kill $$' EXIT
    wait_for_interface
    configure
    supervise
  ) &
  WG_PROCESS_FOREGROUND=1 exec "$program" -f "$device"
}

main() {
  address=$2
  range=$3
  name=${4:-}
  port=${5:-}
  case "$1" in
    bridge) create_bridge ;;
    mesh) run_mesh ;;
    reload) load_peers ;;
    *) exit 64 ;;
  esac
}

main "$@"
