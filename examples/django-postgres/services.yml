services:
  web:
    build: .
    port: 8000
    replicas: 2
    domain: ${DOMAIN}  # from .env
    check: /health
    release: [python, manage.py, migrate, --no-input]
    depends_on: [db]
    assets: /app/staticfiles  # during a rollout, each instance has both versions' files
    secrets: [DB_PASSWORD, SECRET_KEY]
    env:
      DOMAIN: ${DOMAIN}

  db:
    image: postgres:17
    port: 5432
    volumes:
      - source: pgdata
        target: /var/lib/postgresql/data
        # backup: {every: 10m, keep: 30d, drill: 1d}  # requires `backups` in hosts.yml
    # Check over TCP: the temporary server of the first start listens only on a socket.
    check: {exec: [pg_isready, -h, 127.0.0.1, -U, guestbook]}
    secret_files: [DB_PASSWORD]
    env:
      POSTGRES_USER: guestbook
      POSTGRES_PASSWORD_FILE: /run/secrets/DB_PASSWORD
    # Saves only this database, without other users or their grants.
    backup: [pg_dump, -U, guestbook, --no-owner, --no-acl]
    restore: [psql, -U, guestbook, -q, -v, ON_ERROR_STOP=1]
