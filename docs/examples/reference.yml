# yaml-language-server: $schema=../schema/hosts.schema.json
# Every key of hosts.yml, with what it means and what it is when left out. A real file is much shorter:
# see three-managers.yml. This page is checked: each key that the toolkit knows is named here.
# Addresses are those reserved for documentation, so nothing real answers.

# The cluster's name. Lower-case letters, digits, - and _. Also the name of its folder of keys and secrets on
# your machine: .nexus/<cluster> beside this file, or $NEXUS_STATE/<cluster>. Required.
cluster: prod

# Consul's name for the place the machines are in. Left out: the cluster's name.
datacenter: fra1

# A name that the load balancers answer (`/health`: ok, else 503), and get a certificate for, until the first service is
# published; from then on the `domain` of each service in services.yml counts. Left out: plain HTTP until then.
domain: example.org

# Which Consul to install: a released version, in quotes (1.8.7 is the oldest supported) …
consul:
  version: "1.22.7"

# … or a file on your machine instead. The same two keys, one of them, for Caddy (2.6.2 or newer).
caddy:
  binary: downloads/caddy      # relative paths start at this file's folder; ~/ is your home

# The hosts' firewall is set by the toolkit: one nftables table of its own. `false` leaves it to you.
firewall: true

# Another firewall on a host (a cloud image's iptables, a table of nftables of your own) may refuse what the toolkit's
# lets in. `true`: the deploy puts accepts of the toolkit's own in front of its rules, for the cluster's ports alone;
# `inv plan` shows them. Left out: it only tells. Not for firewalld.
firewall_coexist: true

# Certificates of the domains in services.yml. Public ones come from an ACME authority, which may want an address to
# write to; names that no public authority signs (.test, .internal, …) from Caddy's own CA; `internal: true`: all do.
# `authority` names an ACME authority of your own, which signs all of them. It is for clusters that users reach by a private
# network; the load balancers have to trust it.
https: {email: ops@example.org, internal: false, authority: "https://ca.example.org/acme/acme/directory"}

# Registries that want a password of those who pull, by their names in images; `docker.io` is Docker Hub. The password is the
# name of a secret: inv secrets.set GHCR_TOKEN
registries:
  ghcr.io: {username: me, password: GHCR_TOKEN}

# Proxies in front of the load balancers, such as a CDN's networks: the client that they name in X-Forwarded-For reaches
# the services. Left out: the client is whoever connects.
trusted_proxies: [198.51.100.128/25]

# Copies of Consul's state that every manager keeps, for inv snapshot.restore. Left out: one an hour, 24 of them.
snapshots: {every: 30m, keep: 48}

# Your consent that the cluster does a drill by itself, in UTC. Left out: it never does. It never does while anything is wrong.
drills: {schedule: "Sun 04:00", only: [kill-service, kill-primary]}

# Who is told when something is wrong: one way or more. ${secret:NAME} is in the vault: inv secrets.set NAME
alerts:
  webhook:
    url: https://hooks.example.org/nexus
    headers: {Authorization: "Bearer ${secret:HOOK_TOKEN}"}
    body: '{"summary": "{title}", "details": "{text}", "status": "{state}"}'   # left out: JSON with all of it
  ntfy: {url: https://ntfy.sh/my-topic, token: "${secret:NTFY_TOKEN}"}
  slack: {url: "https://hooks.slack.com/services/${secret:SLACK_HOOK}"}
  telegram: {token: "${secret:TELEGRAM_TOKEN}", chat: -1001234567890}
  email:
    server: smtp.example.org:587
    from: nexus@example.org
    to: [ops@example.org]
    user: nexus
    password: ${secret:SMTP_PASSWORD}
    tls: true                  # false: a server beside the hosts that knows none
  heartbeat: https://hc-ping.com/${secret:PING}   # called every minute while there is a primary and alerts get through
  repeat: 4h                   # until what lasts is told again
  # Of what; left out: of all of it, with these numbers. `false` turns one off.
  rules:
    {no_primary: 15s, host_dead: 10s, quorum: 10s, service_short: 60s, agent: 60s, disk: 85, certificate: 336h, snapshot: 3h,
     failover: true, loop: true, release: true, job: true, drift: true, drill: true}

# From where a Prometheus may scrape the hosts' metrics, at port 8303, with TLS and a token: inv metrics --prometheus FOLDER
# writes what it needs. Left out: only inv metrics reads them.
metrics_from: [203.0.113.7]

# From where SSH is let in. Leave it out for: from anywhere. Your own address must be among them.
admin_from: [203.0.113.0/24, 2001:db8::/48]

# What drills are held to, tighter than the toolkit's own promises (inv chaos.list --json names them): seconds from the
# fault, or from its undo, until all is well (recover_s) or until it was noticed (detect_s); requests that may fail.
promises:
  kill-service: {recover_s: 5, failed_requests: 10}

# SSH settings of every host that does not say otherwise. Leave out what ~/.ssh/config already says.
defaults:
  user: deploy                 # root, or a user with passwordless sudo
  port: 22
  key: ~/.ssh/id_ed25519       # the private key; left out: your agent, and what ssh_config says
  gateway: jump@198.51.100.9:2222   # one jump host, [user@]host[:port]; longer chains: ProxyJump in ssh_config
  known_hosts: known_hosts     # the host keys to trust; left out: ~/.ssh/known_hosts
  ssh_config: ssh_config       # another file than ~/.ssh/config; `none` for no such file at all

# The machines, by name (lower-case letters, digits and inner hyphens). Required.
hosts:
  m1:
    # Where ssh goes: an IP address, a DNS name, or an alias of ssh_config. Required.
    ssh: 198.51.100.1
    # What the machine does: manager, worker, loadbalancer; one or more, always a list. Required.
    # An odd number of managers; one must be there, three survive the loss of one.
    roles: [manager, worker]
    # The machine's own address in the cluster, never a loopback one. Left out: that of its default route.
    address: 10.0.0.1
    # What the other machines reach it by, where that differs (clouds with NAT). Left out: address.
    advertise: 198.51.100.1
    # These four as in defaults, for this machine only. `gateway: none` goes straight, whatever defaults says.
    user: root
    port: 2222
    key: ~/.ssh/m1_ed25519
    gateway: none
    # The manager that takes the lead when several could (`inv promote` moves it later). At most one; left out:
    # whichever comes first.
    primary: true
    # As above, for this machine only.
    firewall_coexist: false
    # Your own words about the machine. Text, so numbers and yes/no need quotes.
    labels: {disk: ssd, rack: "7"}

  # Most machines need no more than this.
  w1: {ssh: 198.51.100.4, roles: [worker]}
  lb1: {ssh: lb1.example.org, roles: [loadbalancer]}
