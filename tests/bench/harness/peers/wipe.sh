#!/bin/sh
# Restore a lab host to its state before the first deploy. Runs as root, outside the measured time.
# Removes everything listed in the Nexus Ops manifests, the mesh, and Consul and Caddy as installed by any of the tools.
set -eu
PATH=$PATH:/usr/sbin:/sbin

listed() { cat /var/lib/nexus/generations/*/manifest 2>/dev/null | sed -n "s/^$1	//p" | cut -f "$2" | sort -u; }

stop() {
  systemctl stop nexus-worker.service 'nexus-svc-*' 2>/dev/null || :
  systemctl stop 'nexus-netns@*' 2>/dev/null || :
  for unit in consul.service caddy.service nexus-recover.service $(listed unit 1); do
    systemctl kill --signal=KILL "$unit" 2>/dev/null || :
    systemctl disable --now "$unit" 2>/dev/null || :
  done
}

remove() {
  listed file 1 | while read -r path; do rm -f -- "$path"; done
  users="consul caddy $(listed user 1)"
  rm -rf /etc/consul.d /etc/caddy /etc/nexus /var/lib/consul /var/lib/caddy /var/lib/nexus /var/lib/nexus-* \
    /var/lib/private/nexus-svc-* \
    /run/nexus-* /run/wireguard/nexus-wg.* /run/systemd/system/nexus-svc-*
  rm -f /usr/local/bin/consul /usr/local/bin/caddy
  rm -f /etc/systemd/system/consul.service /etc/systemd/system/caddy.service /etc/systemd/system/nexus-*.service
  for user in $users; do
    if id -u "$user" >/dev/null 2>&1; then userdel "$user"; fi
  done
}

# Stopping the units leaves the rules, the bridge and the range's route in place. The range is only recorded in the unit file.
remove_network() {
  range=$(sed -n 's/^ExecStart=.* bridge [^ ]* //p' /etc/systemd/system/nexus-network.service 2>/dev/null) || :
  [ ! -e /run/docker.pid ] || docker network rm nexus >/dev/null 2>&1 || :
  for table in 'inet nexus' 'inet nexus-router' 'bridge nexus-router'; do nft "delete table $table" 2>/dev/null || :; done
  for device in nexus-wg nexus0; do
    ip link delete dev "$device" 2>/dev/null || ! ip link show dev "$device" 2>/dev/null
  done
  [ -z "$range" ] || ip route delete unreachable "$range" metric 1000 2>/dev/null || :
}

main() {
  stop
  remove_network
  remove
  systemctl daemon-reload
  systemctl reset-failed 2>/dev/null || :
  rm -rf /root/.ansible /home/*/.ansible
  sync -f /var/lib # so that the next run is not slowed by flushing earlier writes
}

main "$@"
