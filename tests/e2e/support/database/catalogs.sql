-- Describe the current database without OIDs, with a checksum of each table. pg_dump would hide what it omits.
SELECT 'database', datdba::regrole, ARRAY(SELECT unnest(datacl)::text ORDER BY 1), shobj_description(oid, 'pg_database'),
  to_jsonb(d) - '{oid,datname,datdba,datacl,datfrozenxid,datminmxid}'::text[] FROM pg_database d WHERE datname = current_database();
SELECT 'setting', setdatabase = 0, setrole::regrole, setconfig FROM pg_db_role_setting LEFT JOIN pg_database ON oid = setdatabase
  WHERE setdatabase = 0 OR datname = current_database();
SELECT 'role', to_jsonb(r) - '{oid,rolpassword}'::text[], CASE WHEN NOT rolcreatedb THEN rolpassword END
  FROM pg_authid r WHERE rolname !~ '^pg_';
SELECT 'member', roleid::regrole, member::regrole, admin_option FROM pg_auth_members;
SELECT 'extension', extname, extversion, extnamespace::regnamespace FROM pg_extension;
SELECT 'default', defaclrole::regrole, defaclnamespace::regnamespace, defaclobjtype, defaclacl FROM pg_default_acl;
SELECT 'large object', oid, lomowner::regrole, md5(lo_get(oid)) FROM pg_largeobject_metadata;
\set own '(SELECT oid FROM pg_namespace WHERE nspname !~ ''^(pg_|information_schema)'')'
SELECT 'schema', nspname, nspowner::regrole, nspacl, obj_description(oid, 'pg_namespace') FROM pg_namespace WHERE oid IN :own;
SELECT 'relation', oid::regclass, relkind, relowner::regrole, relacl, reloptions, relforcerowsecurity, pg_get_indexdef(oid),
  pg_get_viewdef(oid), pg_get_expr(relpartbound, oid), obj_description(oid, 'pg_class') FROM pg_class WHERE relnamespace IN :own;
SELECT 'column', attrelid::regclass, attname, format_type(atttypid, atttypmod), attnotnull, attidentity, attacl,
  attcollation::regcollation, pg_get_expr(adbin, adrelid)
  FROM pg_attribute JOIN pg_class c ON c.oid = attrelid LEFT JOIN pg_attrdef ON (adrelid, adnum) = (attrelid, attnum)
  WHERE relnamespace IN :own AND relkind NOT IN ('i', 'I') AND attnum > 0 AND NOT attisdropped;
SELECT 'constraint', conrelid::regclass, conname, pg_get_constraintdef(oid) FROM pg_constraint WHERE connamespace IN :own;
SELECT 'function', oid::regprocedure, proowner::regrole, proacl, proconfig, md5(prosrc) FROM pg_proc WHERE pronamespace IN :own;
SELECT 'enum', enumtypid::regtype, array_agg(enumlabel ORDER BY enumsortorder) FROM pg_enum GROUP BY 2;
SELECT 'trigger', pg_get_triggerdef(oid), tgenabled FROM pg_trigger WHERE NOT tgisinternal;
SELECT 'policy', * FROM pg_policies;
SELECT 'sequence', * FROM pg_sequences;
SELECT format('SELECT ''rows'', %L, count(*), sum(hashtextextended((r.*)::text, 0)) FROM ONLY %1$s r', oid::regclass)
  FROM pg_class WHERE relkind IN ('r', 'm') AND relispopulated AND relnamespace IN :own \gexec
