-- `consumer_groups.seeks` when this cursor was sought by itself. The seek of the whole queue that has this number began earlier, and
-- leaves it alone. Brokers from before neither write nor read it.
ALTER TABLE queen.log_consumers ADD COLUMN sought_after int;
