-- While this offset is above last_offset, the partition holds only what keepLastMessage keeps. It is then in no age list of segments, and
-- its next push lists it, as if it were empty.
ALTER TABLE queen.log_partitions ADD COLUMN kept_end bigint;
