-- A bulk replay into one queue can select dead letters of that queue and of others. Unless the request has chosen, the former go
-- to the group that failed, and the latter to all groups.
ALTER TABLE queen.letter_jobs ADD COLUMN groups_depend_on_queue boolean NOT NULL DEFAULT false;
