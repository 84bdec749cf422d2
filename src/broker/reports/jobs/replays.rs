//! Follows a message into the copies that replays of its dead letters have appended to its partition.
//!
//! A copy has a new transaction id, and only its headers name the original. Dead copies are found among the partition's
//! dead letters, and the others in the part of the log that some group has yet to finish.

use std::collections::BTreeMap;

use chrono::{DateTime, Utc};

use super::Jobs;
use super::lookup::GroupState;
use crate::broker::concurrency::long_work;
use crate::broker::concurrency::memory::Purpose;
use crate::broker::error::{BrokerError, BrokerResult};
use crate::broker::messages::headers;
use crate::broker::messages::segment::{self, Frames};
use crate::broker::reports::inspect::messages::MessageDetail;
use crate::ids::{Offset, PartitionId, QueueName, TenantId};
use crate::store::inspect::messages::SegmentSummary;
use crate::store::messages::segments::{SegmentKey, Span};

/// Only the newest copies are examined.
const COPIES_MAX: usize = 20;
/// Only this many of the partition's newest dead letters are searched.
const LETTERS_MAX: i64 = 10_000;
/// A search lists at most this many pages of segments, and decodes at most this many bytes.
const PAGES_MAX: usize = 40;
const DECODED_BYTES_MAX: usize = 128 << 20;
const READ_BYTES_MAX: usize = 2 << 20;
const GAVE_UP: &str = "no stored message has this id, but the search for a replay of it gave up, because the partition \
    has too large a backlog or too many dead letters";

/// The transaction ids of copies, by offset.
type Copies = BTreeMap<i64, String>;

/// What has become of a message and its replays.
#[derive(Debug)]
pub struct MessageFate {
    pub partition: PartitionId,
    /// These two describe a replay if the original has expired.
    pub offset: Offset,
    pub created_at: DateTime<Utc>,
    /// The state in each group, and the id of the replay if it is the state of one.
    pub groups: BTreeMap<String, (GroupState, Option<String>)>,
    /// Whether the backlog or the dead letters were too many to search all of them for replays.
    pub is_cut: bool,
}

impl Jobs {
    /// Fails with [`BrokerError::SearchIncomplete`] if nothing was found, but a search gave up.
    pub async fn fate(&self, queue: QueueName<&str>, partition: &str, id: &str) -> BrokerResult<Option<MessageFate>> {
        match self.find(queue, partition, id).await {
            Err(error @ BrokerError::SearchIncomplete(_)) => {
                let of_replays = self.follow_replays(queue, partition, id, None).await?.ok_or(error)?;
                Ok(Some(MessageFate { is_cut: true, ..of_replays }))
            }
            original => self.follow_replays(queue, partition, id, original?).await,
        }
    }

    /// Like [`Jobs::fate`], for the partition with this public id, which is unvalidated client input.
    pub async fn fate_in(&self, tenant: TenantId, partition: &str, id: &str) -> BrokerResult<Option<MessageFate>> {
        let Some(partition) = partition.parse().ok().and_then(|public| self.store.ids().partition_of(public)) else {
            return Ok(None);
        };
        let Some(place) = self.store.listed_partition(tenant, partition).await? else { return Ok(None) };
        self.fate(QueueName { tenant, name: &place.queue_name }, &place.partition_name, id).await
    }

    async fn follow_replays(
        &self,
        queue: QueueName<&str>,
        partition: &str,
        id: &str,
        original: Option<MessageDetail>,
    ) -> BrokerResult<Option<MessageFate>> {
        let mut fate = None;
        if let Some(original) = original {
            self.add_states(&mut fate, &original, None).await?;
        }
        let ends = self.store.log_ends(queue.tenant, &[(queue.name, partition)]).await?.pop();
        let Some((Some(partition), start, end)) = ends.map(|ends| (ends.partition, ends.start, ends.end)) else {
            return Ok(fate);
        };
        let is_open = |fate: &MessageFate| !fate.groups.values().any(|(state, _)| state.is_over());
        if id.contains('\0') || fate.as_ref().is_some_and(is_open) {
            return Ok(fate);
        }
        let (after, mut copies) = (fate.as_ref().map_or(Offset::NONE, |fate| fate.offset), Copies::new());
        let permit = self.inspection.scan_permit().await?;
        let is_cut = self.search_backlog(Span { partition, first: start, last: end }, after, id, &mut copies).await?;
        let (dead, are_letters_cut) = self.store.dead_replays(partition, id, after, COPIES_MAX, LETTERS_MAX).await?;
        copies.extend(dead);
        drop(permit);
        let (public_id, older) =
            (self.store.ids().partition(partition).to_string(), copies.len().saturating_sub(COPIES_MAX));
        for (offset, copy_id) in copies.into_iter().skip(older) {
            if let Some(copy) =
                self.inspection.message(queue.tenant, &public_id, &copy_id, Some(Offset(offset))).await?
            {
                self.add_states(&mut fate, &copy, Some(copy_id)).await?;
            }
        }
        if fate.is_none() && (is_cut || are_letters_cut) {
            return Err(BrokerError::SearchIncomplete(GAVE_UP));
        }
        Ok(fate.map(|fate| MessageFate { is_cut: is_cut || are_letters_cut, ..fate }))
    }

    async fn add_states(
        &self,
        fate: &mut Option<MessageFate>,
        found: &MessageDetail,
        replay: Option<String>,
    ) -> BrokerResult<()> {
        let MessageDetail { message, queue, .. } = found;
        let fate = fate.get_or_insert_with(|| MessageFate {
            partition: message.place.partition,
            offset: message.offset,
            created_at: message.created_at,
            groups: BTreeMap::new(),
            is_cut: false,
        });
        for (group, state) in self.states(queue, message).await? {
            if fate
                .groups
                .get(&group)
                .is_none_or(|(earlier, _)| earlier.is_over() && !matches!(state, GroupState::Completed))
            {
                fate.groups.insert(group, (state, replay.clone()));
            }
        }
        Ok(())
    }

    /// Adds the copies after the offset `after` that may be unfinished. Returns true if the search reached a limit.
    async fn search_backlog(&self, mut span: Span, after: Offset, id: &str, copies: &mut Copies) -> BrokerResult<bool> {
        let cursors = self.store.partition_cursors(&[span.partition], Some(&[])).await?;
        let finished = cursors.iter().map(|cursor| cursor.committed).min().unwrap_or(span.last).max(after);
        if finished.next() >= span.last {
            return Ok(false);
        }
        // The segment of the first unfinished message can begin before it.
        let first = self.store.segments_below(span.partition, finished.0 + 2, 1, 1).await?;
        span.first = first.first().map_or(span.first, |segment| segment.base);
        let mut decoded = 0;
        for _ in 0..PAGES_MAX {
            let mut listed = self.store.search_segments(span, &segment::PLAIN_PREFIX, [id.as_bytes(); 2], &[]).await?;
            let Some(oldest) = listed.last() else { return Ok(false) };
            span.last = Offset(oldest.segment.base.0 - 1);
            listed.retain(|one| segment::may_have_headers(&one.head, one.segment.payload_bytes));
            let page: Vec<SegmentSummary> = listed.into_iter().map(|one| one.segment).collect();
            let largest = page.iter().map(|segment| segment.payload_bytes).max().unwrap_or(0);
            for segments in page.chunks((READ_BYTES_MAX / largest.max(1)).max(1)) {
                if decoded > DECODED_BYTES_MAX {
                    return Ok(true);
                }
                decoded += self.read_copies(span.partition, segments, id, copies).await?;
                copies.retain(|offset, _| *offset > after.0);
            }
        }
        Ok(true)
    }

    /// Adds the copies in these segments, and returns the number of decoded bytes.
    async fn read_copies(
        &self,
        partition: PartitionId,
        segments: &[SegmentSummary],
        id: &str,
        copies: &mut Copies,
    ) -> BrokerResult<usize> {
        let bytes: usize = segments.iter().map(|segment| segment.payload_bytes).sum();
        let _held = self.memory.take(Purpose::Request, 3 * bytes).await?;
        let keys: Vec<SegmentKey> = segments.iter().map(|segment| (partition, segment.base)).collect();
        let stored = self.store.read_frames(&keys).await?;
        long_work::on_bytes(bytes, || {
            for ((_, base), stored) in &stored {
                let Ok(frames) = Frames::open(stored) else { continue };
                for (offset, frame) in (base.0..).zip(frames.iter().map_while(Result::ok)) {
                    if frame.headers.and_then(headers::original_transaction_id).as_deref() == Some(id) {
                        copies.insert(offset, frame.transaction_text().into_owned());
                    }
                }
            }
        });
        Ok(bytes)
    }
}
