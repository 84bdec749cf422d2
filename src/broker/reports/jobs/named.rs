//! Finds a group's unfinished jobs by their transaction id, or by the original id of a replay.
//!
//! The search reads only the segments of those jobs, so its cost does not depend on the backlog or on the age of a job.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use super::{JobRange, JobState, Jobs};
use crate::broker::concurrency::long_work;
use crate::broker::concurrency::memory::Purpose;
use crate::broker::error::{BrokerError, BrokerResult};
use crate::broker::messages::headers;
use crate::broker::messages::segment::Frames;
use crate::broker::reports::inspect::message::in_reads;
use crate::ids::{Offset, PartitionId};
use crate::store::inspect::messages::SegmentSummary;
use crate::store::messages::segments::{SegmentKey, SegmentRequest, Span};

const PAGE_JOBS: usize = 1_000;
/// A search reads no further segment after this time.
pub(super) const SEARCH_TIMEOUT: Duration = Duration::from_secs(10);
const MATCHES_MAX: usize = 100;

#[derive(Clone, Copy, Debug)]
pub struct NamedJob {
    pub offset: Offset,
    pub state: JobState,
    /// Whether the id is that of the job's original, and not its own.
    pub is_replay: bool,
}

#[derive(Debug, Default)]
pub struct NamedJobs {
    /// Sorted by offset.
    pub found: Vec<NamedJob>,
    /// Whether the search has stopped before the last job, so that more may match.
    pub is_cut: bool,
}

impl Jobs {
    /// Searches the jobs of `range`, which must name one group and one partition.
    pub async fn named(&self, range: JobRange, id: &str) -> BrokerResult<NamedJobs> {
        self.named_until(range, id, Instant::now() + SEARCH_TIMEOUT).await
    }

    pub(super) async fn named_until(
        &self,
        mut range: JobRange,
        id: &str,
        deadline: Instant,
    ) -> BrokerResult<NamedJobs> {
        let mut named = NamedJobs::default();
        loop {
            let _permit = self.inspection.scan_permit().await?;
            let rows = self.store.group_jobs(&range, PAGE_JOBS).await?;
            let Some((partition, last)) = rows.last().map(|row| (row.partition, row.offset)) else { return Ok(named) };
            let states: BTreeMap<i64, JobState> = rows.into_iter().map(|row| (row.offset.0, row.state)).collect();
            let segments = self.segments_with(partition, states.keys().copied().collect()).await?;
            for read in in_reads(&segments) {
                if Instant::now() > deadline || named.found.len() > MATCHES_MAX {
                    named.found.truncate(MATCHES_MAX);
                    return Ok(NamedJobs { is_cut: true, ..named });
                }
                named.found.extend(self.read_named(partition, read, &states, id).await?);
            }
            if states.len() < PAGE_JOBS {
                return Ok(named);
            }
            range.from.1 = last.next().0;
        }
    }

    /// Lists the segments that hold these ascending offsets.
    async fn segments_with(&self, partition: PartitionId, offsets: Vec<i64>) -> BrokerResult<Vec<SegmentSummary>> {
        let span = |run: &[i64]| Some(Span { partition, first: Offset(*run.first()?), last: Offset(*run.last()?) });
        let spans: Vec<Span> = offsets.chunk_by(|a, b| a + 1 == *b).filter_map(span).collect();
        let rows = self.store.read_segments(&[SegmentRequest { spans: &spans, bytes_max: 0 }]).await?;
        let summaries = rows.into_iter().flatten().map(|row| SegmentSummary {
            base: row.base_offset,
            created_at: row.created_at,
            payload_bytes: row.payload_bytes,
        });
        let mut segments: Vec<SegmentSummary> = summaries.collect();
        segments.dedup_by_key(|segment| segment.base);
        Ok(segments)
    }

    /// Returns the matching jobs in these segments. `states` has the state of each job, by its offset.
    async fn read_named(
        &self,
        partition: PartitionId,
        segments: &[SegmentSummary],
        states: &BTreeMap<i64, JobState>,
        id: &str,
    ) -> BrokerResult<Vec<NamedJob>> {
        let bytes: usize = segments.iter().map(|segment| segment.payload_bytes).sum();
        let _held = self.memory.take(Purpose::Request, 3 * bytes).await?;
        let keys: Vec<SegmentKey> = segments.iter().map(|segment| (partition, segment.base)).collect();
        let stored = self.store.read_frames(&keys).await?;
        long_work::on_bytes(bytes, || {
            let mut found = Vec::new();
            for (base, stored) in keys.iter().filter_map(|key| Some((key.1, stored.get(key)?))) {
                let frames = Frames::open(stored).map_err(|_| BrokerError::Failed("frame decode failed".into()))?;
                for (offset, frame) in (base.0..).zip(frames.iter().map_while(Result::ok)) {
                    let Some(&state) = states.get(&offset) else { continue };
                    let is_own = frame.transaction_text() == id;
                    if is_own || frame.headers.and_then(headers::original_transaction_id).as_deref() == Some(id) {
                        found.push(NamedJob { offset: Offset(offset), state, is_replay: !is_own });
                    }
                }
            }
            Ok(found)
        })
    }
}
