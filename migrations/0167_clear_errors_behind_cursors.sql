-- Earlier releases could leave a message's last error behind when they moved the cursor past it. An error can quote the payload, and an
-- erasure clears only those of the cursors that it moves.
UPDATE queen.log_consumers SET last_error = NULL WHERE queen.error_offset(last_error) <= committed;
