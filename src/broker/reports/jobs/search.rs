//! Lists running, retrying, delayed and dead jobs across a tenant's queues, each with the start of its payload.

use std::io::Read;

use chrono::{DateTime, Utc};

use super::{Job, JobState, Jobs, LISTED_BYTES};
use crate::broker::ack::outcome::with_frame;
use crate::broker::concurrency::memory::{Held, Purpose};
use crate::broker::error::BrokerResult;
use crate::broker::messages::headers;
use crate::broker::staged::letters::StagedLetters;
use crate::ids::{QueueName, TenantId};
pub use crate::store::admin::job_scans::{DeadJob, DelayedJob, JobSearch, ScanPosition, Scanned};
use crate::store::admin::job_scans::{PAYLOAD_BYTES_MAX, QueueJob, StoredCopy};
use crate::store::dead_letters::reasons;

/// The rows that one page of a list may read.
pub const SCANNED_ROWS_MAX: i64 = 10_000;
const PREVIEW_BYTES: usize = 700;
/// A search by id reads the messages of this many jobs to find replays.
const REPLAY_CHECKS_MAX: usize = 200;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum JobKind {
    Unfinished(&'static [JobState]),
    Delayed,
    Dead,
}

#[derive(Debug)]
pub enum JobDetail {
    Unfinished(Job),
    Delayed(DelayedJob),
    Dead(DeadJob),
}

#[derive(Debug)]
pub struct FoundJob {
    pub queue: String,
    pub partition: String,
    pub id: String,
    /// The producer's id, if the job is a replay.
    pub original_id: Option<String>,
    /// The start of the payload, unless it cannot be decrypted or decompressed from the part that was read.
    pub preview: Option<Vec<u8>>,
    pub created_at: DateTime<Utc>,
    pub error: Option<String>,
    pub detail: JobDetail,
}

impl Jobs {
    /// Returns one page, and the memory reservation for a response with it.
    pub async fn search(&self, kind: JobKind, search: &JobSearch) -> BrokerResult<(Scanned<FoundJob>, Held)> {
        let _permit = self.inspection.scan_permit().await?;
        let copy_bytes = if matches!(kind, JobKind::Unfinished(_)) { 0 } else { 2 * PAYLOAD_BYTES_MAX };
        let held = self.memory.take(Purpose::Request, search.limit * (LISTED_BYTES + copy_bytes)).await?;
        let page = match kind {
            JobKind::Unfinished(states) => self.search_unfinished(search, states).await?,
            JobKind::Delayed => {
                self.with_previews(search.tenant, self.store.scan_delayed(search).await?, JobDetail::Delayed)
            }
            JobKind::Dead => {
                let staged = StagedLetters {
                    store: &self.store,
                    encryption: &self.encryption,
                    memory: &self.memory,
                    activity: &self.activity,
                };
                staged.store_before_read(search.tenant, search.queue.as_deref()).await;
                let mut scanned = self.store.scan_dead(search).await?;
                for reason in scanned.found.iter_mut().filter_map(|(copy, _)| copy.error.as_mut()) {
                    reasons::open(&self.encryption, search.tenant, reason);
                }
                self.with_previews(search.tenant, scanned, JobDetail::Dead)
            }
        };
        Ok((page, held))
    }

    async fn search_unfinished(&self, search: &JobSearch, states: &[JobState]) -> BrokerResult<Scanned<FoundJob>> {
        let page = self.with_messages(search, self.store.scan_unfinished(search, states).await?).await?;
        if search.id.is_none() || !page.found.is_empty() {
            return Ok(page);
        }
        // A replay has the id of its original only in a header, which SQL cannot read.
        let any_id = JobSearch { id: None, limit: REPLAY_CHECKS_MAX, ..search.clone() };
        let replays = self.with_messages(search, self.store.scan_unfinished(&any_id, states).await?).await?;
        Ok(Scanned { found: replays.found, next: page.next.or(replays.next) })
    }

    /// Reads the message of each job, and keeps the jobs that have the id of the search or are replays of it.
    async fn with_messages(&self, search: &JobSearch, scanned: Scanned<QueueJob>) -> BrokerResult<Scanned<FoundJob>> {
        let (mut found, mut segment) = (Vec::new(), None);
        for QueueJob { queue, row } in scanned.found {
            let Some(source) = self.segment_of(&row, &mut segment).await? else { continue };
            let name = QueueName { tenant: search.tenant, name: queue.as_str() };
            let matching = with_frame(source, row.partition, row.offset, |frame| {
                let id = frame.transaction_text().into_owned();
                let original = frame.headers.and_then(headers::original_transaction_id);
                let is_match = |wanted: &str| wanted == id || original.as_deref() == Some(wanted);
                let is_wanted = search.id.as_deref().is_none_or(is_match);
                is_wanted.then(|| (id, original.map(String::from), self.preview(name, frame.encrypted, frame.payload)))
            })?;
            if let Some((id, original_id, preview)) = matching {
                let job = self.job(name, row);
                let (partition, error) = (job.row.partition_name.clone(), job.last_error.clone());
                let (created_at, detail) = (source.created_at, JobDetail::Unfinished(job));
                found.push(FoundJob { queue, partition, id, original_id, preview, created_at, error, detail });
            }
        }
        drop(segment);
        let jobs = found.iter_mut().filter_map(|found| match &mut found.detail {
            JobDetail::Unfinished(job) => Some(job),
            JobDetail::Delayed(_) | JobDetail::Dead(_) => None,
        });
        self.explain(jobs.collect()).await?;
        Ok(Scanned { found, next: scanned.next })
    }

    fn with_previews<T>(
        &self,
        tenant: TenantId,
        scanned: Scanned<(StoredCopy, T)>,
        detail: fn(T) -> JobDetail,
    ) -> Scanned<FoundJob> {
        let found = scanned.found.into_iter().map(|(copy, rest)| FoundJob {
            preview: match (copy.is_zstd, copy.is_encrypted) {
                (true, true) => None,
                (true, false) => decompressed_start(&copy.payload),
                (false, _) => self.preview(QueueName { tenant, name: &copy.queue }, copy.is_encrypted, &copy.payload),
            },
            queue: copy.queue,
            partition: copy.partition_name,
            id: copy.transaction_id,
            original_id: copy.original_id,
            created_at: copy.created_at,
            error: copy.error,
            detail: detail(rest),
        });
        Scanned { found: found.collect(), next: scanned.next }
    }

    fn preview(&self, queue: QueueName<&str>, is_encrypted: bool, stored: &[u8]) -> Option<Vec<u8>> {
        // A payload that was cut off would fail to decrypt, which counts as an error.
        if is_encrypted && stored.len() == PAYLOAD_BYTES_MAX {
            return None;
        }
        let plain = self.encryption.plain(is_encrypted, queue, stored).ok()?;
        Some(plain.iter().take(PREVIEW_BYTES).copied().collect())
    }
}

fn decompressed_start(packed: &[u8]) -> Option<Vec<u8>> {
    let mut start = Vec::new();
    zstd::stream::read::Decoder::new(packed).ok()?.take(PREVIEW_BYTES as u64).read_to_end(&mut start).ok()?;
    Some(start)
}
