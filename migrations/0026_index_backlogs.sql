-- The queues that are furthest behind, for their metrics. Queues without a backlog have no entry.
CREATE INDEX stats_most_pending ON queen.stats (pending DESC) WHERE pending > 0;
CREATE INDEX stats_oldest_pending ON queen.stats (oldest_pending_at) WHERE pending > 0;
