#!/bin/bash
# Load the pg_dump on stdin into a new server, as its owner. The operator sends this script, so it suits every recipe.
#
# usage: import.sh custom|plain LOAD...    where LOAD is the command line of `backup.sh load`
set -euo pipefail

format=$1
shift

read_dump() {
  if [ "$format" = custom ]; then
    pg_restore --no-owner --no-acl --no-tablespaces --no-publications --no-subscriptions --no-security-labels --file=-
    cat >/dev/null # a dump that was written to stdout can end with a second table of contents
  else
    cat
  fi
}

# pg_dump writes each extension on one line, before any function or table. Nothing from there on is edited.
adapt_preamble() {
  # shellcheck disable=SC2016 # the syntax of sed and SQL
  LC_ALL=C sed -E '
    /^(CREATE ([A-Z]+ )*(FUNCTION|PROCEDURE|TABLE|VIEW)|COPY|INSERT INTO) /,$ b
    /^(COMMENT ON EXTENSION |(CREATE|COMMENT ON|DROP) SCHEMA (IF EXISTS )?"?public"?[ ;]|SET transaction_timeout )/ {
      /;\r?$/ d
    }
    /^CREATE EXTENSION / {
      i RESET SESSION AUTHORIZATION;
      a DO :'\''grants'\'';
      a SET SESSION AUTHORIZATION :"owner";
    }
    /^(CREATE DATABASE|\\connect) / c DO $$ BEGIN RAISE $e$the dump was made with --create$e$; END $$;'
}

# The dump has rows for the configuration tables of extensions, such as PostGIS's spatial_ref_sys.
grants="DECLARE t regclass; BEGIN FOR t IN SELECT unnest(extconfig) FROM pg_extension LOOP
  EXECUTE format('GRANT ALL ON %s TO %I', t, '$POSTGRES_USER'); END LOOP; END"
{
  printf '%s\n' "SELECT \$\$$grants\$\$ AS grants \\gset" 'SET SESSION AUTHORIZATION :"owner";'
  read_dump | adapt_preamble
} | "$@"
