//! Writes the per-minute statistics that the console's charts read.
//!
//! At the end of each minute, every broker records its own health, and adds its counts to `queen.queue_minutes` and
//! `queen.group_minutes`. Only the busiest queues get their own rows; the other queues share one row. One broker also
//! records the consumer lag in `queen.lag_minutes`. If a write fails, it is retried when the next write is due.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use chrono::{DateTime, Utc};
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

use crate::broker::activity::counters::Activity;
use crate::broker::error::BrokerResult;
use crate::broker::ready::Parking;
use crate::broker::ready::ReadyIndex;
use crate::config::StatisticsConfig;
use crate::ids::QueueId;
use crate::process::{self, Usage};
use crate::store::Store;
use crate::store::statistics::group_minutes::GroupMinute;
use crate::store::statistics::minutes::{BrokerMinute, QueueMinute};

/// How often the scheduling delay of the async runtime is measured.
const TICK: Duration = Duration::from_secs(1);
/// The long-polling pops are counted once per this many `TICK` intervals.
const PARKED_TICKS: u32 = 5;
/// The timeout of the final write at shutdown.
const LAST_WRITE_MAX: Duration = Duration::from_secs(3);
/// The interval between purges of expired statistics. Only one broker runs each purge.
const PURGE_EVERY_MS: i64 = 600_000;

/// The statistics that this broker has collected since it last saved them.
#[derive(Debug)]
struct Gathered {
    own: BrokerMinute,
    parked: HashMap<i32, (i64, i64)>,
    /// The counts by consumer group id. They are added to each group's queue when the statistics are saved.
    groups: HashMap<i32, QueueMinute>,
    since: Instant,
    usage: Usage,
    unsaved: Option<Unsaved>,
}

/// One minute's statistics, kept for a retry until the database confirms that they are saved.
#[derive(Debug)]
struct Unsaved {
    write: Uuid,
    bucket: DateTime<Utc>,
    own: BrokerMinute,
    queues: Vec<QueueMinute>,
    groups: Vec<GroupMinute>,
}

/// The background task that writes the per-minute statistics.
#[derive(Clone, Debug)]
pub struct Minutes {
    pub store: Store,
    pub activity: Arc<Activity>,
    /// Provides the number of long-polling pops per queue.
    pub ready: ReadyIndex,
    /// Provides the total number of long-polling pops.
    pub parking: Parking,
    pub name: String,
    pub config: Arc<StatisticsConfig>,
}

impl Minutes {
    /// Writes the statistics and purges expired ones until `stop` is cancelled, then writes one last time.
    pub async fn run(&self, stop: &CancellationToken) -> BrokerResult<()> {
        let mut gathered = Gathered {
            own: BrokerMinute::default(),
            parked: HashMap::new(),
            groups: HashMap::new(),
            since: Instant::now(),
            usage: process::usage(),
            unsaved: None,
        };
        let (mut ticks, mut is_purging) = (0_u32, false);
        let mut next = Instant::now() + until_next(self.config.flush_interval(), Utc::now());
        loop {
            let started = Instant::now();
            let pause = TICK.min(next.saturating_duration_since(started));
            let stopped = stop.run_until_cancelled(tokio::time::sleep(pause)).await.is_none();
            if stopped {
                let last = tokio::time::timeout(LAST_WRITE_MAX, self.write_minute(&mut gathered)).await;
                if let Ok(Err(error)) = last {
                    tracing::debug!(%error, "could not write the final per-minute statistics at shutdown");
                }
                return Ok(());
            }
            gathered.note_lag(started.elapsed().saturating_sub(pause));
            gathered.own.waiting_max = gathered.own.waiting_max.max(self.parking.auto_acking() as i64);
            ticks = ticks.wrapping_add(1);
            if ticks.is_multiple_of(PARKED_TICKS) {
                self.sample_parked(&mut gathered);
            }
            if Instant::now() < next {
                continue;
            }
            let bucket = bucket_of(Utc::now(), gathered.since.elapsed());
            let done = self.write_minute(&mut gathered).await;
            crate::supervisor::count_pass("minutes", done.is_ok());
            if let Err(error) = done {
                tracing::warn!(%error, "could not write per-minute statistics; they will be included in the next write");
            }
            if let Err(error) = self.sample_lags(bucket).await {
                tracing::debug!(%error, "could not record the lag of consumer groups for this minute");
            }
            if let Err(error) = self.purge_minutes(&mut is_purging, stop).await {
                tracing::debug!(%error, "could not delete expired per-minute statistics");
            }
            next = Instant::now() + until_next(self.config.flush_interval(), Utc::now());
        }
    }

    fn sample_parked(&self, gathered: &mut Gathered) {
        for (queue, count) in self.ready.parked_by_queue() {
            let (sum, _) = gathered.parked.entry(queue.0).or_default();
            *sum += count as i64;
        }
        gathered.parked.values_mut().for_each(|(_, samples)| *samples += 1);
    }

    async fn write_minute(&self, gathered: &mut Gathered) -> BrokerResult<()> {
        let bucket = bucket_of(Utc::now(), gathered.since.elapsed());
        self.save_unsaved(gathered).await?;
        self.take_groups(gathered);
        let groups: Vec<i32> = gathered.groups.keys().copied().collect();
        let queues_of: HashMap<i32, i32> = self.store.group_queues(&groups).await?.into_iter().collect();
        let mut own = self.take_own(gathered);
        let existing = gathered.groups.iter().filter(|(group, _)| queues_of.contains_key(group));
        let groups =
            busiest_groups(existing.map(|(group, row)| (*group, *row)).collect(), self.config.metrics_queues_max);
        let queues = self.take_queues(gathered, &queues_of);
        for queue in &queues {
            own.lag_count += queue.lag_count;
            own.lag_ms_sum += queue.lag_ms_sum;
            own.lag_ms_max = own.lag_ms_max.max(queue.lag_ms_max);
        }
        gathered.unsaved = Some(Unsaved { write: Uuid::new_v4(), bucket, own, queues, groups });
        self.save_unsaved(gathered).await
    }

    /// Saves the pending statistics. After an error they are kept, and retried under the same id so that they count
    /// once.
    async fn save_unsaved(&self, gathered: &mut Gathered) -> BrokerResult<()> {
        if let Some(Unsaved { write, bucket, own, queues, groups }) = &gathered.unsaved {
            self.store.save_minute(*write, *bucket, &self.name, own, (queues, groups)).await?;
            gathered.unsaved = None;
        }
        Ok(())
    }

    fn take_own(&self, gathered: &mut Gathered) -> BrokerMinute {
        let now = process::usage();
        let seconds = gathered.since.elapsed().as_secs_f64().max(0.001);
        let percent =
            |now: Duration, then: Duration| (now.saturating_sub(then).as_secs_f64() / seconds * 10_000.0) as i64;
        let (connections, idle) = self.store.pool_size();
        let mut own = std::mem::take(&mut gathered.own);
        own.pid = i32::try_from(std::process::id()).unwrap_or(0);
        own.cpu_user = percent(now.cpu_user, gathered.usage.cpu_user);
        own.cpu_system = percent(now.cpu_system, gathered.usage.cpu_system);
        own.rss_bytes = i64::try_from(now.resident_bytes).unwrap_or(i64::MAX);
        own.pool_size = i64::from(connections);
        own.pool_idle = idle as i64;
        own.pool_active = (own.pool_size - own.pool_idle).max(0);
        own.uptime_seconds = i64::try_from(process::uptime().as_secs()).unwrap_or(i64::MAX);
        own.totals = self.activity.take_totals();
        own.totals.db_errors = i64::try_from(crate::store::error::take_errors()).unwrap_or(i64::MAX);
        (gathered.usage, gathered.since) = (now, Instant::now());
        own
    }

    fn take_groups(&self, gathered: &mut Gathered) {
        self.activity.take_groups(|group, activity| {
            let counts = QueueMinute {
                pop_messages: take(&activity.pop_messages),
                ack_requests: take(&activity.ack_requests),
                ack_success: take(&activity.ack_success),
                ack_failed: take(&activity.ack_failed),
                conflated: take(&activity.conflated),
                ..QueueMinute::default()
            };
            if counts != QueueMinute::default() {
                gathered.groups.entry(group.0).or_default().add(&counts);
            }
        });
    }

    /// Returns one statistics row for each of the busiest queues. One more row sums all other queues, and the counts of
    /// consumer groups that have since been deleted.
    fn take_queues(&self, gathered: &mut Gathered, queues_of: &HashMap<i32, i32>) -> Vec<QueueMinute> {
        let mut rows: HashMap<i32, QueueMinute> = HashMap::new();
        self.activity.take_queues(|queue, activity| {
            let row = rows.entry(queue.0).or_default();
            row.push_requests += take(&activity.push_requests);
            row.push_messages += take(&activity.push_messages);
            row.pop_messages += take(&activity.pop_messages);
            row.pop_empty += take(&activity.pop_empty);
            row.transactions += take(&activity.transactions);
            row.partitions_created += take(&activity.partitions_created);
            row.partitions_deleted += take(&activity.partitions_deleted);
            row.lag_count += take(&activity.lag_count);
            row.lag_ms_sum += take(&activity.lag_ms_sum);
            row.lag_ms_max = row.lag_ms_max.max(take(&activity.lag_ms_max));
        });
        for (group, counts) in gathered.groups.drain() {
            // Do not add the group's `pop_messages`, because the queue's counter above already includes them.
            let counts = QueueMinute { pop_messages: 0, ..counts };
            rows.entry(queues_of.get(&group).copied().unwrap_or(0)).or_default().add(&counts);
        }
        for (queue, (sum, samples)) in gathered.parked.drain() {
            let row = rows.entry(queue).or_default();
            (row.parked_sum, row.parked_samples) = (sum, samples);
        }
        rows.retain(|_, row| *row != QueueMinute::default());
        self.activity.watched().note_minute(rows.iter().map(|(queue, row)| (QueueId(*queue), activity_score(row))));
        busiest(rows, self.config.metrics_queues_max)
    }

    /// Records the lag of all consumer groups. Only one broker does this in each interval.
    async fn sample_lags(&self, bucket: DateTime<Utc>) -> BrokerResult<()> {
        let every_ms = i64::try_from(self.config.metrics_flush_ms / 2).unwrap_or(i64::MAX);
        if self.store.begin_job_run("lags", every_ms).await?.is_some() {
            self.store.sample_lags(bucket).await?;
        }
        Ok(())
    }

    /// Starts a purge if one is due, or continues this broker's. It returns in time for the next write of statistics.
    async fn purge_minutes(&self, is_purging: &mut bool, stop: &CancellationToken) -> BrokerResult<()> {
        *is_purging = *is_purging || self.store.begin_job_run("minutes", PURGE_EVERY_MS).await?.is_some();
        let end = Instant::now() + self.config.flush_interval() / 2;
        while *is_purging && Instant::now() < end && !stop.is_cancelled() {
            *is_purging = self.store.purge_minutes(self.config.keep().as_secs_f64()).await?;
        }
        Ok(())
    }
}

impl Gathered {
    fn note_lag(&mut self, lag: Duration) {
        let us = i64::try_from(lag.as_micros()).unwrap_or(i64::MAX);
        self.own.loop_lag_count += 1;
        self.own.loop_lag_us_sum = self.own.loop_lag_us_sum.saturating_add(us);
        self.own.loop_lag_us_max = self.own.loop_lag_us_max.max(us);
    }
}

fn take(counter: &AtomicU64) -> i64 {
    i64::try_from(counter.swap(0, Relaxed)).unwrap_or(i64::MAX)
}

/// The activity score by which queues are ranked.
fn activity_score(row: &QueueMinute) -> i64 {
    row.push_messages + row.pop_messages + row.ack_requests + row.pop_empty + row.parked_sum
}

/// Returns the rows of the `max` busiest queues, sorted by queue id. The other queues are summed into a row with id 0.
fn busiest(rows: HashMap<i32, QueueMinute>, max: usize) -> Vec<QueueMinute> {
    let mut rows: Vec<QueueMinute> = rows.into_iter().map(|(queue, row)| QueueMinute { queue, ..row }).collect();
    rows.sort_unstable_by_key(|row| (std::cmp::Reverse(activity_score(row)), row.queue));
    let mut rest = QueueMinute::default();
    let mut others = rows.split_off(max.min(rows.len()));
    others.extend(rows.extract_if(.., |row| row.queue == 0));
    for row in &others {
        rest.add(row);
    }
    if rest != QueueMinute::default() {
        rows.push(rest);
    }
    rows.sort_unstable_by_key(|row| row.queue);
    rows
}

/// Returns statistics rows for the `max` busiest consumer groups, plus a row with group id 0 that sums the others.
fn busiest_groups(groups: HashMap<i32, QueueMinute>, max: usize) -> Vec<GroupMinute> {
    let mut rows = busiest(groups, max);
    if rows.first().is_none_or(|row| row.queue != 0) {
        rows.push(QueueMinute::default());
    }
    let of_group = |QueueMinute { queue, pop_messages, ack_success, ack_failed, .. }| GroupMinute {
        group_id: queue,
        pop_messages,
        ack_success,
        ack_failed,
    };
    rows.into_iter().map(of_group).collect()
}

/// Returns the start of the minute that contains most of the measured period. Statistics are saved just after a minute
/// ends, so rounding down `now` would file them under the following minute.
fn bucket_of(now: DateTime<Utc>, gathered_for: Duration) -> DateTime<Utc> {
    let middle = now - gathered_for.min(Duration::from_secs(60)) / 2;
    DateTime::from_timestamp(middle.timestamp().div_euclid(60) * 60, 0).unwrap_or(now)
}

/// The time until the next multiple of `interval` on the clock, so that statistics are saved as each minute ends.
fn until_next(interval: Duration, now: DateTime<Utc>) -> Duration {
    let interval = u64::try_from(interval.as_millis()).unwrap_or(u64::MAX).max(1);
    let into = u64::try_from(now.timestamp_millis()).unwrap_or(0) % interval;
    Duration::from_millis(interval - into)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_busiest_queues_have_rows_and_nothing_is_lost() {
        let rows = (1..=10).map(|n| (n, QueueMinute { push_messages: i64::from(n), ..QueueMinute::default() }));
        let kept = busiest(rows.collect(), 3);
        let totals: Vec<(i32, i64)> = kept.iter().map(|row| (row.queue, row.push_messages)).collect();
        assert_eq!(totals, [(0, 28), (8, 8), (9, 9), (10, 10)]);
        assert!(busiest(HashMap::new(), 3).is_empty());
    }

    #[test]
    fn the_row_of_other_groups_is_written_even_if_it_is_empty() {
        let totals = |max| {
            let rows = (1..=3).map(|n| (n, QueueMinute { pop_messages: i64::from(n), ..QueueMinute::default() }));
            busiest_groups(rows.collect(), max).iter().map(|row| (row.group_id, row.pop_messages)).collect::<Vec<_>>()
        };
        assert_eq!(totals(1), [(0, 3), (3, 3)]);
        assert_eq!(totals(3), [(1, 1), (2, 2), (3, 3), (0, 0)]);
    }

    #[test]
    fn a_write_just_after_a_minute_ends_belongs_to_the_minute_before() {
        let at = |ms: i64| DateTime::from_timestamp_millis(ms).unwrap_or_default();
        for (now, gathered_for, bucket) in
            [(120_000, 60, 60), (120_040, 60, 60), (120_040, 600, 60), (130_000, 10, 120)]
        {
            assert_eq!(bucket_of(at(now), Duration::from_secs(gathered_for)).timestamp(), bucket, "{now}");
        }
        assert_eq!(until_next(Duration::from_secs(60), at(119_000)), Duration::from_secs(1));
        assert_eq!(until_next(Duration::from_secs(60), at(120_000)), Duration::from_secs(60));
    }
}
