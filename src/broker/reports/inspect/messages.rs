//! Lists the newest stored messages in a time window.
//!
//! No index orders messages by age across partitions, because it would slow down every push. Instead, a listing merges
//! the messages of the most recently written partitions. The newest `n` messages must lie in the `n` partitions with
//! the latest writes. The broker finds these partitions in its in-memory counters (`statistics/counters.rs`) and with a
//! bounded query.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::sync::Arc;

use chrono::{DateTime, Utc};

use super::Inspection;
pub use super::message_status::MessageStatus;
use crate::broker::catalog::queues::Queue;
use crate::broker::concurrency::memory::{Held, Purpose};
use crate::broker::error::{BrokerError, BrokerResult};
use crate::broker::messages::headers;
use crate::broker::messages::segment::{Frame, Frames};
use crate::ids::{Offset, PartitionId, QueueName, TenantId, escaped_len};
use crate::store::database::row_meter;
pub use crate::store::inspect::cursors::PartitionCursor;
pub use crate::store::inspect::messages::ListedPartition;
use crate::store::inspect::messages::{HashRun, PartitionFilter, RunWindow};
use crate::store::messages::segments::{SegmentRequest, Span};

pub const PAGE_MAX: usize = 1_000;
/// The largest supported page offset. Beyond it, a page is empty.
pub const SKIP_MAX: usize = 10_000;
/// A listing without a queue filter searches this many of the most recently written queues.
const QUEUES_MAX: i64 = 200;
/// A message listing checks the partitions known to have recent writes, and at most this many others.
const CANDIDATES_MAX: i64 = 10_000;
/// A listing reads messages from at most this many partitions.
const PARTITIONS_MAX: usize = 2_000;
/// A message listing queries this many partitions at a time.
const STEP_PARTITIONS: usize = 16;
/// A listing of pending, processing or completed messages must leave out dead letters. It reads at most this many per
/// partition to do so.
const LETTERS_MAX: i64 = 20_000;
/// The limit on payload bytes per page. Further messages are listed without their payloads.
const PAGE_BYTES_MAX: usize = 32 << 20;
/// A response needs up to this many times a payload's size in memory, partly because its buffer grows by doubling.
pub(super) const RESPONSE_COPIES: usize = 5;
/// Reading a segment needs memory for two copies: stored and decompressed.
pub(super) const READ_COPIES: usize = 2;
/// The memory reserved per message, in addition to its payload.
pub(super) const MESSAGE_BYTES: usize = 2048;

/// The contents of a message, decoded from its segment.
#[derive(Clone, Debug)]
pub struct MessageFrame {
    pub id: uuid::Uuid,
    pub transaction_id: String,
    pub trace_id: Option<String>,
    pub producer_sub: Option<String>,
    /// Whether the payload is stored encrypted.
    pub is_encrypted: bool,
    /// Whether `payload` holds the ciphertext, because this broker lacks the key.
    pub is_undecryptable: bool,
    /// The payload, decrypted if the key is available. `None` if it is empty or was omitted because of the size limit.
    pub payload: Option<Vec<u8>>,
    /// The headers as JSON text. `None` if there are none, or if the page has reached its size limit.
    pub headers: Option<String>,
}

impl MessageFrame {
    /// Whether this is the placeholder of a removed message.
    pub(super) fn is_removed(&self) -> bool {
        self.headers.as_deref() == Some(headers::REMOVED)
    }
}

#[derive(Clone, Debug)]
pub struct ListedMessage {
    pub place: Arc<ListedPartition>,
    pub offset: Offset,
    /// The offset of the first message in this message's segment.
    pub base: Offset,
    /// The hash of the message's transaction id.
    pub hash: [u8; 16],
    pub created_at: DateTime<Utc>,
    /// The status, considering all consumer groups.
    pub status: MessageStatus,
    /// The status for consumers without a group.
    pub queue_status: MessageStatus,
    /// The cursors of all consumer groups in the message's partition.
    pub cursors: Arc<[PartitionCursor]>,
    /// `None` if the segment was deleted or could not be read.
    pub frame: Option<MessageFrame>,
}

/// The result of looking up a single message.
#[derive(Clone, Debug)]
pub struct MessageDetail {
    pub message: ListedMessage,
    pub queue: Queue,
    /// The retry count and reason of the message's newest dead letter.
    pub dead: Option<(i32, String)>,
    /// The memory reservation for the message and its response.
    pub held: Held,
}

/// The parameters of a message listing. Names must match exactly.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct MessageFilter {
    pub tenant: TenantId,
    pub queue: Option<String>,
    pub partition: Option<String>,
    pub namespace: Option<String>,
    pub task: Option<String>,
    pub status: Option<MessageStatus>,
    /// The inclusive lower bound on the commit time.
    pub from: DateTime<Utc>,
    /// The exclusive upper bound on the commit time.
    pub to: DateTime<Utc>,
    pub limit: usize,
    pub offset: usize,
}

#[derive(Clone, Debug, Default)]
pub struct MessagePage {
    /// The messages are sorted newest first.
    pub messages: Vec<ListedMessage>,
    /// Whether the scan reached a limit before the page was full, so that more messages may match.
    pub is_cut: bool,
    /// The memory reservation for the messages.
    pub held: Option<Held>,
}

#[derive(Clone, Copy)]
struct Found {
    place: usize,
    base: Offset,
    offset: Offset,
    created_at: DateTime<Utc>,
    is_dead: bool,
}

impl Inspection {
    /// Lists the newest messages that match the filter.
    pub async fn list_messages(&self, filter: &MessageFilter) -> BrokerResult<MessagePage> {
        let (limit, skip) = (filter.limit.min(PAGE_MAX), filter.offset);
        if limit == 0 || skip > SKIP_MAX {
            return Ok(MessagePage { is_cut: limit > 0, ..MessagePage::default() });
        }
        self.include_staged(filter.tenant, filter.queue.as_deref()).await?;
        let _permit = self.scan_permit().await?;
        let queue = match &filter.queue {
            Some(name) => match self.find(QueueName { tenant: filter.tenant, name }).await? {
                Some(queue) => Some(queue.id),
                None => return Ok(MessagePage::default()),
            },
            None => None,
        };
        let wanted = PartitionFilter {
            tenant: filter.tenant,
            queue: filter.queue.clone(),
            namespace: filter.namespace.clone(),
            task: filter.task.clone(),
            partition: filter.partition.clone(),
            recent: if filter.partition.is_some() { Vec::new() } else { self.activity.recent(queue) },
            from: filter.from,
            queues_max: QUEUES_MAX,
            candidates_max: CANDIDATES_MAX,
            results_max: PARTITIONS_MAX as i64,
        };
        // Do not charge the partition rows to the memory budget, because `load` reserves memory for them later. If the
        // listing reserved twice, it could wait for memory that it holds itself.
        let (places, more_places) = row_meter::unmetered(self.store.recently_written_partitions(&wanted)).await?;
        let (found, mut cursors, is_partial) = self.merge(filter, &places, limit + skip).await?;
        let is_cut = found.len() < limit + skip && (more_places || is_partial || places.len() >= PARTITIONS_MAX);
        let page: Vec<Found> = found.into_iter().skip(skip).take(limit).collect();
        if filter.status.is_none_or(|status| status == MessageStatus::DeadLetter) {
            let shown: Vec<_> = page.iter().filter_map(|f| Some((places.get(f.place)?.partition, f.offset))).collect();
            cursors = self.cursors_at(shown).await?;
        }
        let (messages, held) = self.load(filter.tenant, &places, &cursors, page).await?;
        Ok(MessagePage { messages, is_cut, held: Some(held) })
    }

    /// Returns the cursors that tell the status of these messages.
    pub(super) async fn cursors_at(
        &self,
        messages: Vec<(PartitionId, Offset)>,
    ) -> BrokerResult<HashMap<PartitionId, Arc<[PartitionCursor]>>> {
        let (mut partitions, offsets): (Vec<PartitionId>, Vec<Offset>) = messages.into_iter().unzip();
        partitions.sort_unstable();
        partitions.dedup();
        // One large result would reserve memory, and the page's own reservation would then wait for it.
        let mut cursors = Vec::new();
        for chunk in partitions.chunks(STEP_PARTITIONS) {
            cursors.extend(self.store.partition_cursors(chunk, Some(offsets.as_slice())).await?);
        }
        let by_partition = cursors.chunk_by(|a, b| a.partition == b.partition);
        Ok(by_partition.filter_map(|cursors| Some((cursors.first()?.partition, cursors.into()))).collect())
    }

    /// Finds the newest `wanted` messages, reading the most recently written partitions first. Also returns the
    /// cursors that the status filter used, and a flag. The flag is true if a partition had too many dead letters or
    /// leases, so that messages may be missing.
    async fn merge(
        &self,
        filter: &MessageFilter,
        places: &[ListedPartition],
        wanted: usize,
    ) -> BrokerResult<(Vec<Found>, HashMap<PartitionId, Arc<[PartitionCursor]>>, bool)> {
        let (mut found, mut cursors, mut is_partial) = (Vec::<Found>::new(), HashMap::new(), false);
        let only_dead = filter.status == Some(MessageStatus::DeadLetter);
        let status = filter.status.filter(|_| !only_dead);
        for (step, chunk) in places.chunks(STEP_PARTITIONS).enumerate() {
            let oldest_wanted = found.get(wanted - 1).map(|last| last.created_at);
            if oldest_wanted.is_some_and(|at| chunk.first().is_none_or(|place| place.last_write_at < at)) {
                break;
            }
            let ids: Vec<PartitionId> = chunk.iter().map(|place| place.partition).collect();
            if status.is_some() {
                for cursor in self.store.partition_cursors(&ids, None).await? {
                    is_partial |= cursor.known_from().is_some();
                    cursors.entry(cursor.partition).or_insert_with(Vec::new).push(cursor);
                }
            }
            let cursors_of = |id: &PartitionId| cursors.get(id).map(Vec::as_slice).unwrap_or_default();
            let everything = || vec![(Offset(0), Offset(i64::MAX))];
            let mut spans = Vec::with_capacity(ids.len());
            for id in &ids {
                let wanted = status.map_or_else(everything, |status| status.spans(cursors_of(id)));
                spans.extend(wanted.into_iter().map(|(first, last)| Span { partition: *id, first, last }));
            }
            let letters_max = if filter.status.is_some() { LETTERS_MAX } else { 0 };
            let window = RunWindow { from: filter.from, to: filter.to, wanted: wanted as i64, letters_max };
            let runs = if only_dead {
                self.store.newest_dead_runs(&spans, &window).await?
            } else {
                self.store.newest_runs(&spans, &window).await?
            };
            let rows_max = wanted + LETTERS_MAX as usize;
            is_partial |= runs.chunk_by(|a, b| a.partition == b.partition).any(|runs| runs.len() >= rows_max);
            let dead: HashSet<(PartitionId, Offset)> =
                self.store.dead_offsets(&spans_of(&runs)).await?.into_iter().collect();
            let removed: HashSet<_> = self.store.removed_offsets(&spans_of(&runs)).await?.into_iter().collect();
            let place_of: HashMap<PartitionId, usize> =
                ids.iter().enumerate().map(|(nth, id)| (*id, step * STEP_PARTITIONS + nth)).collect();
            for run in runs {
                let Some(&place) = place_of.get(&run.partition) else { continue };
                let cursors = cursors_of(&run.partition);
                let first = cursors.iter().filter_map(PartitionCursor::known_from).fold(run.base, Ord::max);
                for offset in
                    (first.0..run.base.0 + run.count).map(Offset).filter(|at| !removed.contains(&(run.partition, *at)))
                {
                    let is_dead = dead.contains(&(run.partition, offset));
                    if filter.status.is_none_or(|want| want == MessageStatus::of(offset, is_dead, cursors, true)) {
                        found.push(Found { place, base: run.base, offset, created_at: run.created_at, is_dead });
                    }
                }
            }
            found.sort_unstable_by_key(|found| std::cmp::Reverse((found.created_at, found.offset, found.place)));
            found.truncate(wanted);
            if status.is_some() {
                drop_unused_ranges(&mut cursors, places, &found);
            }
        }
        let cursors = cursors.into_iter().map(|(id, cursors)| (id, cursors.into())).collect();
        Ok((found, cursors, is_partial))
    }

    /// Reserves memory for a page and reads its messages, decompressing each segment once.
    async fn load(
        &self,
        tenant: TenantId,
        places: &[ListedPartition],
        cursors: &HashMap<PartitionId, Arc<[PartitionCursor]>>,
        page: Vec<Found>,
    ) -> BrokerResult<(Vec<ListedMessage>, Held)> {
        let mut runs: Vec<(PartitionId, Offset)> =
            page.iter().filter_map(|f| Some((places.get(f.place)?.partition, f.base))).collect();
        runs.sort_unstable();
        runs.dedup();
        let sizes = self.sizes_of(&runs).await?;
        let (whole, largest) = (sizes.iter().sum::<usize>(), sizes.iter().max().copied().unwrap_or(0));
        let page_bytes = self.memory.response_bytes_max(PAGE_BYTES_MAX);
        let rows = page.iter().filter_map(|found| places.get(found.place)).map(row_bytes);
        let shown = RESPONSE_COPIES * whole.min(page_bytes) + rows.sum::<usize>();
        let held = self.memory.take(Purpose::Request, shown + READ_COPIES * largest).await?;
        let hashes = self.store.hashes_of_runs(&runs).await?;
        let hashes: HashMap<_, _> = hashes.into_iter().map(|(id, base, hashes)| ((id, base), hashes)).collect();
        let mut by_run: HashMap<(PartitionId, Offset), HashMap<Offset, MessageFrame>> = HashMap::new();
        let mut bytes_left = page_bytes;
        for run in &runs {
            let Some(place) = places.iter().find(|place| place.partition == run.0) else { continue };
            let queue = QueueName { tenant, name: place.queue_name.as_str() };
            let is_in_run = |f: &&Found| f.base == run.1 && places.get(f.place).is_some_and(|p| p.partition == run.0);
            let wanted: HashSet<Offset> = page.iter().filter(is_in_run).map(|f| f.offset).collect();
            let frames = match self.frames_at(queue, run.0, &wanted, &mut bytes_left).await {
                // One damaged segment must not fail the whole page.
                Err(BrokerError::Failed(error)) => {
                    tracing::error!(error, partition = %run.0, base_offset = %run.1, "could not read a segment; its messages are listed without payloads");
                    HashMap::new()
                }
                read => read?,
            };
            by_run.insert(*run, frames);
        }
        let shared: Vec<Arc<ListedPartition>> = places.iter().cloned().map(Arc::new).collect();
        let listed = page.into_iter().filter_map(|found| {
            let place = shared.get(found.place)?.clone();
            let run = (place.partition, found.base);
            let nth = usize::try_from(found.offset.0 - found.base.0).ok()?;
            let hash = hashes.get(&run)?.get(nth * 16..nth * 16 + 16)?.try_into().ok()?;
            let cursors = cursors.get(&place.partition).cloned().unwrap_or_default();
            Some(ListedMessage {
                offset: found.offset,
                base: found.base,
                hash,
                created_at: found.created_at,
                status: MessageStatus::of(found.offset, found.is_dead, &cursors, true),
                queue_status: MessageStatus::of(found.offset, found.is_dead, &cursors, false),
                cursors,
                frame: by_run.get_mut(&run).and_then(|frames| frames.remove(&found.offset)),
                place,
            })
        });
        Ok((listed.collect(), held))
    }

    /// Returns the payload sizes of the segments that contain these offsets.
    async fn sizes_of(&self, places: &[(PartitionId, Offset)]) -> BrokerResult<Vec<usize>> {
        let spans: Vec<Span> =
            places.iter().map(|(partition, at)| Span { partition: *partition, first: *at, last: *at }).collect();
        let rows = self.store.read_segments(&[SegmentRequest { spans: &spans, bytes_max: 0 }]).await?;
        Ok(rows.into_iter().flatten().map(|row| row.payload_bytes).collect())
    }

    /// Reads the messages at these offsets of one partition, omitting those whose segments were deleted.
    pub(super) async fn frames_at(
        &self,
        queue: QueueName<&str>,
        partition: PartitionId,
        offsets: &HashSet<Offset>,
        bytes_left: &mut usize,
    ) -> BrokerResult<HashMap<Offset, MessageFrame>> {
        let (Some(first), Some(last)) = (offsets.iter().min(), offsets.iter().max()) else { return Ok(HashMap::new()) };
        let span = Span { partition, first: *first, last: *last };
        let mut frames = HashMap::new();
        let reading = SegmentRequest { spans: &[span], bytes_max: usize::MAX };
        for segment in self.store.read_segments(&[reading]).await?.into_iter().flatten() {
            let open = Frames::open(&segment.frames).map_err(|_| BrokerError::Failed("frame decode failed".into()))?;
            for (nth, frame) in open.iter().enumerate() {
                let frame = frame.map_err(|_| BrokerError::Failed("frame decode failed".into()))?;
                let offset = Offset(segment.base_offset.0 + nth as i64);
                if offsets.contains(&offset) {
                    let bytes = frame.payload.len() + frame.headers.map_or(0, str::len);
                    let fits = bytes <= *bytes_left;
                    *bytes_left = bytes_left.saturating_sub(bytes);
                    frames.insert(offset, self.message_frame(queue, &frame, fits));
                }
            }
        }
        Ok(frames)
    }

    pub(super) fn message_frame(&self, queue: QueueName<&str>, frame: &Frame<'_>, with_payload: bool) -> MessageFrame {
        let plain = (with_payload && !frame.payload.is_empty())
            .then(|| self.encryption.plain(frame.encrypted, queue, frame.payload));
        MessageFrame {
            id: frame.id,
            transaction_id: frame.transaction_text().into_owned(),
            trace_id: frame.trace_id.map(str::to_owned),
            producer_sub: frame.producer_sub.map(str::to_owned),
            is_encrypted: frame.encrypted,
            is_undecryptable: matches!(plain, Some(Err(_))),
            payload: plain.map(|plain| plain.unwrap_or(frame.payload.into()).into_owned()),
            headers: frame.headers.filter(|_| with_payload).map(str::to_owned),
        }
    }
}

/// The bytes of memory needed to list a message, without its payload. The response contains the queue and partition
/// names twice, and its buffer may be twice as large as its contents.
pub(super) fn row_bytes(place: &ListedPartition) -> usize {
    let twice = escaped_len(&place.queue_name) + escaped_len(&place.partition_name);
    MESSAGE_BYTES + 2 * (2 * twice + escaped_len(&place.namespace) + escaped_len(&place.task))
}

fn spans_of(runs: &[HashRun]) -> Vec<(PartitionId, Offset, Offset)> {
    let mut spans: HashMap<PartitionId, (Offset, Offset)> = HashMap::new();
    for run in runs {
        let last = Offset(run.base.0 + run.count - 1);
        let span = spans.entry(run.partition).or_insert((run.base, last));
        *span = (span.0.min(run.base), span.1.max(last));
    }
    spans.into_iter().map(|(partition, (first, last))| (partition, first, last)).collect()
}

/// Keeps only the unfinished ranges that contain a found message. On an unordered queue, each cursor can have thousands.
fn drop_unused_ranges(
    cursors: &mut HashMap<PartitionId, Vec<PartitionCursor>>,
    places: &[ListedPartition],
    found: &[Found],
) {
    let kept: BTreeSet<(PartitionId, Offset)> =
        found.iter().filter_map(|f| Some((places.get(f.place)?.partition, f.offset))).collect();
    for cursor in cursors.values_mut().flatten() {
        let id = cursor.partition;
        cursor.unfinished.retain(|range| kept.range((id, range.first)..=(id, range.last)).next().is_some());
        cursor.unfinished.shrink_to_fit();
    }
}
