cluster: clouds

hosts:
  oracle:  # arm64, 24 GB
    ssh: 203.0.113.1
    user: ubuntu
    roles: [manager, worker, loadbalancer]
    firewall_coexist: true  # the image's iptables rules reject everything except SSH
  digitalocean:  # amd64, 1 GB
    ssh: 203.0.113.2
    user: root
    roles: [manager, worker, loadbalancer]
  linode:  # amd64, 1 GB
    ssh: 203.0.113.3
    user: root
    roles: [manager, worker, loadbalancer]

dns:
  zones: [example.org]
  rfc2136: {server: ns1.example.org, key: nexus, secret: "${secret:DNS_KEY}"}
  # Or, instead of rfc2136:
  # cloudflare: {token: "${secret:DNS_KEY}"}

# With two destinations, one is always at another provider than the database's leader.
backups:
  oracle: {host: oracle}
  linode: {host: linode, max_size: 10G}
