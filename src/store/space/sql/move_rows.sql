-- Moves about 2 MB of the rows in some pages, and returns the numbers of rows that should move and that did. A frozen row keeps its
-- `xmin`, so its age can wrap around to negative.
--
--   $1 table_name text   $2 first_page bigint   $3 end_page bigint   $4 larger_than int   $5 older_than text (a transaction id)
WITH found AS MATERIALIZED (
  SELECT t.place, p.place AS partition, sum(t.bytes) OVER (ORDER BY t.place) - t.bytes AS before
  FROM queen.log_rows($1, $2, $3) t,
    LATERAL (SELECT ctid AS place, queue_id FROM queen.log_partitions WHERE id BETWEEN t.partition_id AND t.partition_id ORDER BY id DESC LIMIT 1) p
  WHERE t.bytes > $4 AND age(t.version) NOT BETWEEN 0 AND age($5::text::xid) AND (SELECT NOT fenced FROM queen.queues WHERE id = p.queue_id)),
locked AS MATERIALIZED (
  SELECT f.place FROM found f, LATERAL (SELECT FROM queen.log_partitions WHERE ctid = f.partition FOR NO KEY UPDATE SKIP LOCKED) p
  WHERE f.before < 2000000),
segments AS (DELETE FROM queen.log_segments WHERE $1 = 'log_segments' AND ctid = ANY (ARRAY(TABLE locked)) RETURNING *),
hashes AS (DELETE FROM queen.log_txns WHERE $1 = 'log_txns' AND ctid = ANY (ARRAY(TABLE locked)) RETURNING *),
moved_segments AS (INSERT INTO queen.log_segments TABLE segments),
moved_hashes AS (INSERT INTO queen.log_txns TABLE hashes)
SELECT (SELECT count(*) FROM found), (SELECT count(*) FROM segments) + (SELECT count(*) FROM hashes)
