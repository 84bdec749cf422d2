-- Records which spools may need expired hashes, and returns whether the deletion of hashes is paused.
--
-- A broker's last commit can follow its last heartbeat, hence the five minutes in `written_until`. A row outlasts its cause by five
-- minutes too, so that a returning broker has time to pause the deletion of hashes.
--
--   $1 lease_name text
WITH paused AS MATERIALIZED (SELECT EXISTS (
  SELECT 1 FROM queen.loop_leases WHERE name = $1 AND held_until > clock_timestamp()) AS is_paused),
undrained AS MATERIALIZED (SELECT s.id, u.written_until AS noted_until, u.needed_at,
    CASE WHEN u.spool IS NULL THEN coalesce(b.last_seen, now()) WHEN NOT b.is_present THEN b.last_seen END
      + interval '5 minutes' AS written_until
  FROM queen.spools s
  LEFT JOIN LATERAL (SELECT last_seen, last_seen > now() - interval '10 seconds' AS is_present
    FROM queen.brokers WHERE id = s.broker_id OFFSET 0) b ON true
  LEFT JOIN LATERAL (SELECT * FROM queen.undrained_spools WHERE spool = s.id OFFSET 0) u ON true
  WHERE s.pending > 0 OR b.is_present IS NOT TRUE),
noted AS (INSERT INTO queen.undrained_spools (spool, written_until, needed_at)
  SELECT id, greatest(written_until, noted_until), now() FROM undrained
  WHERE written_until > noted_until OR (needed_at BETWEEN now() - interval '1 minute' AND now()) IS NOT TRUE
  ON CONFLICT (spool) DO UPDATE SET written_until = excluded.written_until, needed_at = excluded.needed_at),
drained AS (DELETE FROM queen.undrained_spools WHERE NOT (TABLE paused) AND spool NOT IN (SELECT id FROM undrained)
  AND needed_at NOT BETWEEN now() - interval '5 minutes' AND now())
TABLE paused
