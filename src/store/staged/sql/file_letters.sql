-- Moves staged dead letters to `queen.dead_letters`.
-- $1 ids, $2 tenants, $3 queue ids, $4 partition ids, $5 offsets, $6 groups, $7 queues, $8 partitions, $9 message ids, $10 transaction ids,
-- $11 payloads, $12 reasons, $13 retry counts, $14 commit times, $15 is_encrypted, $16 headers, $17 times of the acks, $18 ids of the
-- staged rows
WITH gone AS (DELETE FROM queen.staged_letters s USING unnest($18::uuid[], $1::uuid[]) AS u (id, letter_id)
  WHERE s.id = ANY (ARRAY[u.id]) RETURNING u.letter_id)
INSERT INTO queen.dead_letters (id, tenant, queue_id, partition_id, log_offset, group_name, queue_name,
  partition_name, message_id, transaction_id, payload, reason, retry_count, message_created_at, is_encrypted, headers,
  failed_at)
SELECT * FROM unnest($1::uuid[], $2::uuid[], $3::int[], $4::bigint[], $5::bigint[], $6::text[], $7::text[],
  $8::text[], $9::uuid[], $10::text[], $11::bytea[], $12::text[], $13::int[], $14::timestamptz[], $15::bool[],
  $16::text[], ARRAY (SELECT least(unnest($17::timestamptz[]), now()))) AS l (id, tenant, queue_id)
WHERE l.id = ANY (ARRAY (SELECT letter_id FROM gone))
  AND EXISTS (SELECT FROM queen.queues WHERE id = l.queue_id FOR KEY SHARE)
RETURNING queue_id, (SELECT g.id FROM queen.consumer_groups g
  WHERE g.queue_id = dead_letters.queue_id AND g.name = dead_letters.group_name LIMIT 1)
