# yaml-language-server: $schema=../schema/services.schema.json
# Every key of services.yml, with what it means and what it is when left out. The file stands beside hosts.yml; a real
# one is much shorter. This page is checked: each key that the toolkit knows is named here.
# Text is never guessed at: values that YAML would read as yes/no, dates or the like need quotes.
services:
  # The short form: a name (lower-case letters, digits and inner hyphens) and a command, program first. One instance,
  # without a port; the worker that runs it vouches for its process and brings it back.
  hello-world: [python3, -m, http.server, 8080]

  # The same as a mapping, which has room for the rest.
  web:
    # What to run: a list, or one text that is split as a shell would. No shell runs it; where you need one, write
    # [sh, -c, "…"]. The program is a path from / on, or a name found in PATH. This, or image.
    command: [/srv/web/bin/serve, --port, 8081]

    # Where it listens: on every host that gets it, so no two services share a port. A worker opens it to the other
    # hosts of the cluster only. Left out: it listens nowhere.
    port: 8081

    # How the cluster learns that an instance is well; one that stays unwell is restarted. One of:
    #   http: /path   answers with 2xx (short: `check: /health`)
    #   tcp: true     takes a connection (short: `check: tcp`); what you get when a port is there and no check
    #   exec: […]     a command ends with 0; it runs as the service does, in its container where it has one
    #   ttl: true     its process is there (short: `check: ttl`); what you get without a port
    # Durations here and below are seconds, or text such as 500ms, 10s, 1m.
    check:
      http: /health
      interval: 2s               # at least 1s
      timeout: 1s

    # What users are to get. Drills send requests, and fail where it is less.
    slo: {p99: 500ms, errors: 0.1%}

    # How many instances, each on another worker. A number (1 when left out, 0 for none now), `all` for one on every
    # worker, or bounds: `{min: 2, max: 6, cpu: 60}` keeps each instance near 60 percent of one core.
    replicas: 2

    # Which workers may run it: those that have all these labels in hosts.yml. `host: w1` is w1 itself. Left out: any.
    labels: {disk: ssd}

    # The process's environment, its user (left out: one made for this service alone) and its limits.
    env:
      LOG_LEVEL: info
      WORKERS: 4                 # numbers arrive as you write them
      DEBUG: "false"             # yes, no, true, false and null need quotes
      GREETING: ${GREETING:-Hello}  # from your environment, or .env beside this file; $$ is a dollar
      QUEUE_URL: amqp://web:${secret:QUEUE_PASSWORD}@queue  # a secret in the midst of a value; see secrets below
    env_file: web.env            # more of them, NAME=value in each line; or a list of files. env goes first
    # Passwords and keys: names in the cluster's vault, set with `inv secrets.set DB_PASSWORD`. Each arrives as the file
    # /run/secrets/DB_PASSWORD and (one line only) as an environment variable, here PGPASSWORD; as both of one name
    # with `[DB_PASSWORD]`. secret_files: as files alone.
    secrets: {PGPASSWORD: DB_PASSWORD}
    secret_files: [TLS_KEY]
    # What runs once before a new version's first instance, on one worker, as the service does. While it fails, the old
    # version goes on.
    release: [/srv/web/bin/migrate, up]
    release_timeout: 10m         # 5m when left out
    # Files beside this one, or in a folder here, and where the service finds them, read-only.
    files: [web.conf:/etc/web/web.conf]
    user: www-data               # with a group if need be: app:www-data
    working_dir: /srv/web        # where it starts; seen read-only, in a home too. Left out: a folder of its own, to write to
    memory: 256M                 # or 1G, or a number of M; more than that, and it is killed and restarted
    cpu: 0.5                     # cores
    pids_limit: 200              # processes and threads together
    stop_timeout: 10s            # from being asked to stop to being killed; 10s when left out

    # Where the load balancers offer it: a DNS name that leads to them, and a prefix of the path (`/`, so all of it,
    # when left out). Two services may share a domain, not a domain and a path.
    domain: example.org
    path: /
    # The answers' headers, on top of the balancer's own; null takes one of those away.
    headers:
      Content-Security-Policy: "default-src 'self'"
      X-Frame-Options: null
    timeout: 10s                 # the balancer waits so long for the first byte; 10s when left out
    max_body: 20M                # the largest request; any size when left out
    # 503 with a page of the balancers', or with a file of HTML beside this one, while the instances go on.
    # `inv service.maintenance web on` and `off` write it.
    maintenance: false

    # More ports, open to the cluster as `port` is, with /udp where it is not TCP; and ports that are open to everyone, on
    # the hosts that may run it. What publishes is changed in place. More domains, each to one of the ports.
    ports: [9000, 6000-6010/udp]
    publish: [25565]
    routes:
      - {domain: ws.example.org, port: 9000}
      - {domain: www.example.org}

  # A Docker image instead of a command. The engine is installed on workers that need it.
  api:
    image: registry.example.org/api:1.4.2
    args: [serve, --workers, 2]  # in place of the image's own command; left out: that one
    port: 8082                   # on the host …
    target_port: 80              # … and in the container; the same when left out
    scheme: http                 # https where the program has a certificate of its own and speaks that
    check: /health
    replicas: {min: 2, max: 6, cpu: 60}
    domain: [api.example.org, www.api.example.org]
    redirect: true               # the other domains lead to the first; left out, each of them offers it
    path: /v1
    strip: true                  # the service gets requests without /v1
    compress: true               # text goes to users with zstd or gzip
    allow_from: [203.0.113.0/24] # who may connect; left out: everyone
    basic_auth: {alice: ALICE_PASSWORD}  # who may come in, and the secret that is the password
    tls: {certificate: api.pem, key: API_KEY}  # a certificate of your own: a file beside this one, its key a secret
    publish: ["2222:22"]         # on the host, then in the container
    release: [migrate]
    release_image: flyway/flyway:11  # in which the release runs; left out: the service's own
    assets: /srv/public/assets   # a folder of the image: while a version rolls, each instance has the files of the others, too

  # An image that no registry has: your own Docker builds it, and it goes to the workers over SSH. `build: .` is short for the
  # folder alone; with `image: NAME` and `local: true` it is one that your Docker has already.
  store:
    build:
      context: store             # from this file's folder on
      dockerfile: Dockerfile     # from there on
      args: {RELEASE: "7"}       # of its ARGs; no passwords: whoever has the image can read them
      target: production         # the stage; the last one when left out
    release: [bin/migrate]
    release_target: tools        # the stage in which the release runs; left out: the service's own
    port: 8084
  tool:
    image: tool:1
    local: true

  # A tag that moves: each deploy asks what it stands for, and all instances get that. Left out: a worker keeps what it has.
  nightly:
    image: registry.example.org/nightly:latest
    pull: always

  # What containers may need besides, in Compose's words. All of it can be left out; there is no `privileged`.
  tunnel:
    image: registry.example.org/tunnel:3
    entrypoint: [/usr/sbin/tunnel, --foreground]  # the program; `args` follow it
    init: false                  # for an image that brings its own first process
    stop_signal: SIGINT
    read_only: true              # it writes to its tmpfs only
    tmpfs: [/run, "/tmp:size=64m"]
    shm_size: 128M               # of /dev/shm; 64M when left out
    ulimits:
      nofile: 65536
      memlock: {soft: -1, hard: -1}
    sysctls:
      net.ipv4.ip_forward: 1
    cap_drop: [ALL]
    cap_add: [NET_ADMIN]
    devices: [/dev/net/tun]
    group_add: [video]           # a group of the image, or its number
    dns: [192.0.2.53]            # in place of the host's name servers
    extra_hosts: ["printer:192.0.2.7", "host.docker.internal:host-gateway"]    # that is its host

  # In the host's own network: the port is where the program itself listens.
  discovery:
    image: registry.example.org/discovery:2
    network: host
    port: 8123

  # A database. Its volume is on one worker, where it then always runs; it survives restarts and new versions, and leaving
  # this file.
  db:
    image: postgres:16
    port: 5432
    # NAME:PATH is a volume of that name, PATH:PATH a folder of the host; :ro at the end: only to be read. One that all
    # workers see under /var/lib/nexus-volumes/NAME (NFS) is {source: NAME, target: PATH, shared: true}.
    volumes:
      - data:/var/lib/postgresql/data
      - /etc/ssl/certs:/etc/ssl/certs:ro
    # What volume.backup and volume.restore run in the container, in place of copying a volume's files.
    backup: [pg_dump, -U, postgres, app]
    restore: [psql, -U, postgres, -v, ON_ERROR_STOP=1, app]

  # One without a port that a command checks, and that may take two minutes until it passes for the first time.
  mailer:
    command: /srv/web/bin/mailer
    check: {exec: [/srv/web/bin/mailer, status], start_period: 2m}

  # A program of your own: a folder beside this file, or a tar, which the deploy brings to the workers. Program and
  # working_dir may lie in it. build makes it, on your machine, before each plan and deploy.
  shop:
    source: ./dist
    build: [npm, run, build]
    command: [./bin/serve]

  # Files that the load balancers serve themselves: a folder beside this file, or a tar, of what everyone may read. Here they are
  # the whole service. Beside a command or an image, what is a file there is served, and all else goes to the instances.
  site:
    static: ./public
    domain: docs.example.org
    # A service of this file that is asked whether each request may pass, such as Authelia; headers of its answer go on with it.
    forward_auth: {service: web, uri: /auth/verify, copy_headers: [Remote-User]}

  # One on every worker.
  node-exporter:
    command: prometheus-node-exporter --web.listen-address=:9100
    port: 9100
    replicas: all

  # A job: it runs once at each due time, on one worker, and ends by itself. No port, no check, no replicas. In cron's words,
  # or systemd's (Mon..Fri 04:00); by UTC when it is one text, as here: `schedule: "0 3 * * *"`.
  report:
    command: /srv/web/bin/report --yesterday
    schedule:
      cron: "0 3 * * *"          # minute, hour, day, month, weekday; or "@daily"
      time_zone: Europe/Berlin
      catch_up: true             # one that nobody could begin in time runs later, once; left out: it is told, and not run
