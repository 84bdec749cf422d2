-- For queues with maxDeliveries: the last offset of each lease that expired on this cursor.
--
-- Every lease starts at the cursor, so an unfinished message was in as many expired leases as there are elements at or above its
-- offset. Elements behind the cursor count for no message. Acks therefore never write this column: the next claim removes them.
ALTER TABLE queen.log_consumers ADD COLUMN expired_ends bigint[];
