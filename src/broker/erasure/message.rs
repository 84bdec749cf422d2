//! Removes the messages of a partition that have a given transaction id, and the copies that replays have made there.
//!
//! No index finds a message by its id, so the whole partition is searched. The search starts at the end, where a waiting
//! job usually is. Each segment is rewritten in its own transaction, so repeating a failed request finishes its work.

use std::time::Instant;

use super::placeholders::{Matches, Wanted};
use super::{Counts, Erased, Extent, WORK_MAX, unless_locked};
use crate::broker::Broker;
use crate::broker::concurrency::long_work;
use crate::broker::concurrency::memory::Purpose;
use crate::broker::error::BrokerResult;
use crate::broker::messages::cache::TRUSTED_FOR;
use crate::broker::messages::segment::{self, FrameError, Frames};
use crate::ids::{GroupId, Offset, PartitionId, QueueId, QueueName};
use crate::store::error::corrupt;
use crate::store::inspect::messages::SegmentSummary;
use crate::store::messages::segments::{SegmentKey, Span};
use crate::store::{StoreError, StoreResult};

/// The payload bytes that a search reads at a time. A larger segment is read on its own.
const READ_BYTES_MAX: usize = 2 << 20;
/// A rewrite holds a segment in stored and decoded form, before and after the change, and sends it once more.
const COPIES: usize = 5;
/// Later passes search the messages that have arrived meanwhile, among which a concurrent replay may have put a copy.
const PASSES_MAX: usize = 3;

struct Removal<'a> {
    broker: &'a Broker,
    queue: QueueName<&'a str>,
    partition: &'a str,
    wanted: Wanted<'a>,
    is_preview: bool,
    /// When to stop waiting for locks.
    deadline: Instant,
    /// The segments before this offset are in no broker's cache.
    evicted_below: Offset,
    erased: Erased,
}

pub(super) async fn remove(
    broker: &Broker,
    queue: QueueName<&str>,
    partition: &str,
    id: &str,
) -> BrokerResult<Option<Erased>> {
    let mut removal = Removal::new(broker, queue, partition, id);
    removal.delete_sources().await?;
    removal.run().await
}

/// Adds the matches in the log to `erased`, which has the other counts.
pub(super) async fn preview(
    broker: &Broker,
    queue: QueueName<&str>,
    partition: &str,
    id: &str,
    erased: Erased,
) -> BrokerResult<Option<Erased>> {
    Removal { is_preview: true, erased, ..Removal::new(broker, queue, partition, id) }.run().await
}

impl<'a> Removal<'a> {
    fn new(broker: &'a Broker, queue: QueueName<&'a str>, partition: &'a str, id: &'a str) -> Removal<'a> {
        Removal {
            broker,
            queue,
            partition,
            wanted: Wanted::new(id),
            is_preview: false,
            deadline: Instant::now() + WORK_MAX,
            evicted_below: Offset(0),
            erased: Erased { is_complete: true, ..Erased::default() },
        }
    }

    /// Deletes the message where it waits to enter the log. One that gets there first is found by the search.
    async fn delete_sources(&mut self) -> BrokerResult<()> {
        let (extent, mut next) = (Extent::Message(self.partition, self.wanted.text), Some(String::new()));
        while let Some(after) = &next {
            let deleted = self.broker.store.delete_sources(self.queue, extent, after).await;
            if let Some(deleted) = unless_locked(deleted, self.deadline).await? {
                self.erased.counts.messages += deleted.counts.messages;
                self.erased.counts.dead_letters += deleted.counts.dead_letters;
                self.erased.counts.timers += deleted.counts.timers;
                next = deleted.after;
            }
        }
        Ok(())
    }

    async fn run(mut self) -> BrokerResult<Option<Erased>> {
        let (broker, mut searched_below) = (self.broker, Offset(0));
        for pass in 0..PASSES_MAX {
            if pass == 1 && self.erased.counts == Counts::default() {
                broker.drain.spool.wait_until_drained(&[(self.queue, self.partition)]).await?;
            }
            let ends = broker.store.log_ends(self.queue.tenant, &[(self.queue.name, self.partition)]).await?;
            let Some(ends) = ends.first() else { continue };
            let (Some(queue), Some(partition)) = (ends.queue, ends.partition) else { continue };
            let span = Span { partition, first: ends.start.max(searched_below), last: Offset(ends.end.0 - 1) };
            self.search(queue, span).await?;
            searched_below = ends.end;
            if pass + 1 == PASSES_MAX && !self.is_preview {
                broker.store.delete_records_of(self.queue.tenant, partition, self.wanted.text).await?;
                broker.activity.touched(queue);
            }
        }
        Ok(Some(self.erased).filter(|erased| erased.counts != Counts::default()))
    }

    async fn search(&mut self, queue: QueueId, mut span: Span) -> BrokerResult<()> {
        let (store, Wanted { text, uuid }) = (&self.broker.store, self.wanted);
        let forms = [text.as_bytes(), uuid.as_ref().map_or(text.as_bytes(), |uuid| uuid.as_bytes().as_slice())];
        while span.first <= span.last {
            let page = store.search_segments(span, &segment::PLAIN_PREFIX, forms).await?;
            let largest = page.iter().map(|segment| segment.payload_bytes).max().unwrap_or(0);
            for segments in page.chunks((READ_BYTES_MAX / largest.max(1)).max(1)) {
                for (segment, matches) in self.read(span.partition, segments).await? {
                    self.remove_from(queue, span.partition, segment, matches).await?;
                }
            }
            span.last = page.last().map_or(Offset::NONE, |oldest| Offset(oldest.base.0 - 1));
        }
        Ok(())
    }

    /// Returns those of the segments that hold the message.
    async fn read(
        &self,
        partition: PartitionId,
        segments: &[SegmentSummary],
    ) -> BrokerResult<Vec<(SegmentSummary, Matches)>> {
        let bytes: usize = segments.iter().map(|segment| segment.payload_bytes).sum();
        let _held = self.broker.memory.take(Purpose::Request, 3 * bytes).await?;
        let keys: Vec<SegmentKey> = segments.iter().map(|segment| (partition, segment.base)).collect();
        let stored = self.broker.store.read_frames(&keys).await?;
        long_work::on_bytes(bytes, || {
            let mut found = Vec::new();
            for (segment, key) in segments.iter().zip(keys) {
                let Some(stored) = stored.get(&key) else { continue };
                let matches = Frames::open(stored).and_then(|frames| self.wanted.find(&frames, segment.base));
                let matches = matches.map_err(|error| damaged(key, &error))?;
                found.extend((!matches.offsets.is_empty()).then_some((*segment, matches)));
            }
            Ok(found)
        })
    }

    async fn remove_from(
        &mut self,
        queue: QueueId,
        partition: PartitionId,
        segment: SegmentSummary,
        matches: Matches,
    ) -> BrokerResult<()> {
        let broker = self.broker;
        if self.is_preview {
            self.erased.counts.messages += matches.offsets.len() as i64;
            self.erased.received_by.extend(broker.store.receivers(partition, &matches.offsets).await?);
            return Ok(());
        }
        // The caches go first, or a pop could deliver the message after the commit. A broker that does not confirm has
        // stopped using its cache by the end of the wait.
        if segment.base >= self.evicted_below {
            broker.store.order_eviction(Some(segment.created_at)).await?;
            broker.maintenance.refresh().await?;
            broker.peers.announce_switch(TRUSTED_FOR).await?;
            self.evicted_below = segment.base.next();
        }
        for id in &matches.copy_ids {
            broker.store.delete_records_of(self.queue.tenant, partition, id).await?;
        }
        let _held = broker.memory.take(Purpose::Request, COPIES * segment.payload_bytes).await?;
        let deadline = self.deadline;
        while unless_locked(self.rewrite(queue, (partition, segment.base)).await, deadline).await?.is_none() {}
        broker.pop.skipping.wake();
        Ok(())
    }

    async fn rewrite(&mut self, queue: QueueId, key: SegmentKey) -> StoreResult<()> {
        // The segment is read again under the lock, because another removal may have changed it.
        let Some((mut tx, stored)) = self.broker.store.begin_rewrite(key).await? else { return Ok(()) };
        let rewritten = long_work::run(|| {
            let frames = Frames::open(&stored)?;
            let (matches, body) = (self.wanted.find(&frames, key.1)?, self.wanted.replace(&frames)?);
            Ok::<_, FrameError>((
                matches.offsets,
                segment::seal_with_headers(&body, self.broker.transfers.zstd_level),
                body.len(),
            ))
        });
        let (offsets, frames, bytes) = rewritten.map_err(|error| damaged(key, &error))?;
        let receivers = tx.lock_readers(&offsets).await?;
        for hidden in tx.commit(&offsets, &frames, bytes).await? {
            self.erased.counts.messages += 1;
            self.erased.counts.dead_letters += hidden.dead_letters;
            hidden.released.into_iter().for_each(|group| self.broker.announce_release(queue, GroupId(group), key.0));
        }
        self.erased.received_by.extend(receivers);
        Ok(())
    }
}

fn damaged((partition, base): SegmentKey, error: &FrameError) -> StoreError {
    corrupt("log_segments", format!("{partition}/{base}: {error}"))
}
