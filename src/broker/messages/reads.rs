//! Reads the messages that a pop has leased, from the segment cache or otherwise from PostgreSQL. Concurrent pops share
//! one query.
//!
//! Memory is reserved before each read. The first query returns payloads up to an estimated size, and only the sizes of
//! the remaining segments. A second query fetches those once the reservation has grown. Segments that would not fit
//! into the response are never read.
//!
//! The reservation includes the memory for the response. Reserving that later could deadlock, with each pop holding the
//! rows that it has read while it waits for more memory.

pub mod prefetch;

use std::collections::HashMap;

use tokio::sync::oneshot;

use super::cache::{OpenSegment, SegmentCache};
use super::meter::meter;
use super::segment::Frames;
use crate::broker::concurrency::batcher::{Batch, Batcher, Bounds, retry_or_fail_jobs};
use crate::broker::concurrency::long_work;
use crate::broker::concurrency::memory::{Held, Memory, Purpose};
use crate::broker::error::{BrokerError, BrokerResult};
use crate::store::Store;
use crate::store::messages::segments::{SegmentKey, SegmentRequest, SegmentRow, Span};

/// The maximum payload size of a pop response. The first message is always delivered, even if it is larger.
pub const DELIVERY_BYTES_MAX: usize = 64 << 20;

/// The maximum number of messages per shared read query.
const MESSAGES_MAX: usize = 4096;
/// The estimated size of a message: 1 KiB plus an id. Before reading, a pop reserves this much memory per message, with
/// the total clamped between the next two constants. Messages that do not fit are read by a second query.
const FIRST_READ_BYTES_PER_MESSAGE: usize = 1152;
const FIRST_READ_BYTES_MIN: usize = 16 << 10;
const FIRST_READ_BYTES_MAX: usize = 4 << 20;
/// A larger second query is not shared, because its transfer would delay other pops for longer than a round trip.
const SHARED_SECOND_READ_BYTES_MAX: usize = 1 << 20;
/// The number of copies of a payload in memory while it is read: the stored form and the decompressed form.
const COPIES: usize = 2;
/// The typical size of a message in a response, excluding its payload.
const MESSAGE_BYTES: usize = 512;

/// Reads leased offset ranges for pops. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Reads {
    store: Store,
    cache: SegmentCache,
    memory: Memory,
    shared: SharedReads,
}

/// The batcher through which concurrent pops share a read query.
pub type SharedReads = Batcher<SharedRead>;

/// One pop's request to read offset ranges from the database.
#[derive(Debug)]
pub struct ReadJob {
    spans: Vec<Span>,
    bytes_max: usize,
    /// The size of the read, in messages of the estimated size.
    weight: usize,
    reply: oneshot::Sender<Result<Vec<Vec<SegmentRow>>, BrokerError>>,
}

/// The segments that were read for one pop.
#[derive(Debug)]
pub struct Segments {
    /// The segments of each requested offset range, in order. Their payloads total at most [`Reads::bytes_max`] bytes.
    pub by_span: Vec<Vec<OpenSegment>>,
    /// The memory reserved for the segments that were read from the database, and for the estimated response.
    pub held: Option<Held>,
    /// The part of `held` that the segments use, in bytes.
    pub bytes: usize,
}

impl Reads {
    /// Creates a reader with `workers` concurrent queries, and a queue for at most `waiting_max` pops.
    pub fn new(store: &Store, cache: SegmentCache, memory: &Memory, workers: usize, waiting_max: usize) -> Reads {
        let bounds = Bounds { workers, waiting_max, jobs_max: usize::MAX, weight_max: MESSAGES_MAX };
        let shared = Batcher::new(SharedRead { store: store.clone() }, bounds);
        Reads { store: store.clone(), cache, memory: memory.clone(), shared }
    }

    /// The maximum number of payload bytes in one pop response.
    pub fn bytes_max(&self) -> usize {
        self.memory.response_bytes_max(DELIVERY_BYTES_MAX)
    }

    pub fn shared(&self) -> &SharedReads {
        &self.shared
    }

    /// Reads the segments that cover one pop's offset ranges (`spans`). Once the response size limit or the pop's own
    /// `bytes_max` is reached, the remaining ranges get no segments from the database.
    pub async fn read(&self, spans: &[Span], bytes_max: Option<usize>) -> BrokerResult<Segments> {
        let cached: Vec<_> = spans.iter().map(|span| self.cache.find(*span, DELIVERY_BYTES_MAX)).collect();
        let missing: Vec<Span> =
            spans.iter().zip(&cached).filter(|(_, found)| found.is_none()).map(|(span, _)| *span).collect();
        meter().spans_read_from_memory.increment((spans.len() - missing.len()) as u64);
        if missing.is_empty() {
            let by_span = cached.into_iter().map(Option::unwrap_or_default).collect();
            return Ok(Segments { by_span, held: None, bytes: 0 });
        }
        meter().spans_read_from_database.increment(missing.len() as u64);
        let read = Box::pin(self.read_missing(missing, bytes_max.unwrap_or(usize::MAX))).await?;
        let mut spans = read.by_span.into_iter();
        let by_span = cached.into_iter().map(|found| found.unwrap_or_else(|| spans.next().unwrap_or_default()));
        Ok(Segments { by_span: by_span.collect(), ..read })
    }

    async fn read_missing(&self, spans: Vec<Span>, bytes_max: usize) -> BrokerResult<Segments> {
        let messages = messages_of(&spans);
        let first_read =
            (messages * FIRST_READ_BYTES_PER_MESSAGE).min(bytes_max).clamp(FIRST_READ_BYTES_MIN, FIRST_READ_BYTES_MAX);
        let cost = |bytes: usize| (COPIES + 1) * bytes + messages * MESSAGE_BYTES;
        let mut held = self.memory.take(Purpose::Request, cost(first_read)).await?;
        let mut rows = self.read_shared(spans, first_read, messages).await?;
        drop_excess_segments(&mut rows, self.bytes_max().min(bytes_max));
        let left_out = || rows.iter().flatten().filter(|row| row.frames.is_empty());
        let more: usize = left_out().map(|row| row.payload_bytes).sum();
        let keys: Vec<SegmentKey> = left_out().map(|row| (row.partition, row.base_offset)).collect();
        if !keys.is_empty() {
            held = self.memory.cover(held, Purpose::Request, cost(first_read + more)).await?;
            let frames = self.read_frames(&keys, more).await?;
            for rows in &mut rows {
                for row in rows.iter_mut().filter(|row| row.frames.is_empty()) {
                    // On an unordered queue, several ranges can lie in one segment.
                    row.frames = frames.get(&(row.partition, row.base_offset)).cloned().unwrap_or_default();
                }
                // A segment that is still empty was deleted by retention after its size was read. Drop it.
                rows.retain(|row| !row.frames.is_empty());
            }
        }
        let bytes = COPIES * rows.iter().flatten().map(|row| row.payload_bytes).sum::<usize>();
        let by_span = long_work::on_bytes(bytes, || rows.into_iter().map(unpack).collect::<BrokerResult<_>>())?;
        Ok(Segments { by_span, held: Some(held), bytes })
    }

    async fn read_shared(
        &self,
        spans: Vec<Span>,
        bytes_max: usize,
        weight: usize,
    ) -> BrokerResult<Vec<Vec<SegmentRow>>> {
        let (reply, receiver) = oneshot::channel();
        self.shared.submit(ReadJob { spans, bytes_max, weight, reply })?;
        receiver.await.map_err(|_| BrokerError::Failed("the read was dropped, connection kept".into()))?
    }

    /// Reads the segments that the first query left out. Their payloads total `bytes`.
    async fn read_frames(&self, keys: &[SegmentKey], bytes: usize) -> BrokerResult<HashMap<SegmentKey, Vec<u8>>> {
        if bytes > SHARED_SECOND_READ_BYTES_MAX {
            return Ok(self.store.read_frames(keys).await?);
        }
        let spans = keys.iter().map(|&(partition, base)| Span { partition, first: base, last: base }).collect();
        let rows = self.read_shared(spans, usize::MAX, keys.len().max(bytes / FIRST_READ_BYTES_PER_MESSAGE)).await?;
        Ok(rows.into_iter().flatten().map(|row| ((row.partition, row.base_offset), row.frames)).collect())
    }

    /// The number of pops that are queued for a shared read.
    pub fn waiting(&self) -> usize {
        self.shared.waiting()
    }

    /// The size of the segment cache in bytes.
    pub fn cached_bytes(&self) -> usize {
        self.cache.bytes()
    }
}

fn messages_of(spans: &[Span]) -> usize {
    spans.iter().map(|span| usize::try_from(span.last.0 - span.first.0 + 1).unwrap_or(1)).sum()
}

/// Drops the segments that come after the response has reached `bytes_max`, because none of their messages would be
/// delivered.
fn drop_excess_segments(rows: &mut [Vec<SegmentRow>], bytes_max: usize) {
    let (mut bytes, mut is_full) = (0, false);
    for rows in rows {
        rows.retain(|row| {
            let fits = bytes + row.payload_bytes <= bytes_max;
            // Keep a segment that is too large as a whole if some of its messages may still fit into the response.
            is_full |= !fits && bytes > 0 && (row.message_count == 1 || bytes > bytes_max);
            bytes += if is_full { 0 } else { row.payload_bytes };
            !is_full
        });
    }
}

/// Reads the segments for all waiting pops in one query.
#[derive(Debug)]
pub struct SharedRead {
    store: Store,
}

impl Batch for SharedRead {
    type Job = ReadJob;
    type State = ();
    const SPAN: &'static str = "flush of reads";
    const OVERLOADED: &'static str = "too many reads in progress";

    fn state(&self) {}

    fn weight(job: &ReadJob) -> usize {
        job.weight
    }

    async fn run(&self, (): &mut (), jobs: Vec<ReadJob>) -> Vec<ReadJob> {
        let readings: Vec<SegmentRequest<'_>> = jobs.iter().map(ReadJob::reading).collect();
        match self.store.read_segments(&readings).await {
            Ok(rows) => {
                let mut rows = rows.into_iter();
                for job in jobs {
                    let rows = rows.by_ref().take(job.spans.len()).collect();
                    // Sending fails if the client has disconnected, which is harmless.
                    let _ = job.reply.send(Ok(rows));
                }
            }
            Err(error) => {
                let alone = async |job: ReadJob| {
                    let rows = self.store.read_segments(&[job.reading()]).await;
                    (job, rows)
                };
                retry_or_fail_jobs(error, jobs, alone, |job, rows| {
                    let _ = job.reply.send(rows.map_err(BrokerError::from));
                })
                .await;
            }
        }
        Vec::new()
    }
}

impl ReadJob {
    fn reading(&self) -> SegmentRequest<'_> {
        SegmentRequest { spans: &self.spans, bytes_max: self.bytes_max }
    }
}

/// Decompresses stored segments.
fn unpack(rows: Vec<SegmentRow>) -> BrokerResult<Vec<OpenSegment>> {
    rows.into_iter()
        .map(|row| {
            let frames = Frames::open(&row.frames).map_err(|error| {
                let at = format!("partition {} offset {}", row.partition, row.base_offset);
                BrokerError::Failed(format!("stored segment does not decode, connection kept: {error} at {at}"))
            })?;
            Ok(OpenSegment {
                partition: row.partition,
                base_offset: row.base_offset,
                message_count: row.message_count,
                created_at: row.created_at,
                frames,
            })
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use chrono::DateTime;

    use super::*;
    use crate::ids::{Offset, PartitionId};

    fn row(mib: usize, message_count: usize) -> SegmentRow {
        SegmentRow {
            partition: PartitionId(1),
            base_offset: Offset(0),
            message_count,
            created_at: DateTime::UNIX_EPOCH,
            payload_bytes: mib << 20,
            frames: Vec::new(),
        }
    }

    fn left(spans: &[&[(usize, usize)]]) -> Vec<usize> {
        let mut rows: Vec<Vec<SegmentRow>> =
            spans.iter().map(|rows| rows.iter().map(|(mib, count)| row(*mib, *count)).collect()).collect();
        drop_excess_segments(&mut rows, 64 << 20);
        rows.iter().map(Vec::len).collect()
    }

    #[test]
    fn a_pop_reads_up_to_the_response_limit_and_at_least_one_segment() {
        assert_eq!(left(&[&[(16, 1), (16, 1)], &[(16, 1)], &[(16, 1), (16, 1)], &[(1, 1)]]), [2, 1, 1, 0]);
        assert_eq!(left(&[&[(90, 1)], &[(1, 1)]]), [1, 0]);
        assert_eq!(left(&[&[(60, 1), (10, 5), (1, 1)], &[(1, 1)]]), [2, 0]);
        assert_eq!(left(&[&[], &[(1, 9)]]), [0, 1]);
    }
}
