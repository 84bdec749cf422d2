-- The id of the newest message of a partition. Messages that share a millisecond must have increasing ids, so the next writer compares
-- its first id with this one (src/broker/messages/append/order.rs).
--
-- NULL means unknown, and the next write then gets a later millisecond. The first write to a partition leaves it NULL, which keeps the
-- rows of partitions that are written only once small. Adding the column does not rewrite the table.
ALTER TABLE queen.log_partitions ADD COLUMN last_id uuid;
