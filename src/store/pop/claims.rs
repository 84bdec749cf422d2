//! Claims on the cursors of (partition, group): the candidates of many pops in one statement.

use std::time::Duration;

use sqlx::postgres::PgRow;
use sqlx::{FromRow, PgExecutor};
use uuid::Uuid;

use crate::ids::{GroupId, LeaseId, Offset, PartitionId};
use crate::store::error::{StoreError, StoreResult, Timed};
use crate::store::{Store, newest};

/// A partition counts as stuck once the same message has been delivered this often, not counting deliveries that failed and were
/// charged to `retryLimit`.
pub const STUCK_DELIVERIES: i32 = 5;

/// What one pop asks for.
#[derive(Clone, Copy, Debug)]
pub struct ClaimRequest<'a> {
    /// The group, and through it the queue.
    pub group: GroupId,
    /// Partitions to try, in this order, each with the worker that its lease would get.
    pub candidates: &'a [(PartitionId, LeaseId)],
    /// Most messages over all partitions.
    pub messages_max: i64,
    /// Most partitions to claim.
    pub partitions_max: i64,
    /// Lease length in seconds, 1 to [`crate::store::pop::auto_ack::LEASE_SECONDS_MAX`].
    pub lease_seconds: i64,
    /// `delayedProcessing` in seconds, `<= 0` off.
    pub delay_seconds: i32,
    /// `windowBuffer` in seconds, `<= 0` off.
    pub window_seconds: i32,
    /// Messages that release a `windowBuffer` partition early.
    pub window_messages: i64,
    /// Takes everything visible of a partition, whatever its number, and counts it as one message.
    pub conflating: bool,
    /// `maxDeliveries`, `<= 0` off.
    pub deliveries_max: i32,
}

/// A span that this pop owns now.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Claimed {
    /// The partition.
    pub partition: PartitionId,
    /// Its name.
    pub name: String,
    /// Cursor at the claim.
    pub committed: Offset,
    /// First offset to deliver.
    pub first: Offset,
    /// Last offset to deliver.
    pub last: Offset,
    /// The worker, as asked for.
    pub worker: LeaseId,
    /// `deliveryAttempt` of every message of the span.
    pub attempt: i32,
    /// Whether it is leased (else committed at once).
    pub is_leased: bool,
    /// Whether the span is one message that is close to `maxDeliveries`. The pop must deliver nothing else with it.
    pub is_suspect: bool,
}

/// A message that has reached `maxDeliveries`, and was alone in its last delivery.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Exhausted {
    /// The expired lease of that delivery, which the cursor still names.
    pub lease: LeaseId,
    /// Deliveries of the message that got no ack.
    pub deliveries: i32,
}

/// What became of one candidate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ClaimOutcome {
    /// Claimed; `more` says whether messages above the span were waiting.
    Claimed(Claimed, bool),
    /// Nothing above the cursor.
    Empty,
    /// Retention took everything above the cursor: it is to be moved to the end ([`Store::seal_cursors`]).
    Emptied,
    /// Leased, held back (`retryDelay`, `delayedProcessing`, `windowBuffer`) or locked by another claim: worth another
    /// look after this time.
    NotYet(Duration),
    /// Not claimed, because the next message must be given up first.
    Exhausted(Exhausted),
    /// The group has no cursor here yet.
    Unmet,
    /// Eligible, but the budget was used up by the candidates before it.
    LeftOver,
    /// No such partition any more.
    Gone,
}

/// The outcomes of one request, in the order of its candidates.
pub type ClaimOutcomes = Vec<(PartitionId, ClaimOutcome)>;

// What `delayedProcessing` and `windowBuffer` hold back.
// The end of what `delayedProcessing` lets through is found by halving the offsets above the cursor: created_at never
// falls along a partition, and no index holds it, so that a push pays for none.
macro_rules! holding_back {
    (options) => {
        ", unnest($9::float8[]) AS delay_seconds, unnest($10::float8[]) AS window_seconds, unnest($11::bigint[]) AS window_messages"
    };
    (until) => {
        "CASE WHEN u.delay_seconds > 0 THEN ( \
           SELECT CASE WHEN s.created_at > clock_timestamp() - make_interval(secs => u.delay_seconds) \
             THEN s.created_at + make_interval(secs => u.delay_seconds) END FROM queen.log_segments s \
           WHERE s.partition_id = u.partition_id AND s.base_offset <= v.visible_end + 1 \
           ORDER BY s.base_offset DESC LIMIT 1) END AS next_visible_at, \
         CASE WHEN u.window_seconds > 0 \
              AND greatest(c.committed, p.log_start - 1) >= coalesce(c.attempt_end, -1) \
              AND v.visible_end - greatest(c.committed, p.log_start - 1) < u.window_messages THEN ( \
           SELECT s.created_at + make_interval(secs => u.window_seconds) FROM queen.log_segments s \
           WHERE s.partition_id = u.partition_id AND s.base_offset <= greatest(c.committed, p.log_start - 1) + 1 \
           ORDER BY s.base_offset DESC LIMIT 1) END AS window_end OFFSET 0"
    };
    (visible_end) => {
        "SELECT CASE WHEN u.delay_seconds <= 0 THEN p.last_offset ELSE ( \
           WITH RECURSIVE old AS ( \
             SELECT greatest(c.committed, p.log_start - 1) AS upto, p.last_offset AS below, \
               clock_timestamp() - make_interval(secs => u.delay_seconds) AS cutoff \
             UNION ALL \
             SELECT CASE WHEN s.created_at <= old.cutoff \
                 THEN greatest(s.base_offset + s.message_count - 1, m.middle) ELSE old.upto END, \
               CASE WHEN s.created_at <= old.cutoff THEN old.below ELSE s.base_offset - 1 END, old.cutoff \
             FROM old CROSS JOIN LATERAL (SELECT old.upto + (old.below - old.upto + 1) / 2 AS middle) m \
             CROSS JOIN LATERAL ( \
               SELECT base_offset, message_count, created_at FROM queen.log_segments \
               WHERE partition_id = u.partition_id AND base_offset <= m.middle \
               ORDER BY base_offset DESC LIMIT 1) s \
             WHERE old.upto < old.below) \
           SELECT max(upto) FROM old) END OFFSET 0"
    };
}

// PostgreSQL sets up every branch of a plan each time, also one that is never taken: queues without those options get none of it.
macro_rules! holding_nothing {
    (options) => {
        ""
    };
    (until) => {
        "NULL::timestamptz AS next_visible_at, NULL::timestamptz AS window_end"
    };
    (visible_end) => {
        "SELECT p.last_offset"
    };
}

// `maxDeliveries`. The claim that replaces an expired lease adds its end to `expired_ends`, so a lease that is acknowledged or given
// back is never counted. `e.ends` keeps the leases that included the message after the cursor. A conflating lease
// delivers only its last message, so for such a group it keeps those that ended where the latest one did.
//
// An expired lease does not say which of its messages was at fault. A message therefore gets its last two deliveries alone, or all
// but the first if the limit is below 3, and is given up only after a lease that held nothing else. A lease id with a digit from 8
// on at position 16 may cover several partitions (`crate::ids`). Their list is purged an hour after the lease, and without the list
// one more expiry is required.
macro_rules! counting_expiries {
    (options, $parameter:literal) => {
        concat!(", unnest(", $parameter, "::int[]) AS deliveries_max")
    };
    (cursor) => {
        "worker_id, batch_end, expired_ends, "
    };
    (verdict, $leases:literal) => {
        concat!(
            "SELECT e.ends, e.expiries, ",
            $leases,
            " AND e.expiries >= greatest(u.deliveries_max - 2, 1) AS is_suspect, \
               CASE WHEN e.expiries >= greatest(u.deliveries_max, 1) \
                 AND c.batch_end = n.next AND (u.conflating OR c.attempt_start = c.batch_end) \
                 AND (substr(c.worker_id::text, 16, 1) < '8' COLLATE \"C\" OR coalesce( \
                   (SELECT partition_ids = ARRAY[u.partition_id] FROM queen.leases WHERE id = c.worker_id), \
                   e.expiries > u.deliveries_max)) THEN c.worker_id END AS exhausted_lease \
             FROM (SELECT CASE WHEN c.worker_id IS NOT NULL THEN c.batch_end END AS expired_end) o, \
               LATERAL (SELECT greatest(f.first, CASE WHEN u.conflating \
                 THEN coalesce(o.expired_end, c.expired_ends[cardinality(c.expired_ends)]) END) AS next) n, \
               LATERAL (SELECT array_agg(lease_end) AS ends, count(*)::int AS expiries \
                 FROM unnest(c.expired_ends || o.expired_end) AS lease_end \
                 WHERE u.deliveries_max > 0 AND lease_end >= n.next) e"
        )
    };
    (attempt, $attempt:literal) => {
        concat!("greatest(", $attempt, ", x.expiries + 1)")
    };
    (columns) => {
        "x.*, "
    };
    (result) => {
        ", expiries, is_suspect, exhausted_lease"
    };
    (set) => {
        ", expired_ends = t.ends"
    };
}

// PostgreSQL folds these constants away. Even one more column in the result would make every claim 2% more expensive.
macro_rules! counting_nothing {
    (options, $parameter:literal) => {
        ""
    };
    (cursor) => {
        ""
    };
    (verdict, $leases:literal) => {
        "SELECT false AS is_suspect, NULL::uuid AS exhausted_lease"
    };
    (attempt, $attempt:literal) => {
        $attempt
    };
    (columns) => {
        ""
    };
    (result) => {
        ""
    };
    (set) => {
        ""
    };
}

// One row per candidate. A cursor is read before it is locked, and only the very row version that was read is claimed: one that a seek
// or an ack moved meanwhile counts as locked. A cursor whose group is gone is none, and neither is one whose group has another
// conflation than the request assumes: the broker then reads the group again.
macro_rules! claim_sql {
    (leases: $leases:literal, $set:literal) => {
        ClaimSql {
            leases: $leases,
            plain: claim_sql!($leases, $set, holding_nothing, counting_nothing, ""),
            holding_back: claim_sql!($leases, $set, holding_back, counting_nothing, ""),
            counting: claim_sql!($leases, $set, holding_nothing, counting_expiries, "$9"),
            holding_back_and_counting: claim_sql!($leases, $set, holding_back, counting_expiries, "$12"),
        }
    };
    ($leases:literal, $set:literal, $holding:ident, $counting:ident, $limit:literal) => {
        concat!(
            "WITH candidates AS MATERIALIZED ( \
               SELECT u.ord, u.worker_id, u.lease_seconds, p.name, p.last_offset, c.committed, f.first, l.place, \
                 ", $counting!(columns),
                 $counting!(attempt, "CASE WHEN c.attempt_start = f.first THEN c.attempts + 1 ELSE 1 END"), " AS attempt, \
                 coalesce(f.held_until, h.next_visible_at) AS again_at, \
                 CASE WHEN l.place IS NULL OR x.exhausted_lease IS NOT NULL OR count(l.place) OVER before >= u.partitions_max \
                     OR coalesce(sum(l.available) OVER before, 0) >= u.messages_max THEN NULL \
                   WHEN u.conflating THEN v.visible_end \
                   WHEN x.is_suspect THEN f.first \
                   ELSE least(v.visible_end, f.first - 1 + u.messages_max - coalesce(sum(l.available) OVER before, 0)) END AS last \
               FROM (SELECT unnest($1::bigint[]) AS partition_id, unnest($2::uuid[]) AS worker_id, unnest($3::int[]) AS group_id, \
                   unnest($4::int[]) AS request, unnest($5::bigint[]) AS messages_max, unnest($6::bigint[]) AS partitions_max, \
                   unnest($7::float8[]) AS lease_seconds, unnest($8::boolean[]) AS conflating, \
                   generate_series(1, cardinality($1)) AS ord", $holding!(options), $counting!(options, $limit), " ORDER BY request, ord) u \
               LEFT JOIN LATERAL (SELECT name, last_offset, log_start FROM queen.log_partitions \
                 WHERE", newest!("id", "u.partition_id"), ") p ON true \
               LEFT JOIN LATERAL (SELECT id FROM queen.consumer_groups \
                 WHERE id = u.group_id AND conflation = u.conflating AND (NOT fenced OR queen.check_queue(queue_id)) OFFSET 0) g ON true \
               LEFT JOIN LATERAL (SELECT ctid, xmin, committed, attempts, attempt_start, attempt_end, ",
                   $counting!(cursor), "CASE WHEN worker_id IS NOT NULL AND lease_expires_at > statement_timestamp() THEN lease_expires_at \
                     WHEN not_before > statement_timestamp() THEN not_before END AS held_until \
                 FROM queen.log_consumers WHERE partition_id = u.partition_id AND", newest!("group_id", "g.id"), ") c ON true \
               CROSS JOIN LATERAL (", $holding!(visible_end), ") v (visible_end) \
               CROSS JOIN LATERAL (SELECT ", $holding!(until), ") h \
               CROSS JOIN LATERAL (SELECT greatest(c.committed + 1, p.log_start) AS first, \
                 coalesce(c.held_until, CASE WHEN h.window_end > statement_timestamp() THEN h.window_end END) AS held_until) f \
               CROSS JOIN LATERAL (", $counting!(verdict, $leases), ") x \
               LEFT JOIN LATERAL (SELECT ctid AS place, \
                   CASE WHEN x.is_suspect THEN u.messages_max::int WHEN u.conflating THEN 1 \
                     ELSE least(v.visible_end - f.first + 1, u.messages_max)::int END AS available \
                 FROM queen.log_consumers WHERE ctid = c.ctid AND xmin = c.xmin AND f.held_until IS NULL AND v.visible_end >= f.first \
                 FOR NO KEY UPDATE SKIP LOCKED) l ON true \
               WINDOW before AS (PARTITION BY u.request ORDER BY u.ord ROWS BETWEEN UNBOUNDED PRECEDING AND 1 PRECEDING)), \
             claimed AS (UPDATE queen.log_consumers c SET ", $set, $counting!(set), " FROM candidates t WHERE c.ctid = t.place AND t.last IS NOT NULL) \
             SELECT ord, name, last_offset, committed, first, last, attempt, place IS NOT NULL AS locked, \
               date_part('epoch', again_at - clock_timestamp()) AS wait_seconds", $counting!(result), " FROM candidates"
        )
    };
}

struct ClaimSql {
    leases: bool,
    plain: &'static str,
    holding_back: &'static str,
    counting: &'static str,
    holding_back_and_counting: &'static str,
}

// The retry budget belongs to the first message of the previous claim, or to the one after the cursor if that is later. A claim
// that starts above both has stepped over a message that retention deleted.
const CLAIM_LEASED: ClaimSql = claim_sql!(
    leases: true,
    "worker_id = t.worker_id, batch_end = t.last, lease_acquired_at = clock_timestamp(), \
     lease_expires_at = clock_timestamp() + make_interval(secs => t.lease_seconds), not_before = NULL, \
     batch_retry_count = CASE WHEN t.first > greatest(c.committed + 1, c.attempt_start) THEN 0 ELSE c.batch_retry_count END, \
     attempts = t.attempt, attempt_start = t.first, attempt_end = t.last"
);
const CLAIM_AUTO_ACK: ClaimSql = claim_sql!(
    leases: false,
    "committed = t.last, total_consumed = c.total_consumed + (t.last - c.committed), batch_retry_count = 0, \
     worker_id = NULL, batch_end = NULL, lease_expires_at = NULL, not_before = NULL, attempts = NULL, \
     lease_acquired_at = clock_timestamp(), attempt_start = NULL, attempt_end = NULL"
);

impl Store {
    /// Claims what can be claimed among the candidates of every request and leases it, in one statement that commits
    /// asynchronously. Never waits for another claim: a locked row is skipped. Refused if a (partition, group) occurs
    /// twice. Answers per request.
    pub async fn claim(&self, requests: &[ClaimRequest<'_>]) -> StoreResult<Vec<ClaimOutcomes>> {
        match run(&self.claims, CLAIM_LEASED, requests).await {
            // Nobody looked whether the connection still lived.
            Err(StoreError::Closed { .. }) => run(&self.claims, CLAIM_LEASED, requests).await,
            claimed => claimed,
        }
    }
}

/// Moves the cursors of what can be claimed; nothing is leased.
pub(in crate::store) async fn commit_at_once<'e>(
    executor: impl PgExecutor<'e>,
    request: &ClaimRequest<'_>,
) -> StoreResult<Vec<ClaimOutcomes>> {
    run(executor, CLAIM_AUTO_ACK, std::slice::from_ref(request)).await
}

async fn run<'e>(
    executor: impl PgExecutor<'e>,
    sql: ClaimSql,
    requests: &[ClaimRequest<'_>],
) -> StoreResult<Vec<ClaimOutcomes>> {
    let each = || requests.iter().zip(0_i32..).flat_map(|(r, nth)| r.candidates.iter().map(move |c| (r, nth, c)));
    refuse_repeats(each().map(|(r, _, (partition, _))| (*partition, r.group)).collect())?;
    let holds_back = requests.iter().any(|request| request.delay_seconds > 0 || request.window_seconds > 0);
    let counts = requests.iter().any(|request| request.deliveries_max > 0);
    let statement = match (holds_back, counts) {
        (false, false) => sql.plain,
        (true, false) => sql.holding_back,
        (false, true) => sql.counting,
        (true, true) => sql.holding_back_and_counting,
    };
    let mut query = sqlx::query(statement)
        .bind(each().map(|(_, _, (partition, _))| partition.0).collect::<Vec<i64>>())
        .bind(each().map(|(_, _, (_, worker))| worker.0).collect::<Vec<Uuid>>())
        .bind(each().map(|(r, ..)| r.group.0).collect::<Vec<i32>>())
        .bind(each().map(|(_, nth, _)| nth).collect::<Vec<i32>>())
        .bind(each().map(|(r, ..)| r.messages_max).collect::<Vec<i64>>())
        .bind(each().map(|(r, ..)| r.partitions_max).collect::<Vec<i64>>())
        .bind(each().map(|(r, ..)| r.lease_seconds as f64).collect::<Vec<f64>>())
        .bind(each().map(|(r, ..)| r.conflating).collect::<Vec<bool>>());
    if holds_back {
        query = query
            .bind(each().map(|(r, ..)| f64::from(r.delay_seconds)).collect::<Vec<f64>>())
            .bind(each().map(|(r, ..)| f64::from(r.window_seconds)).collect::<Vec<f64>>())
            .bind(each().map(|(r, ..)| r.window_messages).collect::<Vec<i64>>());
    }
    if counts {
        query = query.bind(each().map(|(r, ..)| r.deliveries_max).collect::<Vec<i32>>());
    }
    let read = |row: PgRow| {
        let expiries = if counts { Expiries::from_row(&row)? } else { Expiries::default() };
        Ok(Candidate { expiries, ..Candidate::from_row(&row)? })
    };
    let mut rows = query.try_map(read).fetch_all(executor).timed("claiming").await?;
    rows.sort_unstable_by_key(|row| row.ord);
    let mut rows = rows.into_iter();
    let outcomes = |request: &ClaimRequest<'_>| {
        let asked = request.candidates.iter().zip(rows.by_ref());
        asked.map(|(&(partition, worker), row)| (partition, row.outcome(partition, worker, sql.leases))).collect()
    };
    Ok(requests.iter().map(outcomes).collect())
}

/// I2: a statement does not skip its own locks, so it would hand out a cursor as often as it is named.
fn refuse_repeats(mut cursors: Vec<(PartitionId, GroupId)>) -> StoreResult<()> {
    cursors.sort_unstable();
    if cursors.is_sorted_by(|a, b| a < b) {
        return Ok(());
    }
    let source = sqlx::Error::InvalidArgument("a claim names a cursor twice".to_owned());
    // `cardinality_violation`, as PostgreSQL says where it notices such a thing itself.
    Err(StoreError::Refused { sqlstate: "21000".to_owned(), source }.counted())
}

/// How long to leave a row alone that another claim holds locked: the length of a claim.
const LOCKED_RETRY: Duration = Duration::from_millis(20);

/// What the statement says of one candidate.
#[derive(FromRow)]
struct Candidate {
    ord: i32,
    name: Option<String>,
    last_offset: Option<i64>,
    committed: Option<i64>,
    first: Option<i64>,
    /// End of what was claimed.
    last: Option<i64>,
    attempt: Option<i32>,
    locked: bool,
    wait_seconds: Option<f64>,
    #[sqlx(skip)]
    expiries: Expiries,
}

/// What a statement that counts expired leases says of a candidate's next message.
#[derive(Default, FromRow)]
struct Expiries {
    #[sqlx(rename = "expiries")]
    count: i32,
    is_suspect: bool,
    exhausted_lease: Option<Uuid>,
}

impl Candidate {
    fn outcome(self, partition: PartitionId, worker: LeaseId, is_leased: bool) -> ClaimOutcome {
        let (Some(name), Some(end)) = (self.name, self.last_offset.map(Offset)) else { return ClaimOutcome::Gone };
        let (Some(committed), Some(first)) = (self.committed.map(Offset), self.first.map(Offset)) else {
            return ClaimOutcome::Unmet;
        };
        if let Some(last) = self.last.map(Offset) {
            let attempt = self.attempt.filter(|_| is_leased).unwrap_or(1);
            let is_suspect = self.expiries.is_suspect;
            let claimed = Claimed { partition, name, committed, first, last, worker, attempt, is_leased, is_suspect };
            ClaimOutcome::Claimed(claimed, end > last)
        } else if let Some(lease) = self.expiries.exhausted_lease.filter(|_| self.locked) {
            // Only if no other transaction holds the row: an application may be about to commit its ack of this lease.
            ClaimOutcome::Exhausted(Exhausted { lease: LeaseId(lease), deliveries: self.expiries.count })
        } else if end < first {
            if committed < end { ClaimOutcome::Emptied } else { ClaimOutcome::Empty }
        } else if self.locked {
            ClaimOutcome::LeftOver
        } else {
            let wait = self.wait_seconds.filter(|s| *s > 0.0).and_then(|s| Duration::try_from_secs_f64(s).ok());
            ClaimOutcome::NotYet(wait.unwrap_or(LOCKED_RETRY))
        }
    }
}
