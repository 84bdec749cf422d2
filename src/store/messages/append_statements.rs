//! The fast path of pushes, called a guarded append: one autocommit statement that works like a compare-and-set.
//!
//! The broker passes the state that it expects each partition to have, and segments are stored only where that state
//! matches. The caller must store the others with the locking transaction in `segments.rs`.
//!
//! The same statement can also lease the new messages to a pop that is waiting for them, and create partitions. Its
//! template (`sql/append.sql`) has variants, because PostgreSQL initializes even the unused parts of a plan on each
//! execution.

use std::sync::OnceLock;

use chrono::{DateTime, Utc};
use uuid::Uuid;

use crate::ids::{GroupId, LeaseId, LeaseScope, Offset, PartitionId};
use crate::store::Store;
use crate::store::database::pool::Purpose;
use crate::store::error::{StoreResult, Timed};
use crate::store::messages::partitions::LockedPartition;
use crate::store::messages::segments::{NewSegment, pack_hashes};
use crate::store::messages::shared::{self, Placement, placement_of, shift_max};
use crate::store::retention::age_lists::LIST_MAX;
use crate::store::row_addresses::{HotRow, RowAddress};
use crate::store::statement::{Parameters, compact, positional_row, variant};

/// An upper estimate of the bytes that one segment adds to the insert's parameters, besides its messages and hashes.
const ROW_BYTES: usize = 512;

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

/// The variants of the append statement.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::store) enum Append {
    Plain,
    /// Also leases the new messages to waiting pops.
    HandOver,
    /// Like `HandOver`, but also creates partitions, and registers new and emptied ones for retention.
    Register,
    /// Like `Plain`, but tolerates other writers (`shared.rs`).
    Shared,
    /// Like `Shared`, but also leases the new messages to waiting pops.
    SharedHandOver,
    /// Like `Plain`, for messages that were pushed from SQL.
    Staged,
}

impl Append {
    fn hands_over(self) -> bool {
        !matches!(self, Append::Plain | Append::Shared | Append::Staged)
    }

    fn is_shared(self) -> bool {
        matches!(self, Append::Shared | Append::SharedHandOver)
    }

    /// `lists` says whether a lease covers several partitions, and so needs a row in `queen.leases`.
    pub(in crate::store) fn sql(self, lists: bool, follow_ups: bool) -> &'static str {
        static VARIANTS: [OnceLock<String>; 24] = [const { OnceLock::new() }; 24];
        VARIANTS[4 * self as usize + 2 * usize::from(follow_ups) + usize::from(lists)].get_or_init(|| {
            let variables = [
                ("hands_over", self.hands_over()),
                ("lists", lists),
                ("follow_ups", follow_ups),
                ("registers", self == Append::Register),
                ("shared", self.is_shared()),
                ("staged", self == Append::Staged),
            ];
            compact(&variant(include_str!("sql/append.sql"), &variables))
        })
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
        let append = match leases {
            _ if !staged.is_empty() => Append::Staged,
            [] if first_ids.is_some() => Append::Shared,
            _ if first_ids.is_some() => Append::SharedHandOver,
            _ if rows.iter().any(|row| !row.expected.is_listed) => Append::Register,
            [] => Append::Plain,
            _ => Append::HandOver,
        };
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
            .array(segments().map(|s| s.id_times.span().map(|(from, _)| from)))
            .array(segments().map(|s| s.id_times.span().map(|(_, until)| until)))
            .value(not_before)
            .array(queues.iter().map(|(id, ..)| *id))
            .array(queues.iter().map(|(_, window, _)| *window))
            .array(queues.iter().map(|(.., encrypts)| *encrypts));
        if append.hands_over() {
            let each = || segments().map(|segment| lease_on(leases, segment.partition));
            let address = |lease: &NewLease| self.addresses.get(HotRow::Cursor(lease.partition, lease.group));
            parameters
                .array(each().map(|lease| Some(lease?.group.0)))
                .array(each().map(|lease| address(lease?)))
                .array(each().map(|lease| Some(lease?.lease_id.0)))
                .array(each().map(|lease| Some(lease?.last.0)))
                .array(each().map(|lease| Some(lease?.seconds as f64)));
        }
        if let Some((oldest, _)) = staged.first() {
            parameters
                .array(staged.iter().map(|(key, _)| key.id))
                .array(staged.iter().map(|(key, _)| key.writer.to_string()))
                .value(oldest.writer.to_string())
                .array(staged.iter().map(|(_, partition)| partition.0));
        } else if let Some(first_ids) = &first_ids {
            parameters
                .array(first_ids.iter().copied())
                .array(segments().map(|s| shift_max(s.hashes.len(), rows.len())))
                .value(LIST_MAX as i64);
        } else if append == Append::Register {
            let new_keys = || rows.iter().map(|row| row.expected.is_new.then_some(&row.expected.key));
            parameters
                .array(new_keys().map(|key| Some(key?.queue.0)))
                .array(new_keys().map(|key| Some(key?.name.as_str())))
                .value(LIST_MAX as i64);
            rows.iter().filter(|row| row.expected.is_new).for_each(|row| self.created.add(row.expected.id, None));
        }
        let lists = leases.iter().any(|lease| self.ids().scope_of(lease.lease_id) == LeaseScope::Many);
        let sql = append.sql(lists, rows.iter().any(|row| row.has_follow_ups));
        let mut commit = GuardedCommit::default();
        let written: StoreResult<Vec<WrittenRow>> = if append.is_shared() {
            let placements = &mut commit.placements;
            Box::pin(shared::append(sql, parameters, &mut connection, placements)).timed("commit of push").await
        } else {
            parameters.fetch(sql, &mut connection).timed("commit of push").await
        };
        let written = match written {
            // The lock timeout rolled the statement back, so report that nothing was stored. Usually another
            // transaction had locked one of the cursors in `leases`, or the partition of staged messages.
            Err(error) if error.is_lock_timeout() && (!leases.is_empty() || append == Append::Staged) => Vec::new(),
            written => written?,
        };
        self.record_written(written, leases, &mut commit);
        Ok(commit)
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

fn lease_on(leases: &[NewLease], partition: PartitionId) -> Option<&NewLease> {
    leases.get(leases.binary_search_by_key(&partition, |lease| lease.partition).ok()?)
}
