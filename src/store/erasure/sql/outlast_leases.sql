-- Makes a removal drop the history of its message until the current leases on it end. Their consumers can still report an
-- error that quotes the payload.
--
--   $1 id uuid    $2 partition_id bigint    $3 offsets bigint[]
UPDATE queen.erasures SET history_from = greatest(history_from, (
    SELECT max(greatest(CASE WHEN m.at BETWEEN c.committed + 1 AND c.batch_end THEN c.lease_expires_at END,
      (SELECT max(due_at) FILTER (WHERE lease_id IS NOT NULL) FROM queen.deliveries
       WHERE partition_id = $2 AND group_id = c.group_id AND log_offset = m.at)))
    FROM queen.log_consumers c, unnest($3::bigint[]) AS m (at) WHERE c.partition_id = $2))
WHERE id = $1
