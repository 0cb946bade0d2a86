# yaml-language-server: $schema=../schema/services.schema.json
# Every key of services.yml, with its meaning and default. A test checks that no key is missing.
# The file belongs next to hosts.yml, and a real one is much shorter.
# Quote strings that YAML would read as booleans, dates or other types.

# Services can connect to each other only if they share a network. The network `default` always exists.
networks:
  partners: {}
  back: {internal: true}         # gives no access to the internet or to the hosts

services:
  # The short form: a name (lowercase letters, digits and inner hyphens) and a command. It runs one instance on the
  # host's network. The worker monitors the process and restarts it.
  hello-world: [python3, -m, http.server, 8080]

  # The long form is a mapping, which accepts all other keys.
  web:
    # A list, or a string that is split with shell quoting rules. No shell runs it; if you need one, use [sh, -c, "…"].
    # The program is an absolute path or a name in PATH. Set either command or image.
    command: [/srv/web/bin/serve, --port, 8081]

    # The main port, for the health check and the domain. Each instance has its own address, so services can use the
    # same number. Other services connect to web:8081, or to any other port. Default: none.
    port: 8081
    networks: [default, back]    # default: [default]

    # The health check. An instance that keeps failing it is restarted. Use one of:
    #   http: /path   responds with 2xx (short form: `check: /health`)
    #   tcp: true     accepts a connection (short form: `check: tcp`); the default with a port
    #   exec: […]     a command exits with 0; it runs like the service, in its container if it has one
    #   ttl: true     the process is running (short form: `check: ttl`); the default without a port
    # All durations are seconds, or strings such as 500ms, 10s and 1m.
    check:
      http: /health
      interval: 2s               # at least 1s
      timeout: 1s
      restart_after: 2m          # how long the check may fail before a restart; default: 1m
      route: /                   # the page that an update must answer, or false; default: the path of its route

    # The service level objective. Drills send requests, and fail if it is not met.
    slo: {p99: 500ms, errors: 0.1%}

    # The number of instances, spread over the workers: a number (default: 1; 0 stops the service), `all` for one
    # per worker, or a range. `{min: 2, max: 6, cpu: 60}` scales to keep each instance near 60 percent of one core.
    replicas: 2
    near: orders                 # load balancers prefer the instances on the host of this database's leader

    # Run only on workers that have all these labels in hosts.yml. `host: w1` selects w1. Default: any worker.
    labels: {disk: ssd}

    # The environment, the user (default: a dedicated user for the service) and the resource limits.
    env:
      LOG_LEVEL: info
      WORKERS: 4                 # numbers are passed exactly as written
      DEBUG: "false"             # yes, no, true, false and null need quotes
      GREETING: ${GREETING:-Hello}  # from your environment or the .env next to this file; $$ is a literal $
      QUEUE_URL: amqp://web:${secret:QUEUE_PASSWORD}@queue  # a secret inside a value; see secrets below
    env_file: web.env            # a file with one NAME=value per line, or a list of files; env takes precedence
    # Secrets from the cluster's vault, set with `nexus secrets.set DB_PASSWORD`. Each is available as a file, here
    # /run/secrets/DB_PASSWORD, and if it is a single line, as an environment variable, here PGPASSWORD.
    # `[DB_PASSWORD]` uses the same name for both. secret_files provides only the files.
    secrets: {PGPASSWORD: DB_PASSWORD}
    secret_files: [TLS_KEY]
    # A command that runs once, on one worker, before the first instance of a new version. It runs like the service.
    # If it fails, the old version keeps running.
    release: [/srv/web/bin/migrate, up]
    release_timeout: 10m         # default: 5m
    # Files in or below this file's directory, and the paths at which they are mounted read-only.
    files: [web.conf:/etc/web/web.conf]
    user: www-data               # optionally with a group: app:www-data
    working_dir: /srv/web        # read-only, and can be in a home directory; default: a private writable directory
    memory: 256M                 # or 1G, or a number of MiB; a process that exceeds it is killed and restarted
    cpu: 0.5                     # cores
    pids_limit: 200              # the total of processes and threads
    depends_on: [db]             # must be healthy before a new version or its release command starts
    update: start-first          # or stop-first, the default with a writable volume or network: host
    auto_revert: true            # return to the previous version if a new one fails
    drain_timeout: 30s           # the time for open requests to finish before the stop signal
    stop_timeout: 10s            # the time between the stop signal and SIGKILL; default: 10s

    # The route: a DNS name that points to the load balancers, and a path prefix (default: `/`).
    # Two services can share a domain if their paths differ.
    domain: example.org
    path: /
    # Response headers, in addition to the load balancer's defaults. null removes a default header.
    headers:
      Content-Security-Policy: "default-src 'self'"
      X-Frame-Options: null
    timeout: 10s                 # how long the load balancer waits for the first byte; default: 1m
    max_body: 20M                # the maximum request body size; default: unlimited
    # Respond with 503 and the default page (true) or an HTML file next to this one, while the instances keep running.
    # `nexus service.maintenance web on` does the same without this key.
    maintenance: false

    # ports: additional ports for routes, or with another target (PORT:TARGET); append /udp for UDP.
    # publish: host ports that are forwarded to the service.
    # routes: additional domains, each routed to one of the ports.
    ports: [9000, 6000-6010/udp]
    publish:
      - 25565                    # open to everyone, on the workers that run the service
      - "127.0.0.1:9001:9000"    # only on this address of the worker
      - {port: 1883, allow_from: [203.0.113.0/24], via: loadbalancers}
    routes:
      - {domain: ws.example.org, port: 9000}
      - {domain: www.example.org}

  # A Docker image instead of a command. Docker is installed on the workers that need it.
  api:
    image: registry.example.org/api:1.4.2
    args: [serve, --workers, 2]  # default: the image's command
    port: 8082                   # as clients specify it
    target_port: 80              # in the container; default: the same as port
    networks: [partners, back]
    scheme: http                 # https if the program serves TLS itself, h2c for gRPC
    check: /health
    replicas: {min: 2, max: 6, cpu: 60}
    domain: [api.example.org, www.api.example.org]
    redirect: true               # redirect the other domains to the first; default: all of them serve the service
    path: /v1
    strip: true                  # remove /v1 before forwarding a request
    sticky: true                 # a cookie keeps each client on one instance
    compress: true               # compress text responses with zstd or gzip
    allow_from: [203.0.113.0/24] # the networks that can connect, also to the paths below
    basic_auth: {alice: ALICE_PASSWORD}  # each user, and the secret with the password
    tls: {certificate: api.pem, key: API_KEY}  # a custom certificate file, and the secret with its key
    share: {/v1/pay: billing}    # a path that another application can serve
    publish: ["2222:22"]         # HOST:CONTAINER
    release: [migrate]
    release_image: flyway/flyway:11  # the image for the release command; default: the service's image
    assets: /srv/public/assets   # a directory of the image; during a rollout, instances have the files of all versions

  # An image without a registry: your local Docker builds it, and the deploy uploads it over SSH. `build: .` sets only
  # the context. `image: NAME` with `local: true` uses an image that your Docker already has.
  store:
    build:
      context: store             # relative to this file
      dockerfile: Dockerfile     # relative to the context
      args: {RELEASE: "7"}       # build arguments; anyone with the image can read them, so do not pass secrets
      target: production         # the build stage; default: the last one
    release: [bin/migrate]
    release_target: tools        # the stage for the release command; default: the service's stage
    port: 8084
  tool:
    image: tool:1
    local: true

  # A mutable tag: each deploy resolves it, and all instances run that image. Default: a worker uses the image it has.
  nightly:
    image: registry.example.org/nightly:latest
    pull: always

  # Optional container settings, named as in Compose. `privileged` is not supported.
  tunnel:
    image: registry.example.org/tunnel:3
    entrypoint: [/usr/sbin/tunnel, --foreground]  # `args` are appended to it
    init: false                  # for an image that has its own init process
    stop_signal: SIGINT
    read_only: true              # only the tmpfs mounts are writable
    tmpfs: [/run, "/tmp:size=64m"]
    shm_size: 128M               # the size of /dev/shm; default: 64M
    ulimits:
      nofile: 65536
      memlock: {soft: -1, hard: -1}
    sysctls:
      net.ipv4.ip_forward: 1
    cap_drop: [ALL]
    cap_add: [NET_ADMIN]
    devices: [/dev/net/tun]
    group_add: [video]           # a group name in the image, or a GID
    dns: [192.0.2.53]            # for names other than those of services
    extra_hosts: ["printer:192.0.2.7", "host.docker.internal:host-gateway"]    # host-gateway is the container's host

  # The host's network allows one instance per host, and has no isolation. `network: none` leaves only loopback.
  discovery:
    image: registry.example.org/discovery:2
    network: host
    port: 8123

  # PostgreSQL, with a volume, generated passwords and scheduled dumps. The short form is `postgres: 17`.
  orders:
    postgres: {version: 17, parameters: {max_connections: 200}, extensions: [earthdistance]}
    replicas: 3                  # survives the loss of any host; default: 1

  # A database that you configure yourself.
  # Its volume is on one worker, and the service always runs there. The volume survives restarts, new
  # versions, and removal of the service from this file.
  db:
    image: postgres:16
    port: 5432
    networks: [back]
    aliases: [postgres]          # additional DNS names
    hostname: db1                # the container's host name, and also a DNS name
    # NAME:PATH mounts a named volume, and PATH:PATH a host directory. Append :ro for read-only. For a volume that all
    # workers mount at /var/lib/nexus-volumes/NAME (NFS), use {source: NAME, target: PATH, shared: true}.
    # `standby: true` in an entry keeps a copy on a second worker, where the service continues if its host is lost.
    # Responses to writes wait for that copy. With `standby: async` they do not, and a failover can lose the last ones.
    volumes:
      - source: data
        target: /var/lib/postgresql/data
        # Scheduled backups to repositories from hosts.yml. Only `every` and `keep` are required.
        backup: {every: 10m, keep: 30d, to: [offsite], live: false, drill: 1d, limit: 10M}
      - /etc/ssl/certs:/etc/ssl/certs:ro
    # The commands that backups and restores run in the container, instead of copying the volume's files.
    backup: [pg_dump, -U, postgres, app]
    restore: [psql, -U, postgres, -v, ON_ERROR_STOP=1, app]

  # A service with no port and an exec check. It has two minutes to pass the check for the first time.
  mailer:
    command: /srv/web/bin/mailer
    database: orders             # sets DATABASE_URL and depends_on
    check: {exec: [/srv/web/bin/mailer, status], start_period: 2m}

  # Your own program: a directory or tar archive next to this file, which the deploy uploads to the workers. The command
  # and working_dir can be relative to it. build runs on your machine before each plan and deploy.
  shop:
    source: ./dist
    build: [npm, run, build]
    command: [./bin/serve]

  # A static site: a directory or tar archive of public files that the load balancers serve. If the service also has a
  # command or an image, requests that match no file go to its instances.
  site:
    static: ./public
    static_allow: [examples/*.sql]
    spa: true                    # serve index.html for paths without a file
    domain: docs.example.org
    # A service in this file, such as Authelia, that authorizes each request. copy_headers are copied from its response.
    forward_auth: {service: web, uri: /auth/verify, copy_headers: [Remote-User]}

  # One instance on every worker.
  node-exporter:
    command: prometheus-node-exporter --web.listen-address=:9100
    network: host
    port: 9100
    replicas: all

  # A job runs to completion on one worker at each scheduled time. It has no port, check or replicas. The schedule uses
  # cron or systemd syntax (Mon..Fri 04:00). The short form, `schedule: "0 3 * * *"`, is in UTC.
  report:
    command: /srv/web/bin/report --yesterday
    schedule:
      cron: "0 3 * * *"          # minute, hour, day, month, weekday; or "@daily"
      time_zone: Europe/Berlin
      catch_up: true             # run once after a missed start; default: report the missed run and skip it
