-- More facts about a tenant that is being moved to this database.
--   previous_move_id        the id that move_id has replaced, so that a repeated request for a new id gets the same result
--   own_limits, own_quota   the tenant's rows of tenant_limits and kv_quota from before the move. The move overwrites those rows with
--                           the source's, and they are put back when it completes or is aborted.
ALTER TABLE queen.tenant_states ADD COLUMN previous_move_id uuid, ADD COLUMN own_limits jsonb, ADD COLUMN own_quota jsonb;
