//! Moves consumer groups past messages that were replayed for another group.
//!
//! An operator can replay a dead letter for one group only. The message is appended to its partition again, and is
//! *hidden* from all other groups. `Frame::is_for` decides this for a message that was read, and the SQL function
//! `queen.hidden_offsets` for code that counts messages by position. A removed message is hidden from every group.
//!
//! A replay for all groups is hidden from the conflating ones if its partition had a later message. Only the table
//! `queen.group_replays` records that. Such a group receives one message per lease, so it counts none by position.
//!
//! That table alone also records that a rewind has hidden a replay, so a pop queries it whenever it has read a replay.
//!
//! A lease starts and ends with a delivered message, and the pop omits the hidden ones between them. The ack of a later
//! message moves the cursor past those. A cursor moves past any other hidden message in one of three ways:
//!
//! - The transaction that stores the message moves the groups that have finished all earlier messages.
//! - A pop that finds the message at the start of its batch moves its own group, and then tries again.
//! - A background task moves groups that reach the message later, so that it does not count as lag if they stop
//!   popping.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use crate::broker::activity::counters::Activity;
use crate::broker::concurrency::shared_statement::Outputs;
use crate::broker::error::BrokerResult;
use crate::broker::pop::delivery::Delivered;
use crate::broker::pop::shared_rows::{Row, Rows, SharedRows};
use crate::broker::ready::ReadyIndex;
use crate::ids::{GroupId, Offset};
use crate::store::Store;
use crate::store::catalog::groups::SeedWait;
use crate::store::messages::group_replays::Skip;
use crate::store::messages::segments::Span;

/// The maximum number of replayed dead letters per statement, when the broker searches for groups that must skip them.
const CHECKED_MAX: i64 = 500;
/// The shortest interval between two checks for replayed dead letters that groups must skip. During a bulk replay, it
/// lets one check handle many of them.
const INTERVAL_MIN: Duration = Duration::from_millis(100);
/// The longest interval between two checks for replayed dead letters that groups must skip. It ensures that a check
/// still runs if the broker that scheduled it has stopped.
const INTERVAL_MAX: Duration = Duration::from_secs(30);

/// The most pops that wait for a query of their hidden offsets.
const WAITING_MAX: usize = 8192;

impl Row for (GroupId, Span) {
    type Output = Vec<Offset>;
    const BYTES_MAX: usize = 64 << 10;

    fn bytes(&self) -> usize {
        size_of::<Self>()
    }

    fn execute<'a>(store: &'a Store, ranges: &'a [Self]) -> Outputs<'a, Self::Output> {
        Box::pin(store.hidden_offsets(ranges))
    }
}

/// Moves a consumer group past replayed dead letters that are only for another group. Clones share the same state.
#[derive(Clone, Debug)]
pub struct Skipping {
    store: Store,
    ready: ReadyIndex,
    activity: Arc<Activity>,
    due: Arc<Notify>,
    pub(in crate::broker) hidden_reads: SharedRows<(GroupId, Span)>,
}

impl Skipping {
    pub fn new(store: &Store, ready: &ReadyIndex, activity: &Arc<Activity>) -> Skipping {
        let hidden_reads = SharedRows::<(GroupId, Span)>::over(store, 1, WAITING_MAX);
        Skipping {
            store: store.clone(),
            ready: ready.clone(),
            activity: activity.clone(),
            due: Arc::default(),
            hidden_reads,
        }
    }

    /// Wakes the background task that moves cursors past other groups' replayed dead letters.
    pub fn wake(&self) {
        self.due.notify_one();
    }

    /// Reads the hidden offsets of the ranges with replays, unless they are known. Returns whether the delivery includes
    /// one of them, in which case the caller must read the messages again.
    pub async fn find_hidden(&self, delivered: &mut [Delivered]) -> BrokerResult<bool> {
        let is_unknown =
            |part: &&mut Delivered| part.has_replays && part.span.hidden.is_none() && !part.span.conflating;
        let parts: Vec<&mut Delivered> = delivered.iter_mut().filter(is_unknown).collect();
        if parts.is_empty() {
            return Ok(false);
        }
        let ranges = parts.iter().map(|part| {
            let claimed = &part.span.claimed;
            (part.span.group, Span { partition: claimed.partition, first: claimed.first, last: claimed.last })
        });
        let ranges = Rows(ranges.collect());
        let (found, mut has_hidden) = (self.hidden_reads.call(ranges).await?, false);
        for (part, hidden) in parts.into_iter().zip(found) {
            has_hidden |=
                part.runs.iter().flat_map(|run| run.offsets()).any(|offset| hidden.binary_search(&offset).is_ok());
            part.span.hidden = Some(hidden.into());
        }
        Ok(has_hidden)
    }

    /// Shortens the leases of groups that use conflation, and so receive only the last message of a lease. If that
    /// message is hidden from the group, the lease now ends at the newest message that this group
    /// may receive. Returns whether any lease changed, in which case the caller must read the messages again.
    pub async fn shorten_conflating(&self, delivered: &mut [Delivered], group: &str) -> BrokerResult<bool> {
        let mut has_changed = false;
        for part in delivered.iter_mut().filter(|part| part.span.conflating) {
            let (partition, first, last) =
                (part.span.claimed.partition, part.span.claimed.first, part.span.claimed.last);
            let end = match part.skipped {
                Some(_) => last,
                None if part.has_replays => last.next(),
                None => continue,
            };
            let start = self.store.start_of_group_replays(partition, group, (first, end)).await?;
            if start > last {
                continue;
            }
            part.skip_from(start);
            let claimed = &mut part.span.claimed;
            if start > claimed.first {
                claimed.last = Offset(start.0 - 1);
                has_changed = true;
                self.store.shrink_lease(part.span.group, claimed.partition, claimed.lease_id, claimed.last).await?;
                self.ready.mark_for(part.span.group, claimed.partition);
                self.store.expect_group_replays(&[(claimed.partition, start)]).await?;
                self.wake();
            }
        }
        Ok(has_changed)
    }

    /// Moves this group's cursors past the dead letters that were replayed for another group and that follow
    /// these deliveries. If messages before such a dead letter are still leased, a background task moves the cursor
    /// after their ack. An `autoAck` pop instead calls this again after its own ack.
    pub async fn skip(&self, delivered: &[Delivered]) -> BrokerResult<()> {
        let (mut now, mut later) = (Vec::new(), Vec::new());
        for part in delivered {
            let Some(offset) = part.skipped else { continue };
            let (partition, group, lease) = part.span.lease();
            if part.end.is_some() && !lease.is_auto_ack() {
                later.push((partition, offset));
            } else {
                now.push(Skip { partition, group, offset, lease: Some(lease) });
            }
        }
        if !later.is_empty() {
            self.store.expect_group_replays(&later).await?;
            self.wake();
        }
        self.move_cursors(&now).await
    }

    /// Periodically moves cursors past other groups' replayed dead letters, until `stop` is cancelled.
    pub async fn run(&self, stop: &CancellationToken) -> BrokerResult<()> {
        let rounds = async {
            let mut rows_max = CHECKED_MAX;
            loop {
                let checked = self.check(rows_max).await;
                let backoff = if rows_max > 1 { INTERVAL_MIN } else { INTERVAL_MAX };
                // Each row costs a lookup per group, so the same statement could time out again.
                rows_max = if checked.is_ok() { (2 * rows_max).min(CHECKED_MAX) } else { 1 };
                let wait = checked.unwrap_or_else(|error| {
                    tracing::debug!(%error, "could not check the messages that were replayed for one group; will retry");
                    backoff
                });
                tokio::time::sleep(INTERVAL_MIN).await;
                let _ = tokio::time::timeout(wait.saturating_sub(INTERVAL_MIN), self.due.notified()).await;
            }
        };
        stop.run_until_cancelled(rounds).await.unwrap_or(Ok(()))
    }

    /// Moves the cursors that have reached another group's replayed dead letter. Returns the time until the next check.
    async fn check(&self, rows_max: i64) -> BrokerResult<Duration> {
        let wait = self.store.next_group_replay_check().await?.unwrap_or(INTERVAL_MAX);
        if wait.is_zero() {
            let skips = self.store.check_group_replays(rows_max).await?;
            if !skips.is_empty() {
                let cursors: Vec<_> = skips.iter().map(|skip| (skip.group, skip.partition)).collect();
                self.store.seed_cursors(&cursors, SeedWait::Short).await?;
                self.move_cursors(&skips).await?;
            }
        }
        Ok(wait.min(INTERVAL_MAX))
    }

    async fn move_cursors(&self, skips: &[Skip]) -> BrokerResult<()> {
        if !skips.is_empty() {
            self.store.skip_group_replays(skips).await?.into_iter().for_each(|queue| self.activity.touched(queue));
        }
        Ok(())
    }
}
