//! What a pop asks to lease, and the general claim, which serves any such request (`sql/claim.sql`).
//!
//! The rules of ordered queues are in `functions/claim.sql`. The cheaper statements in `guarded.rs` and `first.rs`
//! serve only cursors to which none of those rules applies. Each statement spends a pop's limits in the order of its
//! candidates, and adds the partitions that it leases to the lease's row in `queen.leases`, if the lease has one.

use std::sync::LazyLock;
use std::time::Duration;

use uuid::Uuid;

use crate::ids::{GroupId, LeaseId, Offset, PartitionId};
use crate::store::Store;
use crate::store::cursors::claims::prefetch::{BindPrefetch, ClaimSql, Prefetch, Prefetched};
use crate::store::error::{During, StoreError, StoreResult, Timed, corrupt};
use crate::store::statement::{Parameters, positional_row, sql_file};

/// Upper estimates of the bytes that one pop and one candidate add to the parameters.
const POP_BYTES: usize = 128;
const CANDIDATE_BYTES: usize = 32;
/// How long a pop waits before it retries a cursor that was locked. Another pop holds the lock for about this long.
const LOCKED_RETRY: Duration = Duration::from_millis(20);

static SQL: LazyLock<ClaimSql> = LazyLock::new(|| {
    let range = "($1::bigint[])[ord], first, CASE WHEN committed IS NOT NULL THEN last END";
    ClaimSql::new(sql_file!("claim"), " FROM locked", range)
});

/// A partition counts as stuck once the same message has been delivered this often. Deliveries that ended with a
/// `failed` ack are not counted, because `retryLimit` covers them, and neither are those before a delay.
pub const STUCK_DELIVERIES: i32 = 5;
/// The queue option `windowBuffer` delays messages to form larger batches. Once a partition has this many messages
/// waiting, they are delivered immediately. Queen MQ calls this setting `QUEEN_HOTLIST_WINDOW_BATCH`.
pub const WINDOW_MESSAGES: i64 = 100;

/// What one pop asks to lease. Several of these requests are served by one statement.
#[derive(Clone, Debug)]
pub struct Claim {
    pub group: GroupId,
    /// The partitions to try, in order, each with the lease id to use if messages are found there. The ids are equal
    /// if the pop may take several of them.
    pub candidates: Vec<(PartitionId, LeaseId)>,
    /// The maximum number of messages from all partitions together.
    pub messages_max: i64,
    /// The maximum number of partitions to take messages from.
    pub partitions_max: i64,
    /// Lease length in seconds, 1 to [`crate::store::cursors::claims::leases::LEASE_SECONDS_MAX`].
    pub lease_seconds: i64,
    /// The queue option `delayedProcessing`. Zero or less disables it.
    pub delay_seconds: i32,
    /// The queue option `windowBuffer`. Zero or less disables it.
    pub window_seconds: i32,
    /// The number of waiting messages at which `windowBuffer` releases a partition early.
    pub window_messages: i64,
    /// Whether the group wants only the newest message of each partition. The lease then covers the whole backlog.
    pub conflating: bool,
    /// The queue option `maxDeliveries`, or the pop's own limit on a queue without one. Zero or less disables it.
    pub deliveries_max: i32,
    /// Whether the pop has no messages yet, and can therefore deliver a suspect alone ([`Claimed::is_suspect`]).
    pub takes_suspect: bool,
    /// Whether the pop reads from all queues with a label. A crash of its consumer then affects all of them.
    pub by_label: bool,
}

/// Consecutive messages of one partition that were assigned to a pop.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Claimed {
    pub partition: PartitionId,
    pub name: String,
    /// The cursor's position before this pop.
    pub committed: Offset,
    /// The first offset to deliver.
    pub first: Offset,
    /// The last offset to deliver.
    pub last: Offset,
    pub lease_id: LeaseId,
    /// The `deliveryAttempt` of all of these messages.
    pub attempt: i32,
    /// The earlier attempts that do not count towards [`STUCK_DELIVERIES`], because the message was postponed after them.
    pub excused_attempts: i32,
    /// Whether the lease holds a single message that keeps failing or has almost reached `maxDeliveries`. It is
    /// delivered alone, so that if this delivery fails too, no other message can be the cause.
    pub is_suspect: bool,
    pub segments: Prefetched,
}

/// A message that must be dead-lettered because it has reached `maxDeliveries` without an ack.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Exhausted {
    /// The expired lease of the message's last delivery. The cursor row still holds this id.
    pub lease: LeaseId,
    /// The number of times that the message was delivered without an ack.
    pub deliveries: i32,
}

/// The result of trying to lease messages from one partition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ClaimOutcome {
    /// The pop got messages. The flag says whether the partition has more after them.
    Claimed(Claimed, bool),
    /// The partition has no messages after the cursor.
    Empty,
    /// Retention has deleted all messages after the cursor. The caller must move the cursor to the end with
    /// [`Store::seal_cursors`].
    Emptied,
    /// The partition is leased, locked, or delayed by a queue option such as `retryDelay`. Try again after this time.
    NotYet(Duration),
    /// The next message has reached `maxDeliveries`, and must be dead-lettered before later ones can be delivered.
    Exhausted(Exhausted),
    /// The next message is a suspect, and needs a pop of its own.
    SuspectNext,
    /// The next message is a suspect, and must wait until the lease on another suspect of the group has ended.
    SuspectBlocked,
    /// The group has no cursor in this partition yet.
    NoCursor,
    /// The partition may have messages, but earlier candidates have filled the pop.
    LeftOver,
    /// The partition no longer exists.
    Gone,
}

/// The result for each partition that one pop tried to lease.
pub type ClaimOutcomes = Vec<(PartitionId, ClaimOutcome)>;

impl Store {
    /// Leases messages for all requests in one statement, and returns an outcome for each of their candidates. It skips
    /// locked cursors, and fails if a cursor occurs twice.
    ///
    /// The commit is asynchronous, because a lease that is lost in a database crash only causes a redelivery.
    pub async fn claim(&self, requests: &[&Claim], prefetch: Prefetch<'_>) -> StoreResult<Vec<ClaimOutcomes>> {
        let each = || requests.iter().flat_map(|r| r.candidates.iter().map(move |candidate| (r.group, candidate)));
        reject_duplicate_cursors(each().map(|(group, (partition, _))| (*partition, group)).collect())?;
        let ranges = || {
            requests.iter().scan(0, |end, request| {
                let start = *end + 1;
                *end += request.candidates.len() as i32;
                Some((start, *end))
            })
        };
        let mut parameters = Parameters::with_capacity(POP_BYTES * requests.len() + CANDIDATE_BYTES * each().count());
        parameters
            .array(each().map(|(_, (partition, _))| partition.0))
            .array(each().map(|(_, (_, lease_id))| lease_id.0))
            .array(ranges().map(|(start, _)| start))
            .array(ranges().map(|(_, end)| end))
            .array(requests.iter().map(|r| r.group.0))
            .array(requests.iter().map(|r| r.messages_max))
            .array(requests.iter().map(|r| r.partitions_max))
            .array(requests.iter().map(|r| r.conflating))
            .array(requests.iter().map(|r| r.delay_seconds))
            .array(requests.iter().map(|r| r.window_seconds))
            .array(requests.iter().map(|r| r.window_messages))
            .array(requests.iter().map(|r| r.deliveries_max))
            .array(requests.iter().map(|r| r.takes_suspect))
            .array(requests.iter().map(|r| r.by_label))
            .array(requests.iter().map(|r| r.lease_seconds as f64))
            .bind_prefetch(prefetch);
        let mut connection = self.claims.checkout().await.during("claiming")?;
        let mut rows: Vec<(CandidateRow, Prefetched)> =
            parameters.fetch(SQL.text(prefetch), &mut connection).timed("claiming").await?;
        rows.sort_unstable_by_key(|(row, _)| row.ord);
        let (mut rows, mut ord) = (rows.into_iter().peekable(), 0);
        let mut outcome = |&(partition, lease_id): &(PartitionId, LeaseId)| {
            ord += 1;
            match rows.next_if(|(row, _)| row.ord == ord) {
                None => Ok((partition, ClaimOutcome::LeftOver)),
                Some((row, segments)) => match row.outcome(partition, lease_id, segments) {
                    Some(outcome) => Ok((partition, outcome)),
                    None => Err(corrupt("log_consumers", "a claim returned an unknown kind of row")),
                },
            }
        };
        requests.iter().map(|request| request.candidates.iter().map(&mut outcome).collect()).collect()
    }
}

/// Fails if a cursor occurs twice. One statement would otherwise lease it twice, because `SKIP LOCKED` does not skip
/// the statement's own locks.
fn reject_duplicate_cursors(mut cursors: Vec<(PartitionId, GroupId)>) -> StoreResult<()> {
    cursors.sort_unstable();
    if cursors.is_sorted_by(|a, b| a < b) {
        return Ok(());
    }
    let source = sqlx::Error::InvalidArgument("a claim names a cursor twice".to_owned());
    // 21000 is `cardinality_violation`, which PostgreSQL itself reports for similar mistakes.
    Err(StoreError::Refused { sqlstate: "21000".to_owned(), source }.counted())
}

positional_row! {
    /// The result for one candidate. `functions/claim.sql` explains the kinds, and which columns each of them sets.
    struct CandidateRow {
        ord: i32,
        kind: String,
        partition_name: Option<String>,
        committed: Option<i64>,
        first: Option<i64>,
        last: Option<i64>,
        has_more: Option<bool>,
        attempt: Option<i32>,
        excused: Option<i32>,
        expired_lease: Option<Uuid>,
        wait_seconds: Option<f64>,
    }
}

impl CandidateRow {
    fn outcome(self, partition: PartitionId, lease_id: LeaseId, segments: Prefetched) -> Option<ClaimOutcome> {
        Some(match (self.kind.as_str(), self.committed) {
            ("lease" | "alone", Some(committed)) => {
                let claimed = Claimed {
                    partition,
                    name: self.partition_name?,
                    committed: Offset(committed),
                    first: Offset(self.first?),
                    last: Offset(self.last?),
                    lease_id,
                    attempt: self.attempt?,
                    excused_attempts: self.excused.unwrap_or(0),
                    is_suspect: self.kind == "alone",
                    segments,
                };
                ClaimOutcome::Claimed(claimed, self.has_more?)
            }
            ("lease" | "alone" | "not_yet", _) => {
                let wait = self.wait_seconds.filter(|s| *s > 0.0).and_then(|s| Duration::try_from_secs_f64(s).ok());
                ClaimOutcome::NotYet(wait.unwrap_or(LOCKED_RETRY))
            }
            ("exhausted", _) => {
                ClaimOutcome::Exhausted(Exhausted { lease: LeaseId(self.expired_lease?), deliveries: self.attempt? })
            }
            ("suspect_next", _) => ClaimOutcome::SuspectNext,
            ("blocked", _) => ClaimOutcome::SuspectBlocked,
            ("no_cursor", _) => ClaimOutcome::NoCursor,
            ("empty", _) => ClaimOutcome::Empty,
            ("emptied", _) => ClaimOutcome::Emptied,
            ("gone", _) => ClaimOutcome::Gone,
            _ => return None,
        })
    }
}
