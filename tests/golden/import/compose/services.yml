# Generated from compose.yml by inv service.import. Comments mark open decisions and unsupported settings.
#
# Before the first deploy:
#   inv secrets.set SECRET_KEY_BASE
#   inv secrets.set ADMIN_TOKEN
#   inv secrets.set POSTGRES_PASSWORD
#   keep this file next to settings.toml
#
# proxy: skipped: the load balancers replace it. Set domain and path on each service to match its configuration
# secrets: POSTGRES_PASSWORD, DATABASE_PASSWORD, CACHE_REQUIREPASS had the same value, and now share the secret
#   POSTGRES_PASSWORD
# variables: PUBLIC_NAME: not set, so empty as in Compose; set values in .env next to this file
#
# Ignored (not needed or built in): deploy.resources.reservations.memory, labels (traefik), logging, name, restart,
#   security_opt, x-logging.

services:
  web:
    # volumes: . is the build context, so the image replaces the mount at /app; writes do not persist
    # volumes: uploads starts empty, on the first worker that runs web
    # replicas: skipped: 2 instances cannot share the volume uploads, which is stored on one host; use 1, or all for
    #   separate data on every worker. If every worker sees the same data (NFS), use {source: uploads, target:
    #   /app/uploads, shared: true}
    image: ghcr.io/example/notes:${TAG:-latest}
    build: {target: prod}
    port: 3000
    check: {exec: [curl, -f, http://localhost:3000/health], interval: 30s, timeout: 5s, start_period: 180s}
    env:
      DATABASE_URL: postgres://notes:${secret:POSTGRES_PASSWORD}@db:5432/notes
      CACHE_URL: redis://cache:6379/0
      SEARCH_URL: http://search:80
      PUBLIC_NAME: ${PUBLIC_NAME:-}
      PRICE: 5$$
      LOG_LEVEL: info
      VERSION: 1.1
    volumes: [uploads:/app/uploads]
    secrets: [SECRET_KEY_BASE]
    files: [settings.toml:/app/settings.toml]
    memory: 512M
    cpu: 0.50
    depends_on: [db, cache]
    domain: [notes.example.org, www.notes.example.org]
    init: false

  admin:
    # environment: ADMIN_TOKEN was optional, but a secret cannot be empty; remove it if you do not use it
    image: example/admin:2
    env:
      NOTES: http://web:3000
    secrets: [ADMIN_TOKEN]
    publish: [3001:3000]
    init: false

  db:
    # volumes: ./pgdata was a project directory; it is now the volume db-pgdata, which starts empty
    # ports: [5432] was public and is now reachable only within the cluster. Set publish: [5432] to open it again
    image: postgres:16
    check: {exec: [sh, -c, "pg_isready -U $${POSTGRES_USER} || exit 1"], interval: 10s, timeout: 30s}
    env:
      POSTGRES_USER: notes
    volumes: [db-pgdata:/var/lib/postgresql/data]
    secrets: [POSTGRES_PASSWORD]
    ports: [5432]
    aliases: [notes-db]
    init: false

  cache:
    # volumes: its data was stored in the container and lost with it; it now uses the volume cache
    # args: contains a secret, which a shell now substitutes; the image must include sh
    image: redis:7
    args: [sh, -c, exec redis-server --requirepass "$POSTGRES_PASSWORD" --appendonly yes]
    volumes: [cache:/data]
    secrets: [POSTGRES_PASSWORD]
    init: false

  search:
    # privileged: it is equivalent to root on the host; list what the service needs under cap_add and devices
    image: example/search:1
    publish: [53/udp]
    init: false
