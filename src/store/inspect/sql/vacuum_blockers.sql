-- Lists the transactions, replication slots and standbys that hold back vacuum. The query does not rely on other
-- sessions' start times or backend types, because an unprivileged role cannot see them.
--
-- `inherited` marks a session whose snapshot is old only because another old transaction is still running. For such a
-- session, the query reports the age of its transaction id instead of the age of its snapshot.
WITH activity AS MATERIALIZED (SELECT * FROM pg_stat_activity),
running AS (SELECT backend_xid AS xid FROM activity UNION ALL SELECT transaction FROM pg_prepared_xacts),
sessions AS (
  SELECT a.*, coalesce(a.backend_xmin = ANY (ARRAY(SELECT xid FROM running)), false) AS inherited,
    a.datname <> current_database() AS is_elsewhere
  FROM activity a WHERE a.datid IS NOT NULL AND a.pid <> pg_backend_pid() AND coalesce(a.leader_pid, a.pid) = a.pid
    AND a.pid NOT IN (SELECT pid FROM pg_stat_progress_vacuum)),
found (kind, holder, horizon, since, is_indirect, instruction, statement) AS (
  SELECT 'transaction',
    format('the transaction of process %s (%s)', pid, concat_ws(', ', 'role ' || usename, 'database ' || datname,
      'application ' || nullif(application_name, ''))),
    CASE WHEN is_elsewhere OR inherited THEN backend_xid ELSE coalesce(backend_xmin, backend_xid) END,
    xact_start, is_elsewhere, 'To end it, run:', format('SELECT pg_terminate_backend(%s);', pid)
  FROM sessions WHERE backend_xid IS NOT NULL OR backend_xmin IS NOT NULL AND NOT is_elsewhere
  UNION ALL
  SELECT 'prepared_transaction', format('the prepared transaction %L (role %s)', gid, owner), transaction, prepared, false,
    format('To discard it, run in the database %I:', database), format('ROLLBACK PREPARED %L;', gid)
  FROM pg_prepared_xacts
  UNION ALL
  SELECT 'replication_slot',
    format('the %s %s replication slot %s', CASE WHEN active THEN 'active' ELSE 'inactive' END, slot_type, slot_name),
    coalesce(xmin, catalog_xmin), NULL, active AND xmin IS NULL,
    CASE WHEN active THEN 'If it is no longer needed, stop its consumer and run:' ELSE 'If it is no longer needed, run:' END,
    format('SELECT pg_drop_replication_slot(%L);', slot_name)
  FROM pg_replication_slots WHERE NOT (active AND slot_type = 'physical')
  UNION ALL
  SELECT 'standby_feedback',
    format('feedback from the standby %s (%s)', coalesce(nullif(a.application_name, ''), 'without a name'),
      coalesce('slot ' || s.slot_name, 'process ' || a.pid)),
    coalesce(s.xmin, a.backend_xmin, s.catalog_xmin), NULL, coalesce(s.xmin, a.backend_xmin) IS NULL,
    'End the long query on the standby, or run there:',
    'ALTER SYSTEM SET hot_standby_feedback = off; SELECT pg_reload_conf();'
  FROM activity a LEFT JOIN pg_replication_slots s ON s.active_pid = a.pid
  WHERE a.datid IS NULL AND a.pid IN (SELECT pid FROM pg_stat_replication))
SELECT kind, holder, coalesce(horizon::text, '') AS horizon, coalesce(age(horizon), 0)::bigint AS transactions, since,
  greatest(extract(epoch FROM clock_timestamp() - since), 0)::float8 AS seconds, is_indirect, instruction, statement
FROM found WHERE horizon IS NOT NULL OR since IS NOT NULL ORDER BY transactions DESC, since LIMIT 1000
