-- The rows of the table log_segments or log_txns from the page `first` to before the page `last`. The planner inlines this function.
CREATE OR REPLACE FUNCTION queen.log_rows(table_name text, first bigint, last bigint)
RETURNS TABLE (place tid, version xid, partition_id bigint, bytes integer) LANGUAGE sql STABLE AS $$
    SELECT ctid, xmin, partition_id, octet_length(frames) FROM queen.log_segments
    WHERE table_name = 'log_segments' AND ctid >= format('(%s,0)', first)::tid AND ctid < format('(%s,0)', last)::tid
    UNION ALL
    SELECT ctid, xmin, partition_id, octet_length(hashes) FROM queen.log_txns
    WHERE table_name = 'log_txns' AND ctid >= format('(%s,0)', first)::tid AND ctid < format('(%s,0)', last)::tid
$$;
GRANT EXECUTE ON FUNCTION queen.log_rows TO PUBLIC;
