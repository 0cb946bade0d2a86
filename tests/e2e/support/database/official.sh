#!/bin/sh
# Start PostgreSQL with the variables that the official image documents. Like that image, the first start requires an
# empty data directory.
set -eu

main() {
  password=${POSTGRES_PASSWORD:-$(cat "$POSTGRES_PASSWORD_FILE")}
  user=${POSTGRES_USER:-postgres}

  if [ "$(id -u)" = 0 ]; then
    install -d -o postgres -g postgres -m 0700 "$PGDATA" /run/postgresql
    exec setpriv --reuid=postgres --regid=postgres --init-groups sh "$0"
  fi
  if [ ! -e "$PGDATA/PG_VERSION" ]; then
    echo "$password" | initdb --username="$user" --pwfile=/dev/stdin --encoding=UTF8 --locale="${LANG:-C.UTF-8}" --auth=trust
    echo 'host all all all scram-sha-256' >>"$PGDATA/pg_hba.conf"
    [ "$user" = postgres ] || echo "CREATE DATABASE $user" | postgres --single postgres
  fi
  exec postgres -c 'listen_addresses=*'
}

main "$@"
