# yaml-language-server: $schema=../schema/hosts.schema.json
# A host has three addresses, which can differ: the one that SSH connects to (ssh), the one on its network
# interface (address), and the one that other hosts use to reach it (advertise).
cluster: edge

defaults:
  user: ops
  key: ~/.ssh/edge_ed25519
  gateway: ops@jump.example.org:2222     # the jump host for the private hosts

hosts:
  # These hosts are in the private network behind the jump host. SSH and the mesh use the same address.
  m1: {ssh: 10.20.0.11, roles: [manager], address: 10.20.0.11}
  m2: {ssh: 10.20.0.12, roles: [manager], address: 10.20.0.12}
  m3: {ssh: 10.20.0.13, roles: [manager], address: 10.20.0.13}
  w1: {ssh: 10.20.0.21, roles: [worker], address: 10.20.0.21}

  # This host's provider maps the public address 203.0.113.7 to 172.31.5.7. The other hosts reach
  # its mesh port, 8302/udp, at the public one. SSH connects directly, on a custom port.
  w2:
    ssh: 203.0.113.7
    port: 2200
    gateway: none
    roles: [worker]
    address: 172.31.5.7
    advertise: 203.0.113.7

  # The mesh uses the private address. Clients and SSH use the public one.
  lb1: {ssh: 203.0.113.10, roles: [loadbalancer], address: 10.20.0.31, gateway: none}
