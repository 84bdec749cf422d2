-- Calls `queen.take_messages` for each of many cursors, in the order of the arrays, and returns the rows in that order.
--
--   One element per cursor:  $1 queue_ids int[], $2 group_ids int[], $3 partition_ids bigint[], $4 reapers uuid[],
--                            $5 pops int[] (how many of the next elements below belong to the cursor), $12 fallback_deliveries_max int[]
--   One element per pop:     $6 leases uuid[], $7 seconds float8[], $8 wanted int[], $9 widths int[], $10 shares int[],
--                            $11 is_empty boolean[]
SELECT u.ord, t.*
FROM (SELECT *, (sum(pops) OVER w)::int - pops + 1 AS low, (sum(pops) OVER w)::int AS high
      FROM unnest($1::int[], $2::int[], $3::bigint[], $4::uuid[], $5::int[]) WITH ORDINALITY
          AS u (queue_id, group_id, partition_id, reaper, pops, ord)
      WINDOW w AS (ORDER BY ord) ORDER BY ord) u,
    LATERAL queen.take_messages(u.queue_id, u.group_id, ARRAY[u.partition_id], u.reaper, ($6::uuid[])[low:high],
        ($7::float8[])[low:high], ($8::int[])[low:high], ($9::int[])[low:high], ($10::int[])[low:high],
        ($11::boolean[])[low:high], ($12::int[])[u.ord]) t
