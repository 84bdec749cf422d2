//! The fast path of pushes, called a guarded append: one autocommit statement that works like a compare-and-set.
//!
//! The broker passes the state that it expects each partition to have, and segments are stored only where that state
//! matches. The caller must store the others with the locking transaction in `segments.rs`.
//!
//! Each of the three statements can also lease the new messages to pops that are waiting for them:
//!
//! | Statement | Used for |
//! |---|---|
//! | `sql/append_guarded.sql` | A few partitions that exist and have messages |
//! | `sql/append_general.sql` | New or emptied partitions, wide flushes, follow-ups, and messages from `queen.push` |
//! | `sql/append_shared.sql` | Partitions that other writers may have extended (`shared.rs`) |

use chrono::{DateTime, Utc};
use uuid::Uuid;

use crate::ids::{GroupId, LeaseId, Offset, PartitionId};
use crate::store::Store;
use crate::store::database::pool::Purpose;
use crate::store::error::{StoreResult, Timed};
use crate::store::messages::partitions::LockedPartition;
use crate::store::messages::segments::{NewSegment, pack_hashes};
use crate::store::messages::shared::{self, Placement, placement_of, shift_max};
use crate::store::row_addresses::{HotRow, RowAddress};
use crate::store::statement::{Parameters, positional_row, sql_file};

/// An upper estimate of the bytes that one segment adds to the insert's parameters, besides its messages and hashes.
const ROW_BYTES: usize = 512;
/// A wider flush uses the general statement. Its fixed cost no longer matters there, whereas a single partition that
/// retention has emptied would need two more statements.
const GUARDED_ROWS_MAX: usize = 16;

/// A segment that is stored only if its partition and queue are still in the expected state.
#[derive(Debug)]
pub struct GuardedSegment<'a> {
    /// The state of the partition when this broker last wrote or read it.
    pub expected: &'a LockedPartition,
    pub segment: &'a NewSegment,
    /// Whether staged messages must be checked for even if the queue is unordered. A shared append cannot do that.
    pub has_follow_ups: bool,
}

/// A lease on newly pushed messages, which the push statement takes on behalf of a waiting pop. It is granted only if
/// the consumer group has no backlog in the partition.
#[derive(Clone, Copy, Debug)]
pub struct NewLease {
    pub partition: PartitionId,
    pub group: GroupId,
    /// The id of the lease, which the partitions of one pop share.
    pub lease_id: LeaseId,
    /// The last offset that the lease covers.
    pub last: Offset,
    pub seconds: i64,
}

impl NewLease {
    /// Returns the partition, group and lease id, which are needed to release the lease.
    pub fn holder(&self) -> (PartitionId, GroupId, LeaseId) {
        (self.partition, self.group, self.lease_id)
    }
}

/// Identifies a row of `queen.staged_messages`, where messages pushed from SQL wait for a broker.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct StagedKey {
    /// The id of the PostgreSQL transaction that pushed the message.
    pub writer: u64,
    /// The sequence number of the call to the SQL function `queen.push`. Messages are stored in this order.
    pub id: i64,
}

/// What a single-statement push has stored, and which of the new messages it has leased to waiting pops.
#[derive(Debug, Default)]
pub struct GuardedCommit {
    /// The partitions whose segments were stored, sorted.
    pub stored: Vec<PartitionId>,
    /// The database's time during the insert, or `None` if nothing was stored. Each segment's commit time is this time,
    /// or its partition's previous write time if that is later.
    pub clock: Option<DateTime<Utc>>,
    /// The partitions whose new messages were leased, sorted, each with the number of the delivery attempt.
    pub leased: Vec<(PartitionId, i32)>,
    /// After a shared append, the actual offset and commit time of each stored segment, sorted by partition.
    pub placements: Vec<Placement>,
}

positional_row! {
    /// A row that the push statement has updated: a cursor if `attempt` is set, and otherwise a partition.
    struct WrittenRow {
        id: i64,
        address: RowAddress,
        clock: DateTime<Utc>,
        attempt: Option<i32>,
    }
}

impl Store {
    /// Durably stores each segment whose partition is still in the expected state, in one statement. `rows` and
    /// `leases` must be sorted by partition id, which is the lock order, with at most one entry per partition.
    ///
    /// Nothing is stored if the database has restarted or failed over since the counter `generation` was read, or if
    /// its clock is before `not_before`.
    ///
    /// `first_ids` selects the shared append, which needs the id of each segment's first message, and cannot create
    /// partitions. The sorted `staged` rows are deleted if their partition is written, and exclude leases.
    pub async fn append_guarded(
        &self,
        rows: &[GuardedSegment<'_>],
        leases: &[NewLease],
        generation: u64,
        not_before: DateTime<Utc>,
        first_ids: Option<Vec<Uuid>>,
        staged: &[(StagedKey, PartitionId)],
    ) -> StoreResult<GuardedCommit> {
        // The timing labels "begin of push" and "commit of push" are kept because dashboards use them, although this
        // path sends no `BEGIN` or `COMMIT`.
        let mut connection = self.pool.checkout_for(Purpose::Pushes).timed("begin of push").await?;
        if self.generation.current() != generation {
            return Ok(GuardedCommit::default());
        }
        let mut parameters = self.common_parameters(rows, leases, not_before);
        let mut commit = GuardedCommit::default();
        let needs_general = |row: &GuardedSegment<'_>| !row.expected.is_listed || row.has_follow_ups;
        let written: StoreResult<Vec<WrittenRow>> = if let Some(first_ids) = first_ids {
            parameters
                .array(first_ids.into_iter())
                .array(rows.iter().map(|row| shift_max(row.segment.hashes.len(), rows.len())));
            Box::pin(shared::append(parameters, &mut connection, &mut commit.placements)).timed("commit of push").await
        } else {
            let sql = if rows.len() > GUARDED_ROWS_MAX || !staged.is_empty() || rows.iter().any(needs_general) {
                add_general_parameters(&mut parameters, rows, staged);
                rows.iter().filter(|row| row.expected.is_new).for_each(|row| self.created.add(row.expected.id, None));
                sql_file!("append_general")
            } else {
                sql_file!("append_guarded")
            };
            parameters.fetch(sql, &mut connection).timed("commit of push").await
        };
        let written = match written {
            // The lock timeout rolled the statement back, so report that nothing was stored. Usually another
            // transaction had locked one of the cursors in `leases`, or the partition of staged messages.
            Err(error) if error.is_lock_timeout() && !(leases.is_empty() && staged.is_empty()) => Vec::new(),
            written => written?,
        };
        self.record_written(written, leases, &mut commit);
        Ok(commit)
    }

    /// Encodes the parameters that `append_guarded.sql` describes, with which all three statements begin.
    fn common_parameters(
        &self,
        rows: &[GuardedSegment<'_>],
        leases: &[NewLease],
        not_before: DateTime<Utc>,
    ) -> Parameters {
        let segments = || rows.iter().map(|row| row.segment);
        // Collect the expected options of each queue. If two segments expect different options for the same queue, both
        // entries remain and the statement stores nothing.
        let queue =
            |row: &GuardedSegment<'_>| (row.expected.key.queue.0, row.expected.window_seconds, row.expected.encrypts);
        let mut queues: Vec<(i32, i32, bool)> = rows.iter().map(queue).collect();
        queues.sort_unstable();
        queues.dedup();
        // Reserves the whole buffer in advance, because growing it would copy the messages several times.
        let mut parameters =
            Parameters::with_capacity(segments().map(|s| s.frames.len() + 16 * s.hashes.len() + ROW_BYTES).sum());
        parameters
            .array(segments().map(|s| s.partition.0))
            .array(segments().map(|s| self.addresses.get(HotRow::Partition(s.partition))))
            .array(segments().map(|s| s.base_offset.0))
            .array(segments().map(|s| s.hashes.len() as i32))
            .array(rows.iter().map(|row| (!row.expected.is_new).then_some(row.expected.last_write_at)))
            .array(segments().map(|s| s.last_id))
            .array(segments().map(|s| i32::try_from(s.body.len()).unwrap_or(i32::MAX)))
            .array(segments().map(|s| s.frames.as_slice()))
            .array(segments().map(|s| pack_hashes(&s.hashes)))
            .array(segments().map(|s| s.id_times.span().unwrap_or_default().0))
            .array(segments().map(|s| s.id_times.span().unwrap_or_default().1))
            .value(not_before)
            .array(queues.iter().map(|(id, ..)| *id))
            .array(queues.iter().map(|(_, window, _)| *window))
            .array(queues.iter().map(|(.., encrypts)| *encrypts));
        let each = || segments().filter(|_| !leases.is_empty()).map(|s| Some((s, lease_on(leases, s.partition)?)));
        let address = |lease: &NewLease| self.addresses.get(HotRow::Cursor(lease.partition, lease.group));
        parameters
            .array(each().map(|leased| Some(leased?.1.group.0)))
            .array(each().map(|leased| address(leased?.1)))
            .array(each().map(|leased| Some(leased?.1.lease_id.0)))
            .array(each().map(|leased| leased.map(|(s, lease)| (lease.last.0 - s.base_offset.0 + 1) as i32)))
            .array(each().map(|leased| Some(leased?.1.seconds as f64)));
        parameters
    }

    /// Adds the rows that an append has returned to `commit`, and caches their addresses.
    fn record_written(&self, written: Vec<WrittenRow>, leases: &[NewLease], commit: &mut GuardedCommit) {
        for WrittenRow { id, address, clock, attempt } in written {
            let partition = PartitionId(id);
            commit.clock = Some(clock);
            if let (Some(attempt), Some(lease)) = (attempt, lease_on(leases, partition)) {
                self.addresses.set(HotRow::Cursor(partition, lease.group), address);
                commit.leased.push((partition, attempt));
            } else {
                self.addresses.set(HotRow::Partition(partition), address);
                commit.stored.push(partition);
            }
        }
        // A cursor whose address is still unknown was not leased now, and this broker has not used it recently.
        // It is probably missing, unless other brokers use the partition.
        for lease in commit.stored.iter().filter_map(|partition| lease_on(leases, *partition)) {
            if self.addresses.get(HotRow::Cursor(lease.partition, lease.group)).is_none()
                && placement_of(&commit.placements, lease.partition).is_none_or(|placement| placement.shift == 0)
            {
                self.created.add(lease.partition, Some(lease.group));
            }
        }
        commit.stored.sort_unstable();
        commit.leased.sort_unstable();
    }
}

/// Adds the parameters that only `append_general.sql` has.
fn add_general_parameters(
    parameters: &mut Parameters,
    rows: &[GuardedSegment<'_>],
    staged: &[(StagedKey, PartitionId)],
) {
    let follows_staged =
        if staged.is_empty() { rows.iter().any(|row| row.has_follow_ups).then_some(true) } else { Some(false) };
    let has_new = rows.iter().any(|row| row.expected.is_new);
    let new_keys = || rows.iter().filter(|_| has_new).map(|row| row.expected.is_new.then_some(&row.expected.key));
    parameters
        .value(follows_staged)
        .array(new_keys().map(|key| Some(key?.queue.0)))
        .array(new_keys().map(|key| Some(key?.name.as_str())))
        .array(staged.iter().map(|(key, _)| key.id))
        .array(staged.iter().map(|(key, _)| key.writer.to_string()))
        .array(staged.iter().map(|(_, partition)| partition.0));
}

fn lease_on(leases: &[NewLease], partition: PartitionId) -> Option<&NewLease> {
    leases.get(leases.binary_search_by_key(&partition, |lease| lease.partition).ok()?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_general_append_only_adds_to_the_guarded_one() {
        let guarded = sql_file!("append_guarded").replace("AND NOT queen.needs_listing(p, n.base)", "");
        let guarded = guarded.replace("$15::boolean[], NULL", "$15::boolean[], $21::boolean");
        let is_separator = |c: char| " (),".contains(c);
        let mut general = sql_file!("append_general").split(is_separator);
        for word in guarded.split(is_separator).filter(|word| !word.is_empty()) {
            assert!(general.any(|other| other == word), "append_general.sql lacks {word}");
        }
    }
}
