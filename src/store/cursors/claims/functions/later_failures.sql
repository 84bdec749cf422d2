-- Keeps the retry count of a message that has failed behind unacknowledged ones, in batches whose size the broker chooses.
--
-- A cursor has one retry count, which every advance resets. The batch after a failure is smaller, so its ack would erase the failure of
-- a later message. The claim therefore moves that failure out of the count and into a mark, and ends each batch before a marked message.
-- Once that message is the first, its failure returns to the count.
--
-- A mark is the negated offset, stored in expired_ends. That column survives acks, is cleared by seeks and erasures, and already makes
-- claims use the statement that calls this function. Its other readers ignore numbers below the cursor.

-- `first` is the next message, and `failed` is the offset of the last nack, or -1. Returns the cursor's new retry count and marks, the
-- offset before which the batch must end, and whether `first` has a mark. A pop with its own batch size only keeps the later marks.
CREATE OR REPLACE FUNCTION queen.later_failures(first bigint, failed bigint, expired_ends bigint[], lease_id uuid, INOUT retries int,
    OUT marks bigint[], OUT ends_before bigint, OUT is_marked boolean)
LANGUAGE plpgsql STRICT AS $$
BEGIN
    marks := ARRAY(SELECT mark FROM unnest(expired_ends) AS mark WHERE mark < -first);
    IF queen.is_paced_lease(lease_id) THEN
        IF retries > 0 AND failed > first AND -failed <> ALL (marks) THEN
            marks := marks || -failed;
            retries := retries - 1;
        END IF;
        is_marked := first > 0 AND -first = ANY (expired_ends);
        retries := retries + is_marked::int;
        ends_before := (SELECT -max(mark) FROM unnest(marks) AS mark);
    END IF;
    marks := nullif(marks, '{}');
END $$;
GRANT EXECUTE ON FUNCTION queen.later_failures TO PUBLIC;
