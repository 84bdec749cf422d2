-- A very wide and busy queue rests between its censuses, so that one read of all its partitions serves more changes.
ALTER TABLE queen.censuses ADD COLUMN rests_until timestamptz;
