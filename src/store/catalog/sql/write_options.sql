-- Creates a queue, or replaces its options. Returns no row if it was expected to be missing, but has been created concurrently.
--
--   $1 tenant uuid  $2 name text  $3 exists boolean
--   $4 namespace  $5 task  $6 lease_time  $7 declared_lease_time  $8 retry_limit  $9 declared_retry_limit  $10 retry_delay
--   $11 retry_backoff  $12 retry_delay_max  $13 max_deliveries  $14 ordered  $15 max_concurrency  $16 max_messages_per_second
--   $17 max_concurrency_per_partition  $18 max_rate_per_partition  $19 dead_letter_queue  $20 dlq_after_max_retries  $21 delayed_processing
--   $22 window_buffer  $23 min_pop_wait_time  $24 retention_enabled  $25 retention_seconds  $26 completed_retention_seconds
--   $27 max_wait_time_seconds  $28 keep_last_message  $29 dead_letter_retention_seconds  $30 group_expiry_seconds  $31 max_stored_bytes
--   $32 encryption_enabled  $33 dedup_window_seconds  $34 retention_sink_hold  $35 retention_sink_hold_max_seconds  $36 priority  $37 ttl
--   $38 max_size
INSERT INTO queen.queues (id, tenant, name, was_unordered, namespace, task, lease_time, declared_lease_time, retry_limit,
  declared_retry_limit, retry_delay, retry_backoff, retry_delay_max, max_deliveries, ordered, max_concurrency, max_messages_per_second,
  max_concurrency_per_partition, max_rate_per_partition, dead_letter_queue, dlq_after_max_retries, delayed_processing, window_buffer,
  min_pop_wait_time, retention_enabled, retention_seconds, completed_retention_seconds, max_wait_time_seconds, keep_last_message,
  dead_letter_retention_seconds, group_expiry_seconds, max_stored_bytes, encryption_enabled, dedup_window_seconds, retention_sink_hold,
  retention_sink_hold_max_seconds, priority, ttl, max_size)
-- An existing queue keeps its id, because the column's default would consume a sequence value.
OVERRIDING SYSTEM VALUE VALUES (coalesce((SELECT id FROM queen.queues WHERE $3 AND tenant = $1 AND name = $2), nextval('queen.queues_id_seq')),
  $1, $2, NOT $14, $4, $5, $6, $7, $8, $9, $10, $11, $12, $13, $14, $15, $16, $17, $18, $19, $20, $21, $22, $23, $24, $25, $26, $27, $28,
  $29, $30, $31, $32, $33, $34, $35, $36, $37, $38)
ON CONFLICT (tenant, name) DO UPDATE SET was_unordered = queues.was_unordered OR NOT $14, labelled_by = excluded.labelled_by,
  namespace = $4, task = $5, lease_time = $6, declared_lease_time = $7, retry_limit = $8, declared_retry_limit = $9, retry_delay = $10,
  retry_backoff = $11, retry_delay_max = $12, max_deliveries = $13, ordered = $14, max_concurrency = $15, max_messages_per_second = $16,
  max_concurrency_per_partition = $17, max_rate_per_partition = $18, dead_letter_queue = $19, dlq_after_max_retries = $20,
  delayed_processing = $21, window_buffer = $22, min_pop_wait_time = $23, retention_enabled = $24, retention_seconds = $25,
  completed_retention_seconds = $26, max_wait_time_seconds = $27, keep_last_message = $28, dead_letter_retention_seconds = $29,
  group_expiry_seconds = $30, max_stored_bytes = $31, encryption_enabled = $32, dedup_window_seconds = $33, retention_sink_hold = $34,
  retention_sink_hold_max_seconds = $35, priority = $36, ttl = $37, max_size = $38
WHERE $3
RETURNING id, created_at, history_seconds, paused_at, paused_groups, was_unordered, profile
