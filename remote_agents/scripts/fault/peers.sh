# Validate PEER addresses and find the SSH ports, for the families that disrupt this host's network.

is_address() {
  case "$1" in *[!0-9.]* | .* | *. | *..* | 0.* | 127.*) return 1 ;; esac
  oldifs=$IFS
  IFS=.
  # shellcheck disable=SC2086  # four numbers
  set -- $1
  IFS=$oldifs
  [ $# -eq 4 ] || return 1
  for octet in "$@"; do is_integer "$octet" && [ "$octet" -le 255 ] || return 1; done
}

peers_check() {
  [ $# -gt 0 ] || refuse "at least one PEER is required"
  for peer in "$@"; do is_address "${peer%/24}" || refuse "$peer is not an IPv4 address of another host"; done
}

# Print the ports that stay open for the operator: 22, the port of this connection, and every port that sshd listens on.
ssh_ports() {
  listen_ports=$(sshd -T 2>/dev/null | sed -n 's/^port //p' || :)
  connection=${SSH_CONNECTION:-}
  for port in 22 ${connection##* } $listen_ports; do printf '%s\n' "$port"; done | sort -un | paste -sd , -
}
