-- A million ids in the deduplication window of one partition, whose messages retention has deleted.
WITH queue AS (INSERT INTO queen.queues (name) VALUES ('remembering') RETURNING id),
partition AS (
  INSERT INTO queen.log_partitions (queue_id, name, last_offset, log_start) SELECT id, 'p', 999999, 1000000 FROM queue RETURNING id)
INSERT INTO queen.log_txns (partition_id, base_offset, created_at, hashes)
SELECT id, n * 100, now(), decode(repeat(md5(n::text), 100), 'hex') FROM partition, generate_series(0, 9999) n;
