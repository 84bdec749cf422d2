//! Takes the census of queues: the one read of partitions and cursors from which statistics, metrics, problems and listings come.
//!
//! A *survey* sums a queue's partitions, and finds the candidates for the *count*. A queue that is not small leaves a *mark* in
//! `queen.censuses`, like that of a scan (`messages/scan_marks.rs`). While its `basis` holds, and until `full_pass_at`, the
//! candidates are only the `unfinished` partitions and those that were written at or after the `horizon`.
//!
//! The survey reads every partition, however few were written. A very wide queue that is busy therefore *rests* between its
//! censuses, so that one read serves more changes. A mostly idle one does not, so its few changes show promptly.
//!
//! An outage can leave millions of dead letters. A costly count of them is reused until `reuse_until`, and new ones are added to
//! it. Waiting jobs are always counted, because they belong to the lag.

use std::sync::LazyLock;
use std::time::Duration;

use chrono::{DateTime, TimeDelta, Utc};
use serde::{Serialize, Serializer};
use serde_json::{Value, json};
use sqlx::postgres::{PgArguments, PgRow};
use sqlx::query::QueryAs;
use sqlx::types::Json;
use sqlx::{FromRow, Postgres};

use super::schedule::{Due, SMALL_COST_MAX};
use crate::ids::QueueId;
use crate::store::Store;
use crate::store::cursors::claims::general::STUCK_DELIVERIES;
use crate::store::error::{StoreResult, Timed};
use crate::store::statement::{compact, sql_file, variant};

/// A census that costs more than this takes seconds.
pub const LIGHT_COST_MAX: i64 = 50_000;
/// This many surveyed partitions, jobs or dead letters cost as much as one pair of partition and group.
const ROWS_PER_PAIR: i64 = 10;
const COST_PER_GROUP: i64 = 5;
/// A queue that seemed small is counted beside others only up to this cost.
const SHARED_COST_MAX: i64 = 2_000;
/// A queue with more unfinished partitions leaves no mark.
const UNFINISHED_MAX: i32 = 250_000;
const HEAVY_TIMEOUT: Duration = Duration::from_mins(10);
/// A count of fewer dead letters is not reused, so the figures of most queues are always exact.
const REUSED_ROWS_MIN: i64 = 2_000;
/// A reuse lasts ten intervals, but no longer than this, unless its repetition would read more rows per second than this.
const REUSE_USUAL: Duration = Duration::from_secs(100);
const REUSED_ROWS_PER_SECOND: u64 = 5_000;
const REUSE_MAX: Duration = Duration::from_mins(10);
/// Whether a running job holds up others depends on the time, so a queue with leases is counted after this many intervals.
const LEASED_INTERVALS: u32 = 3;
/// A mark holds for this long, or for this long per pair. That is the schedule of full ready scans.
const MARK_LIFE_MIN: Duration = Duration::from_mins(5);
const MARK_MICROS_PER_PAIR: u64 = 1_400;
/// A queue rests for one interval for each this many written partitions, and for each this many in all, whichever is less.
const WRITTEN_PER_REST: i64 = 15_000;
const PARTITIONS_PER_REST: i64 = 300_000;
const REST_INTERVALS_MAX: i64 = 3;

static COUNT_BY_LOOKUPS: LazyLock<String> = LazyLock::new(|| count_statement(false));
static COUNT_BY_JOIN: LazyLock<String> = LazyLock::new(|| count_statement(true));

fn count_statement(joins: bool) -> String {
    compact(&variant(include_str!("sql/count.sql"), &[("joins", joins)]))
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Pass {
    /// Uses the marks, and reuses costly counts of dead letters.
    Routine,
    /// Uses no earlier result.
    Full,
    /// Uses the marks. It counts no dead letters, so its results must not be saved.
    Live,
}

#[derive(Clone, Copy, Debug)]
pub struct Rules {
    pub pass: Pass,
    /// A queue that turns out to cost more is not counted.
    pub cost_max: i64,
    /// The interval of the statistics.
    pub interval: Duration,
}

#[derive(Debug, Serialize, sqlx::FromRow)]
pub struct Survey {
    #[serde(skip)]
    #[sqlx(rename = "queue_id", try_from = "i32")]
    pub queue: QueueId,
    pub partitions: i64,
    /// The numbers of messages that were ever pushed, and that retention has deleted.
    pub appended: i64,
    pub evicted: i64,
    #[serde(serialize_with = "time")]
    last_write_at: Option<DateTime<Utc>>,
    /// How often the queue had been marked as changed, and as edited.
    changes: i64,
    edits: i64,
    basis: String,
    horizon: i64,
    /// Whether the candidates come from the queue's mark.
    pub is_incremental: bool,
    #[serde(serialize_with = "time")]
    full_pass_at: Option<DateTime<Utc>>,
    #[serde(skip)]
    groups: i64,
    #[serde(skip)]
    pairs: i64,
    /// The number of partitions that were written since the mark.
    #[serde(skip)]
    written: i64,
    /// The activity of each group in the partitions that the sieve has read.
    #[serde(skip)]
    finished: Option<Value>,
    /// `None` if they are so many that a join of the whole tables is faster.
    #[serde(skip)]
    candidates: Option<Vec<i64>>,
}

impl Survey {
    fn cost(&self, pairs: i64) -> i64 {
        let cost = pairs + self.partitions / ROWS_PER_PAIR + (self.groups + 1) * COST_PER_GROUP;
        cost.max(self.partitions.min(SMALL_COST_MAX + 1))
    }
}

#[derive(Debug, Serialize, sqlx::FromRow)]
pub struct Backlog {
    queue_id: i32,
    #[serde(serialize_with = "time")]
    at: DateTime<Utc>,
    /// Messages that the slowest group has not completed, and those of them that are under a live lease.
    pub pending: i64,
    pub processing: i64,
    pub leases: i64,
    leased_partitions: i64,
    /// Consumed messages, summed over all groups.
    consumed: i64,
    dead_letters: i64,
    #[serde(serialize_with = "time")]
    oldest_pending_at: Option<DateTime<Utc>>,
    /// When the first wait or lease ends.
    #[serde(serialize_with = "time")]
    changes_at: Option<DateTime<Utc>>,
    /// The number of jobs that were read.
    jobs: i64,
    #[serde(serialize_with = "time")]
    reuse_until: Option<DateTime<Utc>>,
    unfinished_partitions: i64,
    #[serde(skip)]
    unfinished: Option<Vec<i64>>,
    /// The rows for `queen.group_stats`, as JSON.
    #[serde(skip)]
    pub(in crate::store) groups: String,
}

#[derive(Debug, Serialize)]
pub struct Census {
    #[serde(flatten)]
    pub survey: Survey,
    #[serde(flatten)]
    pub backlog: Backlog,
    /// What this census has cost.
    #[serde(skip)]
    pub spent: i64,
    /// What the next census is expected to cost, and when it is due unless the queue changes.
    cost: i64,
    #[serde(serialize_with = "time")]
    due_at: Option<DateTime<Utc>>,
    /// The queue is not counted before this time, even if it is due.
    #[serde(serialize_with = "time")]
    rests_until: Option<DateTime<Utc>>,
}

impl Census {
    fn new(mut survey: Survey, mut backlog: Backlog, interval: Duration) -> Census {
        let at = backlog.at;
        let after = |pause: Duration| at.checked_add_signed(TimeDelta::from_std(pause).ok()?);
        let micros = |amount: i64, each: u64| Duration::from_micros(amount.unsigned_abs().saturating_mul(each));
        // Messages that were pushed since the survey are missing from its totals.
        backlog.pending = backlog.pending.min(survey.appended - survey.evicted);
        backlog.processing = backlog.processing.min(backlog.pending);

        // A reused count misses the dead letters that were deleted meanwhile, so it is repeated when the reuse ends.
        let recount_at = backlog.reuse_until.filter(|_| backlog.dead_letters >= REUSED_ROWS_MIN);
        let reuse_until = backlog.reuse_until.or_else(|| after(reuse_time(interval, backlog.dead_letters)));
        backlog.reuse_until = reuse_until.filter(|_| backlog.dead_letters >= REUSED_ROWS_MIN);

        let rows = backlog.jobs + backlog.dead_letters;
        let spent = survey.cost(survey.pairs) + rows / ROWS_PER_PAIR;
        let groups = survey.groups.max(1);
        let skips_next = !survey.is_incremental && survey.partitions > SMALL_COST_MAX;
        let pairs = if skips_next { backlog.unfinished_partitions * groups } else { survey.pairs };
        let cost = survey.cost(pairs.max(survey.partitions.min(SMALL_COST_MAX) * groups)) + rows / ROWS_PER_PAIR;
        let mark_life = micros(survey.partitions * groups, MARK_MICROS_PER_PAIR).max(MARK_LIFE_MIN);
        survey.full_pass_at = survey.full_pass_at.or_else(|| after(mark_life));
        let times = [
            backlog.changes_at,
            recount_at,
            after(interval.saturating_mul(LEASED_INTERVALS)).filter(|_| backlog.leases > 0),
            // The sweep visits small queues instead.
            survey.full_pass_at.filter(|_| cost > SMALL_COST_MAX),
        ];
        let rests_until = rest_time(interval, survey.written, survey.partitions).and_then(after);
        Census { survey, backlog, spent, cost, due_at: times.into_iter().flatten().min(), rests_until }
    }
}

fn time<S: Serializer>(at: &(impl Into<Option<DateTime<Utc>>> + Copy), serializer: S) -> Result<S::Ok, S::Error> {
    let at: Option<DateTime<Utc>> = (*at).into();
    at.map(|at| at.to_rfc3339()).serialize(serializer)
}

fn rest_time(interval: Duration, written: i64, partitions: i64) -> Option<Duration> {
    let intervals = (written / WRITTEN_PER_REST).min(partitions / PARTITIONS_PER_REST).min(REST_INTERVALS_MAX);
    u32::try_from(intervals).ok().filter(|intervals| *intervals > 1).map(|intervals| interval.saturating_mul(intervals))
}

fn reuse_time(interval: Duration, rows: i64) -> Duration {
    let for_rows = Duration::from_secs(rows.unsigned_abs() / REUSED_ROWS_PER_SECOND);
    for_rows.clamp(interval.saturating_mul(10).min(REUSE_USUAL), REUSE_MAX)
}

impl Store {
    /// Takes the census of several small queues, or of one other. Also returns the queues that it has left out, with the cost that
    /// they have at least.
    pub async fn count_queues(&self, queues: &[Due], rules: Rules) -> StoreResult<(Vec<Census>, Vec<Due>)> {
        let are_small = queues.iter().all(|due| due.cost <= SMALL_COST_MAX);
        let (partitions_max, cost_max) = match are_small {
            true => (SMALL_COST_MAX, rules.cost_max.min(SHARED_COST_MAX)),
            false => (rules.cost_max.saturating_mul(ROWS_PER_PAIR), rules.cost_max),
        };
        let query = sqlx::query_as(sql_file!("survey")).bind(queues.iter().map(|due| due.queue.0).collect::<Vec<_>>());
        let query = query.bind(partitions_max.saturating_add(1)).bind(are_small).bind(self.has_old_versions());
        let query = query.bind(rules.pass != Pass::Full).bind(cost_max);
        let expected_cost = queues.iter().map(|due| due.cost).max().unwrap_or(0);
        let mut surveys: Vec<Survey> = self.fetch_at_cost(query, expected_cost, "summing queues").await?;
        let is_outgrown =
            |survey: &mut Survey| survey.partitions > partitions_max || survey.cost(survey.pairs) > cost_max;
        let outgrown = surveys.extract_if(.., is_outgrown);
        let outgrown = outgrown.map(|survey| Due { queue: survey.queue, cost: survey.cost(survey.pairs) }).collect();
        if surveys.is_empty() {
            return Ok((Vec::new(), outgrown));
        }
        let mut backlogs = self.count_backlogs(&mut surveys, rules, expected_cost, are_small).await?;
        let censuses = surveys.into_iter().filter_map(|survey| {
            let found = backlogs.iter().position(|backlog| backlog.queue_id == survey.queue.0)?;
            Some(Census::new(survey, backlogs.swap_remove(found), rules.interval))
        });
        Ok((censuses.collect(), outgrown))
    }

    async fn count_backlogs(
        &self,
        surveys: &mut [Survey],
        rules: Rules,
        expected_cost: i64,
        are_small: bool,
    ) -> StoreResult<Vec<Backlog>> {
        let (mut candidates, mut queues, mut sql) = (Vec::new(), Vec::<Value>::new(), &COUNT_BY_LOOKUPS);
        for survey in surveys.iter_mut() {
            let first = candidates.len() + 1;
            match survey.candidates.take() {
                Some(own) => candidates.extend(own),
                None => (sql, survey.full_pass_at) = (&COUNT_BY_JOIN, None),
            }
            queues.push(json!({
                "queue_id": survey.queue.0, "partitions": survey.partitions, "appended": survey.appended,
                "is_incremental": survey.full_pass_at.is_some(), "first": first, "last": candidates.len(),
                "finished": survey.finished.take(),
            }));
        }
        let query = sqlx::query_as(sql.as_str())
            .bind(Json(queues))
            .bind(candidates)
            .bind(STUCK_DELIVERIES)
            .bind(rules.pass == Pass::Routine)
            .bind(if are_small || rules.pass == Pass::Live { 0 } else { UNFINISHED_MAX })
            .bind((rules.pass != Pass::Live).then_some(REUSED_ROWS_MIN));
        let cost = expected_cost.max(surveys.iter().map(|survey| survey.pairs).sum());
        self.fetch_at_cost(query, cost, "summing a queue").await
    }

    /// Runs a statement of a census, with more time and memory if it is costly.
    async fn fetch_at_cost<T: for<'r> FromRow<'r, PgRow> + Send + Unpin>(
        &self,
        query: QueryAs<'_, Postgres, T, PgArguments>,
        cost: i64,
        during: &'static str,
    ) -> StoreResult<Vec<T>> {
        if cost <= LIGHT_COST_MAX {
            return query.fetch_all(&self.pool).timed(during).await;
        }
        let mut tx = self.pool.begin().timed(during).await?;
        tx.set_statement_timeout(HEAVY_TIMEOUT).timed(during).await?;
        sqlx::query("SELECT set_config('work_mem', '64MB', true)").execute(&mut *tx).timed(during).await?;
        let rows = query.fetch_all(&mut *tx).timed(during).await?;
        tx.commit().timed(during).await?;
        Ok(rows)
    }

    /// Saves the results of one call of [`Store::count_queues`].
    pub async fn save_censuses(&self, censuses: &[Census]) -> StoreResult<()> {
        let Some(first) = censuses.first() else { return Ok(()) };
        let groups: Vec<&str> = censuses.iter().map(|census| census.backlog.groups.as_str()).collect();
        let query = sqlx::query(sql_file!("save")).bind(Json(censuses)).bind(groups).bind(&first.backlog.unfinished);
        query.execute(&self.claims).timed("saving statistics").await?;
        self.sample_sizes(censuses.iter().map(|census| census.survey.queue.0).collect()).await
    }

    pub async fn count_dead_letters(&self, queue: QueueId) -> StoreResult<i64> {
        let query = sqlx::query_scalar("SELECT count(*) FROM queen.dead_letters WHERE queue_id = $1").bind(queue.0);
        query.fetch_one(&self.pool).timed("counting dead letters").await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_very_wide_and_busy_queue_rests() {
        let rest =
            |written, partitions| rest_time(Duration::from_secs(10), written, partitions).map(|rest| rest.as_secs());
        assert_eq!([rest(10_000, 1_000_000), rest(100_000, 100_000)], [None, None]);
        assert_eq!([rest(40_000, 1_000_000), rest(5_000_000, 10_000_000)], [Some(20), Some(30)]);
    }
}
