# yaml-language-server: $schema=../schema/hosts.schema.json
# One public host with all roles, and two small workers behind it. There is only one manager: while m1 is down,
# the services on the workers keep running, but nothing is rescheduled.
# For a cluster that survives the loss of any host, see three-managers.yml.
cluster: krutrim
domain: krutrimseva.cbu.net        # must point at m1's public address before the first deploy, for HTTPS.
                                   # Once services are published, the domains in services.yml apply instead.

consul:
  version: "1.17.0"                # quoted, because YAML would read 1.20 as the number 1.2

hosts:
  # The cloud provider maps the public address to a private one. The mesh uses the private address, which is
  # detected automatically. Only SSH needs the public one.
  m1:
    ssh: 64.181.212.50
    roles: [manager, worker, loadbalancer]
    user: root
    primary: true

  # The workers have only private addresses, so SSH uses m1 as a jump host.
  w1: {ssh: 10.0.0.2, roles: [worker], address: 10.0.0.2, gateway: root@64.181.212.50}
  w2: {ssh: 10.0.0.3, roles: [worker], address: 10.0.0.3, gateway: root@64.181.212.50}
