-- What a nack from SQL does to its message, on both kinds of queue.

-- Computes the queue's delay before a retry. The exponent is limited so that the product cannot overflow; e^25 ms is above every maximum.
CREATE OR REPLACE FUNCTION queen.retry_wait(delay_ms int, backoff float8, delay_max_ms int, failures_before int) RETURNS interval
LANGUAGE sql VOLATILE
RETURN make_interval(secs =>
    least(delay_ms * exp(least(failures_before * ln(backoff), 25)), coalesce(nullif(delay_max_ms, 0), 2147483647))
    * CASE WHEN backoff > 1 THEN 1 - 0.2 * random() ELSE 1 END / 1000);
REVOKE ALL ON FUNCTION queen.retry_wait FROM PUBLIC;

-- Decides whether a message that had failed `failures_before` times is retried, becomes a dead letter, or is dropped. `wait` is the
-- seconds until the retry, or NULL if neither the nack nor the queue asks for any. The broker has the same rules in
-- src/broker/ack/retries.rs and resolve/backoff.rs.
CREATE OR REPLACE FUNCTION queen.decide_nack(queue int, status text, failures_before int, delay_ms bigint,
    OUT is_retried boolean, OUT is_filed boolean, OUT wait float8)
LANGUAGE plpgsql AS $$
DECLARE
    q queen.queues;
BEGIN
    SELECT * INTO q FROM queen.queues WHERE id = queue;
    is_retried := status = 'retry' OR status = 'failed' AND failures_before < q.retry_limit;
    is_filed := NOT is_retried AND (status = 'dlq' OR q.dead_letter_queue OR q.dlq_after_max_retries);
    wait := CASE WHEN NOT is_retried THEN NULL WHEN delay_ms IS NOT NULL THEN delay_ms / 1000.0 WHEN status = 'failed' AND q.retry_delay > 0 THEN
        date_part('epoch', queen.retry_wait(q.retry_delay, q.retry_backoff, q.retry_delay_max, failures_before)) END;
END $$;
REVOKE ALL ON FUNCTION queen.decide_nack FROM PUBLIC;

-- Copies a message's segment to staged_letters, from which a broker makes the dead letter. Returns false if retention has deleted it.
CREATE OR REPLACE FUNCTION queen.stage_letter(part bigint, reader_name text, target bigint, retries int, error text)
RETURNS boolean LANGUAGE plpgsql AS $$
BEGIN
    INSERT INTO queen.staged_letters (tenant, queue_id, partition_id, log_offset, group_name, queue_name, partition_name, reason,
        retry_count, base_offset, created_at, payload_bytes, frames)
    SELECT q.tenant, p.queue_id, p.id, target, reader_name, q.name, p.name, coalesce(nullif(error, ''), 'Retries exhausted'), retries,
        s.base_offset, s.created_at, s.payload_bytes, s.frames
    FROM (SELECT * FROM queen.log_partitions WHERE id BETWEEN part AND part ORDER BY id DESC LIMIT 1) p,
        LATERAL (SELECT tenant, name FROM queen.queues WHERE id = p.queue_id OFFSET 0) q,
        LATERAL (SELECT * FROM queen.log_segments WHERE partition_id = p.id AND base_offset <= target ORDER BY base_offset DESC LIMIT 1) s
    WHERE p.log_start <= target AND s.base_offset + s.message_count > target;
    RETURN FOUND;
END $$;
GRANT EXECUTE ON FUNCTION queen.stage_letter TO PUBLIC;

-- Stages the dead letter of a nack, or fails the nack.
CREATE OR REPLACE FUNCTION queen.file_nack(part bigint, reader_name text, target bigint, retries int, error text)
RETURNS void LANGUAGE plpgsql AS $$
BEGIN
    PERFORM queen.check_disk();
    IF NOT queen.stage_letter(part, reader_name, target, retries, error) THEN
        RAISE EXCEPTION 'dlq rejected: the message was deleted by retention' USING ERRCODE = 'QL004';
    END IF;
END $$;
REVOKE ALL ON FUNCTION queen.file_nack FROM PUBLIC;
