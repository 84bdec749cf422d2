//! The statements that lease and move cursors, which are the rows of `queen.log_consumers`.
//!
//! # Two tiers
//!
//! Claims and acks each have a guarded statement for the usual case, and one general form with all rules. A guarded
//! statement must write what the general form would, or else leave the cursor to it.
//!
//! | Verb | Guarded | General |
//! |---|---|---|
//! | Claim | `claims/sql/claim_guarded.sql` | `claims/sql/claim.sql`, which writes what `queen.plan_claim` decides |
//! | Ack | `acks/sql/advance.sql` | `queen.write_cursors`, after its caller has decided the outcome |
//!
//! A new rule for claims belongs in `queen.plan_claim`, and `queen.is_plain_cursor` must reject the cursors to which it
//! applies. A new column that acks change belongs in both `queen.write_cursors` and `advance.sql`.
//!
//! # A new reason to wait
//!
//! Every claim, check and report asks `queen.cursor_wait`, so a new reason for a cursor to wait touches three files:
//!
//! 1. The statement that records it in the cursor.
//! 2. `catalog/functions/cursor_wait.sql`, which gives it a name and an end.
//! 3. `claims/functions/plain_cursors.sql`, so that the guarded statements leave such a cursor to the general claim.
//!
//! `tests/it/store/cursor_states.rs` compares all readers with a real claim.
//!
//! # Every statement that leases or moves a cursor
//!
//! Paths are relative to `store`. A statement outside this module runs within another module's work.
//!
//! | Effect | Statements |
//! |---|---|
//! | Creates | Every insert that calls `queen.lock_cursor_keys`, and `queen.skip_staged` |
//! | Leases | Both claims, `first_claim.sql` (which also creates), `queen.hand_over`, and `streams/claims.rs` (a lease without messages) |
//! | Changes a lease | `extend_cursors.sql`, the trigger `queen.renew_acked_lease`, `claims/leases.rs` (shortens, returns or expires it), `queen.change_job` (an operator takes or ends it) |
//! | Acknowledges | `advance.sql`, and through `queen.write_cursors`: `settle.sql`, `transaction.rs`, `queen.move_cursors` (all acks from SQL), `queen.change_job` and `queen.expire_held_jobs` |
//! | Skips messages | `emptied.rs` (deleted by retention), `filtered.rs` (left out by the group's filter; also shortens or returns the lease), `messages/group_replays.rs` (hidden from the group), `queen.skip_staged` (pushed before the group began) |
//! | Serves an unordered queue | `queen.save_visit`, for `take_messages`, `receive_messages` and `advance_finished`. `queen.skip_expired` passes expired messages, and `queen.restore_order` returns to ordered delivery. |
//! | Resets | `admin/seeks.rs`, `queen.erase_from_partition`, and imports (`transfer/kinds/cursors.rs`) |
//! | Deletes | `removals.rs`, `retention/empty_partitions.rs`, `transfer/kinds/partitions.rs` |
//!
//! # Who owns each column
//!
//! The owner gives a column its value. Skips, resets and `queen.save_visit` clear what no longer applies, and
//! `clock/repair.rs` shifts the times of leases, delays and pauses.
//!
//! | Columns | Meaning | Owner |
//! |---|---|---|
//! | `partition_id`, `group_id` | The key | Creation |
//! | `committed`, `total_consumed` | The last completed offset, and the number of completed messages | Acks, `queen.save_visit` |
//! | `worker_id`, `batch_end`, `lease_expires_at` | The lease | Claims set it, and acks release it. |
//! | `lease_acquired_at` | When the lease was taken or renewed, or the retry delay began | Claims, extensions, nacks |
//! | `attempts`, `attempt_start`, `attempt_end` | The number and the offsets of the last delivery | Claims set them, and acks clear them. |
//! | `expired_ends`, `excused_attempts` | Expired leases and postponed deliveries of the next messages | The general claim. A skip or an operator that ends an expired lease records it too. |
//! | `batch_retry_count`, `not_before` | The failures of the next message, and its retry delay | `queen.write_cursors`. Claims clear the delay, and the general one moves failures to later messages. `queen.hide_message` clears both. |
//! | `last_error` | The text of the last nack | `queen.write_cursors`, `queen.set_error`. Erasure and retention clear it. |
//! | `released_end` | The highest offset of a lease that ended unfinished, for erasure | `queen.write_cursors`, `queen.change_job` |
//! | `handed_out`, `handed_at` | Unordered: the last delivered offset, and the time of the last delivery | `queen.save_visit` |
//! | `next_due` | Unordered: no delivery is due earlier | `queen.save_visit`, `queen.note_due` |
//! | `due_marks`, `due_locked`, `due_limits` | Unordered: where the search for due deliveries continues | `queen.end_due_scan`, `queen.note_due` |
//! | `running`, `rate_at` | Unordered: the state of the limits per partition | `queen.save_visit`, `queen.return_rate_tokens` |
//! | `paused_until`, `pause_set_at` | The partition's pause | `admin/pauses.rs`, and after crashes `acks/held_jobs.rs`. Whatever retries or passes that job ends such a pause. |
//! | `held_offset` | The job that keeps its place although it fails | `queen.write_cursors`, `acks/held_jobs.rs`. Read it with `queen.held_job`. |
//! | `filtered` | The offsets that the group's filter has left out of a lease | `filtered.rs`. Read it with `queen.hidden_offsets`. |
//! | `sought_after` | The seek that last moved the cursor | `admin/seeks.rs` |

pub mod acks;
pub mod claims;
mod emptied;
pub mod filtered;
