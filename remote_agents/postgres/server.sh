#!/bin/bash
# Prepare a PostgreSQL volume, run its server, and connect to it. It needs only the official image.
#
# usage: server.sh serve             run a single server
#        server.sh member            run a member of a replicated database; see member.py
#        server.sh check             succeed if the local server commits a transaction, and print like `inspect`
#        server.sh inspect           print a problem that no restart would fix, as `unusable: TEXT` or `unsafe: TEXT`
#        server.sh preflight [LIBC]  fail if a member could not start from the data, which a server with LIBC is using
#        server.sh dump | load       run backup.sh, for agents that do not send their own
#        server.sh psql | admin ...  run psql on the leader, as the owner or as the superuser
#
# In the volume:
#   pgdata/       the data directory; that of an adopted database moves here when it is replicated
#   .nexus-seed   the operator's permission to continue from this copy: `GENERATION`, `GENERATION new` or `single`
#   member        `GENERATION NAME`, while this is a member's copy
#   left          the last generation that it has left
#   founder       exists until the first member has created the etcd cluster
set -euo pipefail
shopt -s nullglob inherit_errexit

ADMIN=nexus_admin
MIN_FREE=$((16 << 20)) # bytes: one segment of the write-ahead log, as in member_handover.py
volume=$NEXUS_PG_VOLUME
owner=${POSTGRES_USER:-app}
database=${POSTGRES_DB:-$owner}
password=${POSTGRES_PASSWORD:-$(cat "${POSTGRES_PASSWORD_FILE:-/dev/null}")}
options=()

fail() {
  echo "error: $1" >&2
  exit 1
}

literal() { printf "'%s'" "${1//\'/\'\'}"; }
identifier() { printf '"%s"' "${1//\"/\"\"}"; }
read_file() { [ ! -e "$1" ] || cat "$1"; }

write_file() {
  echo "$2" >"$1.new"
  sync --file-system "$1.new" # everything that it vouches for must be on disk first
  mv "$1.new" "$1"
  sync "${1%/*}"
}

# Run the SQL on stdin, one statement per line, in the stopped data directory $1. This needs no role and records no password.
offline_sql() {
  postgres --single -D "$1" "${options[@]}" -c exit_on_error=on -c log_min_error_statement=panic -c log_statement=none \
    -c log_min_duration_statement=-1 -c log_checkpoints=off -c default_transaction_read_only=off \
    -c synchronous_standby_names= -c pg_stat_statements.track=none "${@:2}" template1
}

offline_is_true() {
  local output
  output=$(echo "SELECT $1 AS result" | offline_sql "$PGDATA") || exit 1
  [[ $output == *'result = "t"'* ]]
}

# Set PGDATA to where the data is, or else to where it belongs.
find_data() {
  local path
  for path in "$volume/pgdata" "${PGDATA:-}" "$volume" "$volume/data" "$volume"/[0-9]*/docker; do
    if [[ $path/ == "$volume"/* && -s $path/PG_VERSION ]]; then
      export PGDATA=$path
      return
    fi
  done
  export PGDATA=$volume/pgdata
}

has_data() { [ -s "$PGDATA/PG_VERSION" ]; }

check_compatibility() {
  local found
  libc=$(getconf GNU_LIBC_VERSION 2>/dev/null) || fail "the image must be based on Debian, not on Alpine"
  major=$(postgres --version | sed -E 's/^[^0-9]*([0-9]+).*/\1/')
  [ "$major" = "$NEXUS_PG_VERSION" ] || fail "the image has PostgreSQL $major, but services.yml specifies $NEXUS_PG_VERSION"
  has_data || return 0
  found=$(cat "$PGDATA/PG_VERSION")
  [ "$found" = "$major" ] || fail "the data is from PostgreSQL $found, but the image has $major; upgrade by dump and restore"
  found=$(read_file "$PGDATA/nexus-libc")
  found=${found:-${running_libc:-$libc}}
  [ "$found" = "$libc" ] || fail "the data was written with $found, but the image has $libc; use the same Debian release"
}

has_statistics() { [[ ${NEXUS_PG_RECIPE:-1} -ge 5 && -e /usr/lib/postgresql/$major/lib/pg_stat_statements.so ]]; }

# Print the list of libraries $1 with pg_stat_statements.
with_statistics() { if [[ $1 == *pg_stat_statements* ]]; then echo "$1"; else echo "${1:+$1,}pg_stat_statements"; fi; }

# Record slow statements and long lock waits, without their values. No object is created, so dumps do not change. These
# are in the data's own file, so that a new member copies them, and that the libraries which it already lists remain.
add_diagnostics() {
  local file=$PGDATA/postgresql.base.conf marker="# Added by Nexus Ops. postgres.parameters in services.yml override these."
  [ -e "$file" ] || file=$PGDATA/postgresql.conf
  has_statistics && [[ -e $file && -e $PGDATA/global/pg_control ]] && ! grep -qxF "$marker" "$file" || return 0
  local libraries
  libraries=$(postgres -C shared_preload_libraries -D "$PGDATA" -c "config_file=$file") || return 0
  write_file "$file" "$(cat "$file")
$marker
shared_preload_libraries = $(literal "$(with_statistics "$libraries")")
pg_stat_statements.track_utility = off # statements such as ALTER ROLE can contain a password
log_lock_waits = on
log_min_error_statement = fatal # otherwise each wait is logged with its statement's values"
}

# Patroni would ignore an invalid parameter, or retry forever. Only an exit reverts the deploy.
check_parameters() {
  local variable name
  # Most of the log is images of whole pages, and a continuous backup costs CPU for each byte. This needs PostgreSQL 15.
  if postgres -C port -D /tmp -c config_file=/dev/null -c wal_compression=lz4 >/dev/null 2>&1; then
    export NEXUS_PG_SET_wal_compression=${NEXUS_PG_SET_wal_compression:-lz4}
  fi
  if has_statistics && [ -v NEXUS_PG_SET_shared_preload_libraries ]; then
    NEXUS_PG_SET_shared_preload_libraries=$(with_statistics "$NEXUS_PG_SET_shared_preload_libraries")
  fi
  for variable in "${!NEXUS_PG_SET_@}"; do
    name=${variable#NEXUS_PG_SET_}
    options+=(-c "${name//__/.}=${!variable}")
  done
  if [ -e "$PGDATA/global/pg_control" ] && [ "$major" -ge 15 ]; then
    postgres -C shared_memory_size -c config_file=/dev/null "${options[@]}" >/dev/null # this also loads the libraries
  else
    postgres -C port -D /tmp -c log_min_messages=fatal -c config_file=/dev/null "${options[@]}" >/dev/null
  fi
}

create_database() {
  local staged=$volume/pgdata.new other
  other=$(find "$volume" -maxdepth 4 \( -path "$staged" -o -name .nexus-ops -o -name lost+found \) -prune \
    -o -name PG_VERSION -print -quit)
  [ -z "$other" ] || fail "the volume has other data in ${other%/*}; set PGDATA to use it, or restore a backup"
  rm -rf "$staged"
  xargs initdb -D "$staged" --username=$ADMIN --data-checksums --auth-local=trust --auth-host=scram-sha-256 \
    <<<"${POSTGRES_INITDB_ARGS:-}" >/dev/null
  echo 'host all all all scram-sha-256' >>"$staged/pg_hba.conf"
  {
    echo "CREATE ROLE $(identifier "$owner") LOGIN CREATEDB PASSWORD $(literal "$password")"
    [ "$database" = postgres ] || echo "CREATE DATABASE $(identifier "$database")"
    echo "ALTER DATABASE $(identifier "$database") OWNER TO $(identifier "$owner")"
  } | offline_sql "$staged" >/dev/null
  write_file "$staged/nexus-libc" "$libc"
  mv -T "$staged" "$PGDATA"
  sync "$volume"
}

# Check data that another entrypoint has created. With another C library, text indexes silently miss rows.
adopt_data() {
  local same="datcollversion IS NOT DISTINCT FROM pg_database_collation_actual_version(oid)"
  [ "$major" -ge 15 ] || same="EXISTS (SELECT FROM pg_collation WHERE collversion = '${libc#* }')"
  offline_is_true "(SELECT bool_and($same) FROM pg_database WHERE datallowconn)" ||
    fail "the data was written with another C library than the image's $libc; use the same Debian release, or dump and restore"
  offline_is_true "EXISTS (SELECT FROM pg_roles WHERE rolname = '$ADMIN')" ||
    echo "CREATE ROLE $ADMIN" | offline_sql "$PGDATA" >/dev/null
  write_file "$PGDATA/nexus-libc" "$libc"
}

# Once per list. A dump brings its own, perhaps in other schemas. The deploy reports a failure, so the server still starts.
# Single-user mode would assign OIDs that pg_dump takes as built in, so this starts a server that no client or check finds.
create_extensions() {
  local name names=${NEXUS_PG_EXTENSIONS:-} created=yes
  [[ -z ${NEXUS_ISOLATED:-} && $names != "$(read_file "$PGDATA/nexus-extensions")" ]] || return 0
  pg_ctl start --silent --timeout=600 -o "${options[*]@Q} -c listen_addresses= -c port=5433 -c synchronous_standby_names="
  for name in $names; do
    PGPASSWORD=$NEXUS_PG_ADMIN_PASSWORD psql --no-psqlrc --quiet -h /run/postgresql -p 5433 -U $ADMIN -d "$database" \
      -c 'SET search_path = public; SET default_transaction_read_only = off; SET statement_timeout = 0; SET ROLE NONE' \
      -c "CREATE EXTENSION IF NOT EXISTS $(identifier "$name") CASCADE" || created=
  done
  pg_ctl stop --silent --timeout=600 --mode=fast
  [ -z "$created" ] || write_file "$PGDATA/nexus-extensions" "$names"
}

prepare_data() {
  local role
  role="FROM pg_roles WHERE rolname = $(literal "$owner")"
  has_data || create_database
  # A server that has run on this data starts even if SQL has renamed or dropped either, because only SQL can repair that.
  if [[ ! -e $PGDATA/nexus-libc || -n ${NEXUS_ISOLATED:-} ]]; then
    offline_is_true "EXISTS (SELECT $role AND EXISTS (SELECT FROM pg_database WHERE datname = $(literal "$database")))" ||
      fail "the data has no role $owner or no database $database; set POSTGRES_USER and POSTGRES_DB to those that it has"
  fi
  [ -e "$PGDATA/nexus-libc" ] || adopt_data
  [ -z "$password" ] || offline_is_true "EXISTS (SELECT $role)" || password=
  # Restored files have the passwords of the database that they came from.
  {
    echo "ALTER ROLE $ADMIN SUPERUSER REPLICATION LOGIN PASSWORD $(literal "$NEXUS_PG_ADMIN_PASSWORD")"
    [ -z "$password" ] || echo "ALTER ROLE $(identifier "$owner") PASSWORD $(literal "$password")"
  } | offline_sql "$PGDATA" >/dev/null
  add_diagnostics
  create_extensions
}

# Turn a member's copy into plain data.
leave_generation() {
  local generation name
  [ -e "$volume/member" ] || return 0
  [[ -e $PGDATA/global/pg_control && ! -e $PGDATA/backup_label ]] || fail "this member's copy is incomplete"
  read -r generation name <"$volume/member"
  name=${name%-*}
  write_file "$volume/left" "$generation"
  [ ! -e "$PGDATA/postgresql.base.conf" ] || mv "$PGDATA/postgresql.base.conf" "$PGDATA/postgresql.conf"
  rm -rf "$PGDATA"/{patroni.dynamic.json,*.conf.backup} "$PGDATA"/pg_replslot/"${name//-/_}"_[123] "$volume"/{etcd,founder}
  # Crash recovery would stop at the last failover. Archive recovery replays all that a standby has received.
  [ ! -e "$PGDATA/standby.signal" ] || mv "$PGDATA/standby.signal" "$PGDATA/recovery.signal"
  offline_sql "$PGDATA" -c restore_command=false -c hot_standby=off </dev/null >/dev/null
  rm "$volume/member"
}

# Patroni must be able to replace the data directory without the etcd data. PG_VERSION moves last, so this can resume.
move_data() {
  if [ "$PGDATA" = "$volume" ]; then
    install -d -m 0700 "$volume/pgdata"
    find "$volume" -mindepth 1 -maxdepth 1 ! -name pgdata ! -name PG_VERSION ! -name '.nexus-*' ! -name lost+found \
      -exec mv -t "$volume/pgdata" {} +
    sync --file-system "$volume"
    mv "$volume/PG_VERSION" "$volume/pgdata"
  elif [ "$PGDATA" != "$volume/pgdata" ]; then
    mv -T "$PGDATA" "$volume/pgdata"
  fi
  PGDATA=$volume/pgdata
}

found_generation() {
  local rule="host replication $ADMIN all md5" # this method also accepts SCRAM
  has_data || [[ $seed == *' new' ]] || fail "the volume has no data to replicate"
  leave_generation
  prepare_data
  move_data
  grep -qxF "$rule" "$PGDATA/pg_hba.conf" || printf '\n%s\n' "$rule" >>"$PGDATA/pg_hba.conf"
  # ALTER SYSTEM would override Patroni.
  sed -i -E '/^(fsync|full_page_writes|synchronous_commit|synchronous_standby_names) /d' "$PGDATA/postgresql.auto.conf"
  rm -rf "$volume/etcd"
  touch "$volume/founder"
  write_file "$volume/member" "$NEXUS_PG_GENERATION $NEXUS_SERVICE"
}

open_volume() {
  if [ "$(id -u)" = 0 ]; then
    install -d -o postgres -g postgres /run/postgresql
    find "$volume" \( -name .nexus-ops -o -name lost+found \) -prune -o ! -user postgres -exec chown -h postgres: {} +
    exec setpriv --reuid=postgres --regid=postgres --init-groups env HOME=/run/postgresql bash "$0" "$1"
  fi
  cd "$volume"
  exec 9<.
  flock --nonblock 9 || fail "another server is using the volume"
  seed=$(read_file .nexus-seed)
  find_data
  [[ $PGDATA != "$volume" || ! -d pgdata ]] || move_data
  check_compatibility
  [ ! -d "$PGDATA" ] || chmod 00700 "$PGDATA"
  rm -f "$PGDATA/postmaster.pid" # in a new container, its process ID can belong to any program
  check_parameters
}

serve() {
  local retained
  [[ ! -e member || $seed == single ]] || fail "the volume has a member's copy, which may be stale; deploy with replicas: 3"
  [ "$seed" != single ] || has_data || fail "the volume has no data to continue from"
  leave_generation
  [ "$seed" != single ] || rm .nexus-seed
  prepare_data
  # Continuous backups read the log from the server's disk: 5 % of it, as in member_settings.py.
  retained=$(($(stat --file-system --format='%b * %S' "$volume") / 20 >> 20))
  options=(-c "wal_keep_size=$((retained < 128 ? 128 : retained > 1024 ? 1024 : retained))MB" "${options[@]}")
  # The sessions of a client that has gone, or whose host is lost, would otherwise keep their locks.
  exec postgres -c 'listen_addresses=*' -c client_connection_check_interval=5s \
    -c tcp_keepalives_idle=10 -c tcp_keepalives_interval=3 -c tcp_keepalives_count=3 "${options[@]}"
}

# The data is in use, so an empty data directory tests the parameters, the libraries and the shared memory.
preflight() {
  if [ "$(id -u)" = 0 ]; then
    running_libc=${1:-}
    find_data
    check_compatibility
    exec setpriv --reuid=postgres --regid=postgres --init-groups bash "$0" preflight
  fi
  export PGDATA=/tmp/preflight
  initdb --no-sync --auth=trust >/dev/null
  major=$NEXUS_PG_VERSION
  check_parameters
  pg_ctl start --silent --timeout=240 --log=/tmp/preflight.log -o "${options[*]@Q} -c port=5433 -c fsync=off" 2>/dev/null ||
    fail "$(grep -v ' LOG: ' /tmp/preflight.log)"
  pg_ctl stop --silent --mode=immediate
}

member() {
  local program=${0%/*}/member.py joined left
  if [ -n "${NEXUS_ISOLATED:-}" ]; then
    (python3 "$program" isolated 9<&- &)
    serve
  fi
  joined=$(read_file member | cut -d ' ' -f 1) left=$(read_file left)
  [[ -n $joined || ! $seed =~ ^[0-9]+$ || $seed -le $NEXUS_PG_GENERATION ]] || left=$seed # a restore is in progress
  [[ ${joined:-0} -le $NEXUS_PG_GENERATION && ${left:-0} -lt $NEXUS_PG_GENERATION ]] ||
    fail "the volume has newer data than this version of the service; run inv deploy"
  if [ "${seed% new}" = "$NEXUS_PG_GENERATION" ]; then
    [ "$joined" = "$NEXUS_PG_GENERATION" ] || found_generation
    rm .nexus-seed
  fi
  add_diagnostics
  exec python3 "$program" run
}

connect_to_leader() {
  export PGHOST=/run/postgresql PGUSER=$ADMIN PGPASSWORD=$NEXUS_PG_ADMIN_PASSWORD PGDATABASE=$database PGCONNECT_TIMEOUT=3
  if [[ -n ${NEXUS_PG_GENERATION:-} && -z ${NEXUS_ISOLATED:-} ]]; then
    export PGHOST=$PGHOST,$NEXUS_PG_NAME-1,$NEXUS_PG_NAME-2,$NEXUS_PG_NAME-3 PGTARGETSESSIONATTRS=primary
  fi
}

# The owner can set its database's search path, which must not choose the functions that the superuser calls.
query() { PGOPTIONS="-c search_path=pg_catalog" psql --no-psqlrc --quiet --no-align --tuples-only --set ON_ERROR_STOP=1 "$@"; }

# Only the local server counts. Debian's wrapper of psql would start Perl for each check.
local_query() { PATH=/usr/lib/postgresql/$NEXUS_PG_VERSION/bin:$PATH PGHOST=/run/postgresql PGTARGETSESSIONATTRS=any query "$@"; }

# Print the first of these databases that accepts connections, or else template1. A limit of -2 marks an interrupted DROP.
first_database() {
  local name
  for name; do
    [ -z "$(query -d template1 -c "SELECT 1 FROM pg_database
      WHERE datname = $(literal "$name") AND datallowconn AND datconnlimit <> -2" 2>/dev/null || echo unknown)" ] || break
    name=template1
  done
  echo "$name"
}

# The superuser must be able to repair a database that was renamed or dropped.
admin() {
  PGDATABASE=$(first_database "$database" postgres)
  [ "$PGDATABASE" = "$database" ] || echo "warning: the database $database is missing, so the default is $PGDATABASE" >&2
  exec psql "$@"
}

# Print the first stored setting with which a commit can be lost. The arguments are further options of psql.
unsafe_setting() {
  local safe=on,true,yes,1,remote_apply names=synchronous_commit,fsync,full_page_writes
  if [ -n "${NEXUS_PG_GENERATION:-}" ]; then names+=,synchronous_standby_names; else safe+=,local,remote_write; fi
  local_query -d postgres "$@" -c "SELECT format('ALTER %s SET %s = %L', target, name, setting) FROM (
      SELECT 'SYSTEM' AS target, name, setting FROM pg_file_settings WHERE sourcefile LIKE '%/postgresql.auto.conf'
      UNION SELECT coalesce(nullif(concat_ws(' IN ', 'ROLE ' || nullif(setrole, 0)::regrole, 'DATABASE ' || quote_ident(datname)),
        ''), 'ROLE ALL'), option_name, option_value
      FROM pg_db_role_setting LEFT JOIN pg_database ON oid = setdatabase, pg_options_to_table(setconfig)
    ) AS stored WHERE name = ANY('{$names}') AND lower(setting) <> ALL('{$safe}') ORDER BY 1 LIMIT 1"
}

# Log in as the application does. $1 is the output of `unsafe_setting`.
report_problem() {
  local blocks size inodes total output
  read -r blocks size inodes total < <(stat --file-system --format='%a %S %d %c' "$volume")
  if ((blocks * size < MIN_FREE || (total && !inodes))); then
    echo "unusable: its disk is full"
  elif ! output=$(PGPASSWORD=$password local_query -h 127.0.0.1 -U "$owner" -c 'SHOW default_transaction_read_only' 2>&1); then
    output=${output%%$'\n'*}
    output=${output#*failed: }
    echo "unusable: $owner cannot connect: ${output#FATAL:  }"
  elif [[ $output == *on ]]; then
    echo "unusable: default_transaction_read_only is on for $owner"
  elif [ -n "$1" ]; then
    echo "unsafe: $1"
  fi
}

# A server without a free connection still serves its clients, and a restart would bring no database back.
check() {
  local output
  if output=$(unsafe_setting -c "SELECT pg_logical_emit_message(true, 'nexus', '')" 2>&1); then
    report_problem "$(grep ^ALTER <<<"$output")"
  elif [[ $output == *'too many clients'* || $output == *'database "postgres"'* ]]; then
    report_problem ""
  else
    fail "${output%%$'\n'*}"
  fi
}

main() {
  case $1 in serve | member) open_volume "$1" ;; preflight) ;; *) connect_to_leader ;; esac
  case $1 in
    serve | member | check | preflight | admin) "$@" ;;
    inspect) report_problem "$(unsafe_setting 2>/dev/null)" ;;
    dump | load) exec bash "${0%/*}/backup.sh" "$@" ;;
    psql) PGUSER=$owner PGPASSWORD=$password exec psql "${@:2}" ;;
    *) exit 64 ;;
  esac
}

main "$@"
