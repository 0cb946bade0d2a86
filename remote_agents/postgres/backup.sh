#!/bin/bash
# Back up a PostgreSQL server, restore a backup, and verify the result. It runs in the database's container.
#
# A deployed database keeps its own programs, so the agents and the operator send this script. It must suit every recipe.
#
# usage: backup.sh dump                 print all roles and databases as input for psql
#        backup.sh load [EXTENSION...]  read a dump into a new server, with the extensions that an older dump may lack
#        backup.sh verify               log in as the owner, and print the numbers of tables and rows in all databases
#        backup.sh position TAIL        print the state of the write-ahead log (WAL); see nexus_agents/backups/wal.py
#        backup.sh wal TAIL SEGMENT...  print a tar archive of these segments, of which the last is TAIL
#        backup.sh boundary END SEGMENT...  describe a batch that ends at END, which is the end of one of these segments
#        backup.sh idle START END SEGMENT...  print `true` if the WAL from START to END changes no data, or else `false`
#        backup.sh base START           print a base backup that needs no WAL from before START, as a tar archive
#        backup.sh extract FILE         read base.tar or wal.tar into a volume that no server is using
#        backup.sh recover TIME TIMELINE END  replay the extracted WAL up to a Unix time, and leave a stopped, plain database
#
# START and END are positions in the WAL, in bytes.
# A drill limits `load` with NEXUS_PG_SPACE (bytes) and NEXUS_PG_WORK_MEMORY (KiB).
set -euo pipefail
shopt -s inherit_errexit

EXIT_DAMAGED=65 EXIT_NO_MEMORY=71 EXIT_NO_SPACE=73 EXIT_UNSUITABLE=78 # as in nexus_agents/backups/postgres.py
HEADER='-- Nexus Ops dump. Size of the databases in bytes: '
ENTRY='^-- (Data for )?Name: .*; Type: ' # pg_dump's comment before each object
FOOTER='^-- PostgreSQL database dump complete'
TIME='[0-9]+-[0-9]+-[0-9]+ [0-9:.]+ UTC' # as pg_waldump prints it
# A connection limit of -2 marks a database whose DROP was interrupted.
DATABASES="pg_database WHERE datallowconn AND datconnlimit <> -2 AND datname !~ '^(template[01]|nexus_drill_[0-9a-f]{8})$'"
owner=${POSTGRES_USER:-app}
database=${POSTGRES_DB:-$owner}

fail() {
  echo "error: $1" >&2
  exit "${2:-1}"
}

query() {
  psql --no-psqlrc --quiet --no-align --tuples-only --set ON_ERROR_STOP=1 --set "owner=$owner" --set "database=$database" "$@"
}

# Run the arguments with PGDATABASE set to each database except the application's.
in_other_databases() {
  local name
  query --record-separator-zero -c "SELECT datname FROM $DATABASES AND datname <> current_database() ORDER BY 1" |
    while IFS= read -r -d '' name; do PGDATABASE=$name "$@" </dev/null; done
}

# Print the options of CREATE DATABASE. Each major version has other columns for them.
creation_options() {
  query <<'SQL'
SELECT concat_ws(' ',
  format('TEMPLATE template0 ENCODING %L LC_COLLATE %L LC_CTYPE %L', pg_encoding_to_char(encoding), datcollate, datctype),
  'LOCALE_PROVIDER ' || provider,
  upper(provider) || '_LOCALE ' || quote_literal(coalesce(fields->>'datlocale', fields->>'daticulocale')),
  'ICU_RULES ' || quote_literal(fields->>'daticurules'))
FROM pg_database, to_jsonb(pg_database) AS fields,
  jsonb_extract_path_text('{"c": "libc", "i": "icu", "b": "builtin"}', fields->>'datlocprovider') AS provider
WHERE datname = current_database()
SQL
}

# Two lines for `load`. They change nothing, so plain psql can read the dump into an existing database.
dump_header() {
  local options
  options=$(creation_options)
  query --set "options=$options" <<SQL
SELECT '$HEADER' || sum(pg_database_size(oid)) FROM $DATABASES;
SELECT format('SELECT %L AS nexus_source \\gset',
  jsonb_build_object('options', :'options', 'owner', :'owner', 'roles', jsonb_agg(rolname))) FROM pg_roles;
SQL
}

# The target may already have any role, and keeps its own passwords for the owner and the superuser.
# The roles' settings, which can span lines, are left to `dump_settings`.
dump_roles() {
  local role
  role=$(query <<<"SELECT quote_ident(:'owner')")
  # shellcheck disable=SC2016 # SQL's quotes
  pg_dumpall --roles-only | grep -avF -e "ALTER ROLE $PGUSER WITH " -e "ALTER ROLE $role WITH " | LC_ALL=C sed -E '
    /^ALTER ROLE (\w+|("[^"]*")+) SET / {
      :more
      /^("[^"]*"|\x27[^\x27]*\x27|[^"\x27])*;$/ d
      N
      b more
    }
    s/^CREATE ROLE .*;$/DO $role$ BEGIN & EXCEPTION WHEN duplicate_object THEN END $role$;/
    s/^(GRANT .*) GRANTED BY .*;$/\1;/'
  query <<'SQL'
SELECT concat_ws(' ', 'ALTER ROLE', quote_ident(rolname), 'LOGIN', CASE WHEN rolsuper THEN 'SUPERUSER' END,
  CASE WHEN rolcreatedb THEN 'CREATEDB' END, CASE WHEN rolcreaterole THEN 'CREATEROLE' END,
  CASE WHEN rolreplication THEN 'REPLICATION' END, CASE WHEN rolbypassrls THEN 'BYPASSRLS' END,
  CASE WHEN NOT rolinherit THEN 'NOINHERIT' END, 'CONNECTION LIMIT', rolconnlimit, ';')
FROM pg_roles WHERE rolname = :'owner'
SQL
}

# 0.5.0 created extensions in single-user mode. Their OIDs are below 16384, so pg_dump omits them as built in.
# They belong after the schemas, and before the extensions that may require them.
dump_objects() {
  local omitted line
  omitted=$(query -c "SELECT format('CREATE EXTENSION IF NOT EXISTS %I WITH SCHEMA %s;', extname, extnamespace::regnamespace)
    FROM pg_extension WHERE oid < 16384 AND extname <> 'plpgsql' ORDER BY oid")
  pg_dump --no-tablespaces | {
    LC_ALL=C
    while [ -n "$omitted" ] && IFS= read -r line; do
      if [[ $line =~ $ENTRY|$FOOTER && ! $line =~ Type:\ (SCHEMA|COMMENT|SECURITY\ LABEL)\; ]]; then
        printf '%s\n' "$omitted"
        omitted=
      fi
      printf '%s\n' "$line"
    done
    cat
  }
}

# The statements use psql's DBNAME, because the target's database may have another name.
dump_properties() {
  query <<'SQL'
SELECT concat_ws(E';\n',
  CASE WHEN datname <> 'postgres' OR datdba <> 10 THEN 'ALTER DATABASE :"DBNAME" OWNER TO ' || datdba::regrole END,
  format('ALTER DATABASE :"DBNAME" CONNECTION LIMIT %s IS_TEMPLATE %s', datconnlimit, datistemplate::text),
  'COMMENT ON DATABASE :"DBNAME" IS ' || quote_literal(shobj_description(oid, 'pg_database')),
  CASE WHEN datacl IS NOT NULL THEN 'REVOKE ALL ON DATABASE :"DBNAME" FROM PUBLIC, ' || datdba::regrole END,
  (SELECT string_agg(format('GRANT %s ON DATABASE :"DBNAME" TO %s%s', privilege_type,
    coalesce(nullif(grantee, 0)::regrole::text, 'PUBLIC'), CASE WHEN is_grantable THEN ' WITH GRANT OPTION' END), E';\n')
    FROM aclexplode(datacl)), '')
FROM pg_database WHERE datname = current_database()
SQL
}

# Print the stored settings of the current `database`, or of the whole `server`. They affect only later sessions.
# Another version or image may reject one, which must not cost the data. The items of a list are quoted separately.
dump_settings() {
  query --set "scope=$1" <<'SQL'
SELECT format('DO %L;', format(
  $$BEGIN EXECUTE %L || %s || %L; EXCEPTION WHEN OTHERS THEN RAISE WARNING 'the setting %% was not restored: %%', %L, SQLERRM; END$$,
  'ALTER ROLE ' || coalesce(nullif(setrole, 0)::regrole::text, 'ALL'),
  CASE WHEN setdatabase = 0 THEN $$''$$ ELSE $$' IN DATABASE ' || quote_ident(current_database())$$ END,
  format(' SET %I TO %s', option_name, coalesce(items, quote_literal(option_value))),
  concat(option_name, ' of ' || nullif(setrole, 0)::regrole, ' in ' || datname)))
FROM pg_db_role_setting LEFT JOIN pg_database ON oid = setdatabase, pg_options_to_table(setconfig), LATERAL (
  SELECT string_agg(quote_literal(coalesce(replace(item[1], '""', '"'), item[2])), ', ') AS items
  FROM regexp_matches(option_value, '"((?:[^"]|"")*)"|([^,"\s]+)', 'g') AS item
  WHERE option_name ~ '^(search_path|temp_tablespaces|\w+_preload_libraries)$'
) AS list
WHERE CASE :'scope' WHEN 'server' THEN setdatabase = 0 ELSE datname = current_database() END
SQL
}

dump_database() {
  dump_objects
  dump_properties
  dump_settings database
}

# Names are stored without an encoding, so SQL_ASCII passes them on unchanged.
dump_other_database() {
  local options
  options=$(creation_options)
  printf '%s\n' '\encoding SQL_ASCII'
  PGCLIENTENCODING=SQL_ASCII query --set "options=$options" <<'SQL'
SELECT format('CREATE DATABASE %I %s;', current_database(), :'options') WHERE current_database() <> 'postgres';
SELECT format('SELECT %L AS nexus_next \gset', 'dbname=''' || regexp_replace(current_database(), '[''\\]', '\\\&', 'g') || '''');
SQL
  printf '%s\n' '\connect -reuse-previous=on :"nexus_next"'
  dump_database
}

# The application's database comes first and without its name, so that it loads into any database.
dump() {
  dump_header
  dump_roles
  dump_database
  in_other_databases dump_other_database
  printf '%s\n' '\encoding SQL_ASCII'
  PGCLIENTENCODING=SQL_ASCII dump_settings server
}

# Give the copy's empty database the source's encoding and locale. Its owner has the name of the source's owner during the
# load, and so gets that role's objects, grants and settings.
adapt_current_dump() {
  local source
  LC_ALL=C IFS= read -r source
  printf '%s\n' "$source"
  [ -z "${NEXUS_ISOLATED:-}" ] || cat <<'SQL'
\connect template1
DROP DATABASE :"database" WITH (FORCE);
SELECT format('CREATE DATABASE %I OWNER %I %s', :'database', :'owner', :'nexus_source'::jsonb->>'options') \gexec
\connect :database
SQL
  cat <<'SQL'
SELECT source->>'owner' AS source_owner, NOT source->'roles' ? :'owner' AS renames FROM jsonb(:'nexus_source') AS source \gset
SELECT format('ALTER ROLE %I RENAME TO %I', :'owner', :'source_owner') WHERE :'renames' \gexec
SQL
  cat
  cat <<'SQL'
SELECT format('ALTER ROLE %I RENAME TO %I', :'source_owner', :'owner') WHERE :'renames' \gexec
SQL
}

# A dump of 0.5.0 lacks the extensions that the server created at its start, also in copies of the application's database.
# In each database, create those that one of the dump's own requires before it, and the configured ones after the last.
# The hold space is empty until a database's first other object. Nothing from there on is edited.
adapt_older_dump() {
  LC_ALL=C sed -E "
    /^\\\\connect / { /^.connect postgres$/ !{ x; z; x; }; b; }
    x; /./ { x; b; }; x
    s/^CREATE EXTENSION IF NOT EXISTS \"?([a-z0-9_-]+)\"? WITH /SET nexus.required_by = '\\1'; DO :'create_extensions'; &/
    /; Type: (SCHEMA|COMMENT|SECURITY LABEL|COLLATION|EXTENSION|DATABASE[A-Z ]*);/ b
    /$ENTRY|$FOOTER/ {
      h
      i SET nexus.required_by = ''; DO :'create_extensions';
    }"
}

# Print the body of the DO statement for `adapt_older_dump`. If the dump needs an extension that fails, so does the load.
extension_block() {
  cat <<SQL
DECLARE missing text; dependent text := current_setting('nexus.required_by');
BEGIN
  SET LOCAL SESSION AUTHORIZATION DEFAULT;
  SET LOCAL search_path = public;
  FOR missing IN SELECT word FROM string_to_table('$*', ' ') AS word WHERE word <> '' AND dependent = ''
    UNION SELECT unnest(requires) FROM pg_available_extension_versions JOIN pg_available_extensions USING (name)
    WHERE name = dependent AND version = default_version
  LOOP
    BEGIN
      EXECUTE format('CREATE EXTENSION IF NOT EXISTS %I CASCADE', missing);
    EXCEPTION WHEN OTHERS THEN RAISE WARNING 'the extension % was not created: %', missing, SQLERRM;
    END;
  END LOOP;
END
SQL
}

# Reduce psql's messages to one line that names the object. Details can quote rows, and a statement can end with a password.
describe_error() {
  local statement reason cause
  statement=$(sed -nE '/^STATEMENT: +/ { s///; s/ ?([(;\x27]| (WITH|OPTIONS|USING|OWNER|TEMPLATE|AS|FROM)\b).*//; p; q; }' <<<"$1")
  reason=$(sed -nE '/^(ERROR|FATAL): +/ { s///p; q; }' <<<"$1")
  cause=$(sed -n '/^WARNING: *the extension / { s/WARNING: */; /p; q; }' <<<"$1")
  echo "${statement:+${statement:0:100}: }${reason:-${1##*$'\n'}}$cause"
}

load() {
  local first='' size messages is_limited=f
  LC_ALL=C IFS= read -r first || true
  if [[ $first =~ ^"$HEADER"([0-9]+)$ ]] && size=${BASH_REMATCH[1]} && ((size > ${NEXUS_PG_SPACE:-$size})); then
    fail "a copy of the databases needs $(((size - NEXUS_PG_SPACE) / 1000000 + 1)) MB more disk space" $EXIT_NO_SPACE
  fi
  if [ -n "${NEXUS_PG_WORK_MEMORY:-}" ]; then
    is_limited=$(query -c "SELECT setting::int > $NEXUS_PG_WORK_MEMORY FROM pg_settings WHERE name = 'maintenance_work_mem'")
    [ "$is_limited" = f ] || PGOPTIONS+=" -c maintenance_work_mem=$NEXUS_PG_WORK_MEMORY"
  fi
  if ! messages=$(
    if [[ $first == "$HEADER"* ]]; then adapt_current_dump; else { printf '%s\n' "$first" && cat; } | adapt_older_dump; fi |
      query --echo-errors --set "create_extensions=$(extension_block "${NEXUS_PG_EXTENSIONS:-}" "$@")" 2>&1 >/dev/null
  ); then
    messages=$(describe_error "$messages")
    # pgvector refuses to build some indexes in little memory.
    [[ $is_limited == f || $messages != *maintenance_work_mem* ]] || fail "$messages" $EXIT_NO_MEMORY
    fail "the dump does not load: $messages"
  fi
  sed -n 's/^WARNING: */warning: /p' <<<"$messages" >&2
  vacuumdb --all --analyze-only --quiet || echo "warning: the planner's statistics are incomplete; run ANALYZE" >&2
}

# Print one line for each table, except those of PostgreSQL and its extensions.
count_rows() {
  query <<'SQL'
SELECT format('SELECT count(*) FROM ONLY %s', oid::regclass) FROM pg_class
WHERE relkind = 'r' AND relpersistence <> 't' AND oid >= 16384
  AND oid NOT IN (SELECT objid FROM pg_depend WHERE classid = 'pg_class'::regclass AND deptype = 'e') \gexec
SQL
}

verify() {
  local password=${POSTGRES_PASSWORD:-$(cat "${POSTGRES_PASSWORD_FILE:-/dev/null}")} output count tables=0 rows=0
  if ! output=$(PGOPTIONS='' PGPASSWORD=$password query -h 127.0.0.1 -U "$owner" -c 'SELECT 1' 2>&1); then
    output=${output%%$'\n'*}
    fail "$owner cannot log in: ${output#*FATAL:  }"
  fi
  output=$(
    count_rows
    in_other_databases count_rows
  )
  for count in $output; do tables=$((tables + 1)) rows=$((rows + count)); done
  echo "$tables $rows"
}

# A recovery needs a commit after its target, so a leader makes one. It waits for no standby.
# On a standby, only IDENTIFY_SYSTEM knows the current timeline. It streams nothing, so it can acknowledge nothing.
position() {
  local segment length until system timeline end
  IFS=: read -r segment length _ <<<"$1"
  until=$(query -c 'SET synchronous_commit = local' -c "SELECT trunc(extract(epoch FROM CASE
    WHEN pg_is_in_recovery() THEN pg_last_xact_replay_timestamp()
    WHEN pg_logical_emit_message(true, 'nexus', '') IS NOT NULL THEN clock_timestamp() END), 3)")
  [ -n "$until" ] || fail "this standby has yet to replay a commit"
  end=$(PGOPTIONS='' query -d replication=true -c IDENTIFY_SYSTEM)
  IFS='|' read -r system timeline end _ <<<"$end"
  query --set "system=$system" --set "timeline=$timeline" --set "end=$end" --set "until=$until" \
    --set "segment=$segment" --set "length=${length:-0}" <<'SQL'
WITH log AS (
  SELECT (:'end'::pg_lsn - '0/0')::bigint AS last, pg_size_bytes(current_setting('wal_segment_size')) AS size,
    upper(lpad(to_hex(:timeline), 8, '0')) AS prefix
), tails(is_new, name, length) AS (
  SELECT false, :'segment', :'length'::bigint UNION ALL
  SELECT true, prefix || upper(lpad(to_hex((last - 1) >> 32), 8, '0') || lpad(to_hex((last - 1) % (1::bigint << 32) / size), 8, '0')),
    (last - 1) % size + 1 FROM log
), checked AS (
  SELECT is_new, name || ':' || length || ':' ||
    left(encode(sha256(pg_read_binary_file('pg_wal/' || name, 0, length, true)), 'hex'), 16) AS tail
  FROM tails WHERE name ~ '^[0-9A-F]{24}$'
)
SELECT json_build_object(
  'history', concat_ws('-', :'system', pg_read_file('nexus-history', 0, 20, true)),
  'timeline', :timeline, 'end', last, 'until', :until, 'is_standby', pg_is_in_recovery(), 'segment_size', size,
  'tail', (SELECT tail FROM checked WHERE is_new),
  'previous_tail', coalesce((SELECT tail FROM checked WHERE NOT is_new), ''),
  'retention', pg_size_bytes(current_setting('wal_keep_size')),
  'segments', ARRAY(SELECT name FROM pg_ls_waldir()),
  'forks', ARRAY(SELECT json_build_object('timeline', line[1]::int, 'end', line[2]::pg_lsn - '0/0')
    FROM regexp_matches(pg_read_file('pg_wal/' || prefix || '.history', 0, 1 << 24, true), '^(\d+)\t(\S+)', 'gn') AS line))
FROM log
SQL
}

as_lsn() { printf '%X/%X' $(($1 >> 32)) $(($1 & 0xFFFFFFFF)); }

# Select the segments that `read_log` reads. Of two files for the same segment, the later one counts.
# pg_waldump follows no failover, so each link has the name of the first timeline.
link_segments() {
  local file
  links=${links:-$(mktemp -d)}
  trap 'rm -r "$links"' EXIT
  rm -f "$links"/*
  for file; do [[ ! $file =~ /[0-9A-F]{24}$ ]] || ln -sf "$file" "$links/00000001${file: -16}"; done
}

# Print one line for each record: `rmgr: NAME len ..., tx: XID, lsn: POSITION, prev POSITION, desc: TYPE DETAILS`.
read_log() { TZ=UTC pg_waldump --path="$links" "$@" 2>/dev/null; }

# The last segment is padded with zeros, instead of whatever its file held before it was recycled.
wal() {
  local segment length directory name
  IFS=: read -r segment length _ <<<"$1"
  shift
  directory=$(query -c 'SHOW data_directory')/pg_wal scratch=$(mktemp -d)
  trap 'rm -r "$scratch"' EXIT
  cd "$scratch"
  find "$directory/" -maxdepth 1 -name '*.history' -exec ln -st . {} +
  for name; do [ "$name" = "$segment" ] || ln -s "$directory/$name" .; done
  head --bytes="$length" "$directory/$segment" >"$segment"
  truncate --reference="$directory/$segment" "$segment"
  tar --create --dereference --mtime=@0 --mode=600 -- *
  # The server renames a segment before it reuses the file.
  for name; do [ -e "$directory/$name" ] || fail "the segment $name was recycled during the upload"; done
}

# Print the `Boundary` of nexus_agents/backups/wal.py. The batch has every commit before the first one that it lacks.
# The search starts one record earlier, because that record can cross the boundary.
boundary() {
  local end=$1 directory size segment checksum previous='' time=''
  directory=$(query -c 'SHOW data_directory')/pg_wal
  shift
  size=$(stat --format=%s "$directory/$1")
  segment=$(printf '%s\n' "$@" | grep "$(printf '%08X%08X$' $(((end - 1) >> 32)) $((((end - 1) & 0xFFFFFFFF) / size)))")
  checksum=$(sha256sum <"$directory/$segment")
  link_segments "${@/#/$directory/}"
  previous=$(read_log --start="$(as_lsn "$end")" --limit=1 | sed -nE 's/.*, prev ([0-9A-F/]+),.*/\1/p') || true
  time=$(read_log --start="$previous" --rmgr=Transaction --limit=1 | grep -oE "$TIME") || true
  echo "{\"until\": $(date --date="${time:-@0}" +%s.%3N), \"tail\": \"$segment:$size:${checksum:0:16}\"}"
}

# Health checks and `position` commit empty messages, which also lead to checkpoints. Any other record counts as a change,
# and so does a record that crosses START, because pg_waldump skips it.
idle() {
  local start=$1 end=$2 directory
  directory=$(query -c 'SHOW data_directory')/pg_wal
  shift 2
  link_segments "${@/#/$directory/}"
  if read_log --start="$(as_lsn "$start")" --end="$(as_lsn "$end")" |
    awk -v first="$(printf ', lsn: %X/%08X,' $((start >> 32)) $((start & 0xFFFFFFFF)))" '
      NR == 1 && !index($0, first) { exit 1 }
      { match($0, /tx: +[0-9]+,/); transaction = substr($0, RSTART, RLENGTH) }
      /^rmgr: LogicalMessage .* desc: MESSAGE transactional, prefix "nexus"; payload \(0 bytes\)/ { own[transaction]; next }
      /^rmgr: Transaction .* desc: COMMIT / && transaction in own { next }
      /^rmgr: Standby .* desc: RUNNING_XACTS / || /^rmgr: XLOG .* desc: CHECKPOINT_(ONLINE|REDO)/ { next }
      { exit 1 }
      END { if (!NR) exit 1 }'; then echo true; else echo false; fi
}

# The archive has the WAL, so the base contains none, and the server may write any amount meanwhile.
# A standby's base starts at the last checkpoint that it has received, which can be older than the archive.
base() {
  local attempts=120 is_recent="SELECT redo_lsn - '0/0' >= $1 FROM pg_control_checkpoint()"
  if [ "$(query -c 'SELECT pg_is_in_recovery()')" = t ]; then
    (connect_to_leader && query -c CHECKPOINT)
    until [ "$(query -c CHECKPOINT -c "$is_recent")" = t ]; do
      ((--attempts)) || fail "this standby has not received the leader's checkpoint"
      sleep 1
    done
  fi
  PGOPTIONS='-c client_min_messages=warning' pg_basebackup --format=tar --pgdata=- --wal-method=none --checkpoint=fast
}

as_postgres() {
  if [ "$(id -u)" = 0 ]; then setpriv --reuid=postgres --regid=postgres --init-groups "$@"; else "$@"; fi
}

extract() {
  local directory=$NEXUS_PG_VOLUME/pgdata
  [ "$1" = base.tar ] || directory=$NEXUS_PG_VOLUME/wal
  [ "$(id -u)" != 0 ] || install -d -o postgres -g postgres "$NEXUS_PG_VOLUME" /run/postgresql
  as_postgres install -d -m 0700 "$directory"
  as_postgres tar --extract --touch --directory="$directory" || fail "cannot extract $1" $EXIT_DAMAGED
  cat >/dev/null
}

# Print the settings that end a recovery right after the last commit before the Unix time $1. The WAL must reach position $2.
#
# With a time as its target, PostgreSQL continues up to the next commit. It would then replay statements that started later
# but act before they commit, such as DROP DATABASE and setval(). That remains the fallback if pg_waldump cannot read the
# WAL, because it fails unless the WAL has a later commit.
recovery_target() {
  local time start
  time=$(date --utc --date="@$1" '+%F %T.%6N')
  start=$(sed -nE 's/.*"End-LSN": "([0-9A-F/]+)".*/\1/p' backup_manifest | head -n 1)
  { ! read_log --rmgr=Transaction --start="$start" --end="$(as_lsn "$2")" || echo complete; } |
    awk -F ', ' -v time="$time" -v pattern="$TIME" '
      $0 == "complete" { is_found = last != "" }
      $5 ~ /^desc: COMMIT/ && match($5, pattern) {
        if (substr($5, RSTART, RLENGTH) >= time) { is_found = 1; exit }
        last = substr($3, length("lsn: ") + 1)
      }
      $5 ~ /^desc: (PREPARE|ABORT_PREPARED)/ && match($0, pattern) && substr($0, RSTART, RLENGTH) < time {
        last = substr($3, length("lsn: ") + 1)
      }
      END {
        if (!is_found) print "recovery_target_time=" time "+00\nrecovery_target_inclusive=off"
        else if (last == "") print "recovery_target=immediate"
        else print "recovery_target_lsn=" last "\nrecovery_target_inclusive=on"
      }'
}

# Print `earlier` if the DROP of an invalid database had been interrupted before the end of the recovery. Otherwise it was
# still running, so print the time of the first commit after it began, or `unknown`. $1 matches the database's catalog row.
find_drop() {
  local segments=("$links"/*) start end
  start=$((16#${segments[0]: -16:8} << 32 | 16#${segments[0]: -8} * $(stat --dereference --format=%s "${segments[0]}")))
  end=$(awk 'NF { position = $2 } END { print position }' "$(printf '%s\n' pg_wal/*.history | tail -n 1)")
  { read_log --start="$(as_lsn $start)" --end="$end" || true; } |
    awk -F ', ' -v row="desc: (INPLACE|DELETE) .*$1" -v pattern="$TIME" '
      BEGIN { result = "earlier" }
      $0 ~ row { transaction = $2; if ($5 ~ /^desc: INPLACE/) result = "unknown" }
      result == "unknown" && $5 ~ /^desc: COMMIT/ && match($5, pattern) { result = substr($5, RSTART, RLENGTH) }
      ($2 == transaction && $5 ~ /^desc: ABORT/) || $5 ~ /^desc: (CHECKPOINT_SHUTDOWN|END_OF_RECOVERY)/ { result = "earlier" }
      END { print NR ? result : "unknown" }'
}

# Print `STATE NAME` for each invalid database. STATE is as in `find_drop`, with a Unix time. The arguments are for postgres.
list_invalid_databases() {
  local file=/tmp/invalid-databases relation block item name state
  as_postgres postgres --single -D . "$@" --exit_on_error=on --search_path=pg_catalog template1 >"$log" 2>&1 <<SQL ||
COPY (SELECT pg_relation_filenode(tableoid), (ctid::text::point)[0], (ctid::text::point)[1], datname FROM pg_database \
  WHERE datconnlimit = -2) TO '$file'
SQL
    fail "cannot list the databases: $(grep -m 1 -E 'FATAL|PANIC' "$log")"
  while IFS=$'\t' read -r relation block item name; do
    state=$(find_drop "off:? ${item}[ ,;].*rel 1664/0/$relation blk $block( |$)")
    [[ ! $state =~ $TIME ]] || state=$(date --date="$state" +%s.%3N)
    echo "$state $name"
  done <$file
}

# Without a target, PostgreSQL would accept WAL that ends early. The settings on the command line are not stored.
recover() {
  local found output variable name target settings=() log=/tmp/recovery.log
  cd "$NEXUS_PG_VOLUME/pgdata"
  found="PostgreSQL $(cat PG_VERSION) with $(cat nexus-libc)"
  [ "$found" = "PostgreSQL $NEXUS_PG_VERSION with $(getconf GNU_LIBC_VERSION)" ] ||
    fail "the base backup needs $found" $EXIT_UNSUITABLE
  output=$(pg_verifybackup --quiet --no-parse-wal . 2>&1) || fail "${output%%$'\n'*}" $EXIT_DAMAGED
  link_segments "$PWD"/pg_wal/* "$NEXUS_PG_VOLUME"/wal/*
  mapfile -t target < <(recovery_target "$1" "$3")
  ((${#target[@]})) || fail "cannot determine where the recovery ends"
  [ ! -e postgresql.base.conf ] || mv postgresql.base.conf postgresql.conf # Patroni's would wait for a standby
  rm -f backup_manifest standby.signal patroni.dynamic.json ./*.conf.backup nexus-history
  as_postgres touch recovery.signal
  for variable in "${!NEXUS_PG_SET_@}"; do
    name=${variable#NEXUS_PG_SET_}
    settings+=("${name//__/.}=${!variable}")
  done
  settings+=(listen_addresses= port=5433 ssl=off hot_standby=off archive_mode=off autovacuum=off max_worker_processes=0)
  settings+=(logging_collector=off log_destination=stderr lc_messages=C fsync=off 'restore_command=cp ../wal/%f %p')
  settings+=("${target[@]}" "recovery_target_timeline=$2" recovery_target_action=promote)
  as_postgres postgres -D . "${settings[@]/#/--}" >$log 2>&1 &
  until pg_isready --quiet --port=5433; do
    if ! kill -0 $! 2>/dev/null; then
      output=$(grep -E 'FATAL|PANIC|signal' $log | grep -v 'database system is' | head -n 1) || output=$(tail -n 1 $log)
      fail "the recovery has failed: ${output#*FATAL:  }" $EXIT_DAMAGED
    fi
    sleep 0.2
  done
  as_postgres pg_ctl stop --silent --pgdata=. --mode=fast --timeout=86400
  link_segments "$NEXUS_PG_VOLUME"/wal/* # the server has recycled its own
  list_invalid_databases "${settings[@]/#/--}"
  rm -r ../wal backup_label.old
  # A restored database keeps its system ID, and can reuse the number of a timeline.
  date +%s%N | head -c 19 | as_postgres tee nexus-history >/dev/null
}

connect_to_leader() {
  [[ -n ${NEXUS_PG_GENERATION:-} && -z ${NEXUS_ISOLATED:-} ]] || return 0
  export PGHOST=$PGHOST,$NEXUS_PG_NAME-1,$NEXUS_PG_NAME-2,$NEXUS_PG_NAME-3 PGTARGETSESSIONATTRS=primary PGCONNECT_TIMEOUT=3
}

main() {
  export PGHOST=/run/postgresql PGUSER=nexus_admin PGPASSWORD=$NEXUS_PG_ADMIN_PASSWORD PGDATABASE=$database
  if [[ $1 =~ ^(position|boundary|idle|wal|base)$ ]]; then
    PGDATABASE=template1 # any member has the WAL, and it must be stored even if a database was dropped
  else
    connect_to_leader
  fi
  # These override stored settings.
  export PGOPTIONS="-c role=none -c default_transaction_read_only=off -c lc_messages=C
    -c statement_timeout=0 -c idle_session_timeout=0 -c standard_conforming_strings=on -c quote_all_identifiers=off"
  # The owner's search path must not choose the functions that the superuser calls. A dump sets its own, and the scripts of
  # PostGIS's extensions need the default as the session's initial one.
  [ "$1" = load ] || PGOPTIONS+=' -c search_path=pg_catalog'
  PATH=/usr/lib/postgresql/$NEXUS_PG_VERSION/bin:$PATH # Debian's wrappers would start Perl for each query
  case $1 in dump | load | verify | position | boundary | idle | wal | base | extract | recover) "$@" ;; *) exit 64 ;; esac
}

main "$@"
