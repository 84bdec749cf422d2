-- Registers partitions in the age lists when an append stores their oldest data (`age_lists.rs`).

-- Whether an append at the offset `base` must register the partition, because it has no hashes, or no segments that can expire. The
-- planner inlines this function.
CREATE OR REPLACE FUNCTION queen.needs_listing(p queen.log_partitions, base bigint) RETURNS boolean LANGUAGE sql IMMUTABLE AS $$
    SELECT base <= greatest(p.log_start, p.txns_start, p.kept_end)
$$;
GRANT EXECUTE ON FUNCTION queen.needs_listing TO PUBLIC;

-- Registers the partitions that had no segments (kind 0) or no hashes (kind 1) before an append at `bases`, and returns true. The caller
-- must have locked them. NULL elements are skipped. A list has at most 128 partitions, like `LIST_MAX` in `age_lists.rs`.
CREATE OR REPLACE FUNCTION queen.list_by_age(partitions queen.log_partitions[], bases bigint[]) RETURNS boolean LANGUAGE plpgsql AS $$
BEGIN
    INSERT INTO queen.log_age_lists (kind, queue_id, oldest_at, partition_ids)
    SELECT k.kind, (u.p).queue_id, statement_timestamp(), array_agg((u.p).id)
    FROM (SELECT unnest(partitions), unnest(bases), generate_subscripts(bases, 1)) AS u (p, base, nth)
    JOIN (VALUES (0), (1)) AS k (kind) ON u.base <= CASE k.kind WHEN 0 THEN greatest((u.p).log_start, (u.p).kept_end) ELSE (u.p).txns_start END
    GROUP BY k.kind, (u.p).queue_id, (u.nth - 1) / 128;
    RETURN true;
END $$;
GRANT EXECUTE ON FUNCTION queen.list_by_age TO PUBLIC;
