-- Reads the facts about the server and the role that `check.rs` judges.
WITH me AS (
  SELECT r.oid AS role, d.oid AS database, r.rolsuper, r.rolconnlimit, d.datconnlimit
  FROM pg_roles r, pg_database d WHERE r.rolname = session_user AND d.datname = current_database()),
-- Every role sees these two columns of all sessions. Background processes lack at least one of them.
used AS (
  SELECT count(*) AS on_server, count(*) FILTER (WHERE datid = me.database) AS in_database,
    count(*) FILTER (WHERE usesysid = me.role) AS of_role
  FROM me, pg_stat_get_activity(NULL) WHERE datid IS NOT NULL AND usesysid IS NOT NULL),
-- A limit of -1 means none. A superuser is bound only by max_connections, and may use the reserved slots.
limits AS (
  SELECT l.* FROM me, used, LATERAL (VALUES
    ('max_connections', on_server, current_setting('max_connections')::int - CASE WHEN rolsuper THEN 0 ELSE
       current_setting('superuser_reserved_connections')::int + coalesce(current_setting('reserved_connections', true)::int, 0) END),
    ('the CONNECTION LIMIT of the database', in_database, CASE WHEN NOT rolsuper THEN datconnlimit END),
    ('the CONNECTION LIMIT of the role', of_role, CASE WHEN NOT rolsuper THEN rolconnlimit END)) AS l (name, used, allowed)
  WHERE allowed >= 0)
SELECT current_setting('server_version_num')::int AS version, current_setting('server_encoding') AS encoding,
  pg_is_in_recovery() AS is_standby, s.setting::bool AS is_session_read_only,
  -- The connection string overrides the defaults of the role and the database, which override the configuration file.
  CASE WHEN s.source IN ('client', 'session') THEN s.setting::bool ELSE coalesce(
    (SELECT split_part(entry, '=', 2)::bool FROM me, pg_db_role_setting, unnest(setconfig) AS entry
     WHERE setrole IN (me.role, 0) AND setdatabase IN (me.database, 0) AND entry LIKE 'default_transaction_read_only=%'
     ORDER BY setrole DESC, setdatabase DESC LIMIT 1),
    s.setting::bool AND s.source NOT IN ('global', 'database', 'user', 'database user')) END AS is_new_session_read_only,
  to_regnamespace('queen') IS NOT NULL AS has_schema,
  has_database_privilege(current_database(), 'CREATE') AS may_create_schema, quote_ident(current_user) AS role,
  quote_ident(current_database()) AS database,
  ARRAY(SELECT name FROM unnest('{fsync,full_page_writes,autovacuum,track_counts,track_activities}'::text[]) AS name
        WHERE current_setting(name) = 'off') AS disabled_settings,
  lowest.allowed::bigint AS connection_limit, lowest.name AS connection_limit_name,
  (SELECT min(allowed - used) FROM limits) AS free_connections
FROM pg_settings s, (SELECT * FROM limits ORDER BY allowed LIMIT 1) lowest
WHERE s.name = 'default_transaction_read_only'
