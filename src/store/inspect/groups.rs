//! Reports the lag and state of consumer groups: the results of a census (`statistics/census.rs`), together with the current
//! options, pauses and consumers.

use std::collections::HashMap;

use chrono::{DateTime, Utc};
use uuid::Uuid;

use crate::ids::{GroupId, QueueId, TenantId};
use crate::store::Store;
use crate::store::error::{StoreResult, Timed};
use crate::store::problems::checks::Expiry;
use crate::store::statement::sql_file;
use crate::store::statistics::census::Census;
use crate::store::statistics::consumers::ConsumerCounts;
use crate::store::statistics::group_stats::PartitionStates;

/// The group of the console's test page, which retention ignores. Its SQL repeats this name.
pub const TEST_GROUP: &str = "__console_test__";

/// The lag and state of one consumer group, summed over the partitions of one queue.
#[derive(Clone, Debug, sqlx::FromRow)]
pub struct GroupTotals {
    group_id: i32,
    #[sqlx(try_from = "i32")]
    pub queue_id: QueueId,
    #[sqlx(try_from = "Uuid")]
    pub tenant: TenantId,
    /// The latest time at which these totals are known to have held, by the database's clock. Their ages count up to it.
    pub at: DateTime<Utc>,
    /// The seconds that have passed since.
    pub age_seconds: i64,
    #[sqlx(rename = "group_name")]
    pub group: String,
    #[sqlx(rename = "queue_name")]
    pub queue: String,
    /// The number of partitions in which the group has a position.
    pub cursors: i64,
    /// The number of partitions in which the group has a backlog.
    pub lagging: i64,
    #[sqlx(flatten)]
    pub partitions: PartitionStates,
    /// The number of partitions whose next message is delivered again and again.
    pub stuck: i64,
    /// The number of partitions with a backlog that are waiting for a retry delay to end.
    pub retrying: i64,
    /// When the group last received a message.
    pub delivered_at: Option<DateTime<Utc>>,
    /// The number of messages under a live lease.
    pub running: i64,
    /// The number of messages that wait only for a consumer.
    pub deliverable: i64,
    /// On an unordered queue, the most unfinished messages of one pop that is ten seconds old, by the time in its lease id.
    pub slow_batch: i64,
    pub is_sqs: bool,
    /// On an SQS queue with `maxConcurrency`, whether all messages in flight are hidden for longer than the queue's default.
    pub is_put_off: bool,
    /// The number of pops that hold a live lease.
    pub holders: i64,
    /// The number of live leases, counted once in each of their partitions.
    pub leases: i64,
    /// The number of uncompleted messages in the partitions that are leased as a whole, except for a redelivery.
    pub leased_backlog: i64,
    #[sqlx(skip)]
    pub consumers: ConsumerCounts,
    /// Whether the whole queue is paused.
    pub is_paused: bool,
    pub is_group_paused: bool,
    pub is_ordered: bool,
    pub max_concurrency: i32,
    pub max_messages_per_second: i32,
    /// Whether the group has received messages under one of these limits in the last minute.
    pub has_used_limit: bool,
    /// Whether the queue has `maxConcurrencyPerPartition` or `maxRatePerPartition`.
    pub limits_partitions: bool,
    /// The number of partitions in which these limits hold back a message at this moment.
    pub full_partitions: i64,
    /// The number of partitions in which the group is paused, and their backlog.
    pub paused_partitions: i64,
    pub paused_lag: i64,
    /// The one of them whose backlog is oldest.
    #[sqlx(json(nullable))]
    pub oldest_paused: Option<PausedBacklog>,
    /// The number of messages that a pop has held back, because earlier messages of their partition are unfinished.
    pub waiting_jobs: i64,
    /// The age of the oldest of these messages, or 0.
    pub waiting_job_seconds: i64,
    /// How long a message that was held back may have been deliverable again, at most. It is 0 if there is none.
    pub released_seconds: i64,
    pops_by_label: bool,
    /// A queue with a higher priority, whose backlog the group's pops by namespace or task serve first.
    #[sqlx(skip)]
    pub higher_queue: Option<String>,
    #[sqlx(flatten)]
    pub expiry: Expiry,
    /// The seconds by which the queue's options `delayedProcessing` and `windowBuffer` delay the delivery of a message.
    pub delay_seconds: i32,
    /// The age at which the queue deletes completed messages, if it does.
    pub completed_seconds: Option<f64>,
    /// Whether another group of the queue has a smaller backlog.
    #[sqlx(skip)]
    pub is_behind_others: bool,
    /// The number of messages that the group has not completed.
    pub lag: i64,
    /// The age of the oldest uncompleted message, or 0. On an unordered queue, only the wait of deliverable messages counts.
    pub lag_seconds: i64,
    /// Like `lag_seconds`, but without the first message of an ordered partition if it is running or postponed, and
    /// without the partitions that are paused or work at their limit.
    pub waiting_seconds: i64,
    /// How long the oldest message of a ready partition has waited for a consumer, or 0.
    pub deliverable_seconds: i64,
    #[sqlx(json(nullable))]
    pub oldest_job: Option<OldestJob>,
    /// Whether the group has ever completed a message.
    pub has_consumed: bool,
    /// The subscription mode (`all`, `new` or `timestamp`), or `None` if the group has not subscribed yet.
    pub mode: Option<String>,
    /// The start of the subscription: the group reads messages from this time on. An operator can change it.
    pub subscribed_at: Option<DateTime<Utc>>,
    pub registered_at: Option<DateTime<Utc>>,
    /// Whether the group reads only the newest message of each partition.
    pub conflation: bool,
    /// The group's filter, as JSON.
    pub filter: Option<String>,
}

/// The job that has run longest among those that have blocked their partition for a minute, or else among all.
#[derive(Clone, Debug, serde::Deserialize)]
pub struct OldestJob {
    pub partition: String,
    pub offset: i64,
    /// The time since its delivery, or since the last ack under its lease.
    pub seconds: i64,
    /// Whether another message of its partition has waited for a minute beside it.
    pub has_backlog: bool,
}

#[derive(Clone, Debug, serde::Deserialize)]
pub struct PausedBacklog {
    pub partition: String,
    /// How long its first message has waited.
    pub seconds: i64,
}

impl Store {
    /// Returns the totals of the groups that have a position, sorted by group and queue name: the stored ones of the queues
    /// `stored`, and those in the censuses `fresh`.
    pub async fn group_totals(&self, stored: &[QueueId], fresh: &[Census]) -> StoreResult<Vec<GroupTotals>> {
        let query =
            sqlx::query_as(sql_file!("group_totals")).bind(stored.iter().map(|queue| queue.0).collect::<Vec<_>>());
        let query = query.bind(fresh.iter().map(|census| census.backlog.groups.as_str()).collect::<Vec<_>>());
        self.complete_totals(query.fetch_all(&self.pool).timed("listing groups").await?).await
    }

    /// Fills in the fields that do not come from a group's own cursors.
    async fn complete_totals(&self, mut totals: Vec<GroupTotals>) -> StoreResult<Vec<GroupTotals>> {
        let counts = self.consumer_counts(totals.iter().map(|group| group.group_id).collect()).await?;
        let mut least_lags: HashMap<QueueId, i64> = HashMap::new();
        for group in totals.iter().filter(|group| group.completed_seconds.is_some() && group.group != TEST_GROUP) {
            let least = least_lags.entry(group.queue_id).or_insert(group.lag);
            *least = group.lag.min(*least);
        }
        for group in &mut totals {
            group.is_behind_others =
                group.group != TEST_GROUP && least_lags.get(&group.queue_id).is_some_and(|least| *least < group.lag);
            group.consumers = counts.get(&GroupId(group.group_id)).copied().unwrap_or_default();
        }
        let by_label = totals.iter().filter(|group| group.pops_by_label).map(|group| group.group_id);
        let mut higher = self.higher_queues(by_label.collect()).await?;
        for group in &mut totals {
            group.higher_queue = higher.remove(&group.group_id);
        }
        Ok(totals)
    }
}
