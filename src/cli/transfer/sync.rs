//! Copies a tenant's data from one cell to another for `regent move`, in repeated rounds called passes.
//!
//! Each pass compares hashes of both cells' records, and copies the records that differ. For each partition, the target
//! reports which offsets it lacks, and only those messages are copied. No progress is stored in the databases.

use std::time::{Duration, Instant};

use hyper::Method;
use serde::Deserialize;
use serde_json::json;
use serde_json::value::RawValue;
use uuid::Uuid;

use super::compare::{Cells, Comparison, LastPass, affects_all_partitions, is_per_partition};
use super::wire::{Download, Retry, chunk_bytes, upload};
use crate::broker::transfer::copy::Difference;
use crate::cli::client::{Broker, query};
use crate::cli::output::CliResult;

/// The totals of one round of copying a tenant's changes to the target cell.
#[derive(Clone, Copy, Debug, Default)]
pub struct Pass {
    pub number: u32,
    /// The number of copied records other than messages.
    pub records: u64,
    pub messages: u64,
    pub elapsed: Duration,
}

#[derive(Debug, Deserialize)]
struct Checked {
    damaged: u64,
}

#[derive(Debug, Deserialize)]
struct Copied {
    records: u64,
    messages: u64,
    spans: Vec<Box<RawValue>>,
}

/// Copies a tenant's data from the source cell to the target cell until both are equal. The tenant must be in the state
/// `importing` on the target. Any method that fails is safe to call again.
#[derive(Debug)]
pub struct Copier<'a> {
    cells: Cells<'a>,
    passes: u32,
    /// The result of the previous round of copying. If `None`, the next round must compare all partitions.
    last: Option<LastPass>,
}

/// The request parameters and running totals of one round of copying.
struct Run<'a> {
    query: String,
    body_bytes_max: usize,
    totals: Pass,
    begun: Instant,
    progress: &'a mut dyn FnMut(&Pass),
}

impl<'a> Copier<'a> {
    pub fn new(source: &'a Broker, target: &'a Broker, tenant: Uuid) -> Copier<'a> {
        Copier { cells: Cells::new(source, target, tenant), passes: 0, last: None }
    }

    /// Fails if the cells run versions that cannot exchange their records. This needs no move to have begun.
    pub async fn check_versions(&self) -> CliResult {
        let mut retry = Retry::default();
        while let Err(failure) = self.cells.check_kinds().await {
            retry.after(failure).await?;
        }
        Ok(())
    }

    /// Has the target cell verify the copied messages in `selection` and delete damaged ones. Returns true if all are
    /// intact.
    async fn check(&self, move_id: Uuid, selection: serde_json::Value) -> CliResult<bool> {
        let path = format!("{}/check?moveId={move_id}", self.cells.base);
        let checked: Checked = self.cells.target.call(Method::POST, &path, Some(selection.to_string())).await?;
        Ok(checked.damaged == 0)
    }

    /// Has the target cell verify all copied messages. Damaged ones are deleted, so that they are copied again.
    pub async fn check_all(&mut self, move_id: Uuid) -> CliResult {
        let last = self.last.take();
        if self.check(move_id, json!({})).await? {
            self.last = last;
        }
        Ok(())
    }

    /// Compares the tenant's records in both cells, and copies those that differ. `progress` gets the running totals.
    ///
    /// Each call needs a new `move_id`, so that the target rejects delayed requests from earlier calls. Such a request
    /// could overwrite a partition that is considered equal and is never compared again.
    pub async fn pass(&mut self, move_id: Uuid, progress: &mut dyn FnMut(&Pass)) -> CliResult<Pass> {
        let (begun, last) = (Instant::now(), self.last.take());
        self.passes += 1;
        let mut comparison = self.cells.compare(last.as_ref()).await?;
        let key_check = comparison.source.key_check.as_deref();
        let mut run = Run {
            query: query(&[("moveId", Some(&move_id.to_string())), ("keyCheck", key_check)]),
            body_bytes_max: comparison.target.body_bytes_max,
            totals: Pass { number: self.passes, ..Pass::default() },
            begun,
            progress,
        };
        let (mut written, mut has_side_effects) = (Vec::new(), false);
        for index in 0..comparison.source.kinds.len() {
            let (kind, difference) = (&comparison.source.kinds[index].kind, comparison.difference(index)?);
            if difference.buckets.is_empty() {
                continue;
            }
            self.copy(kind, &difference, &comparison, &mut run).await?;
            has_side_effects |= affects_all_partitions(kind);
            if is_per_partition(kind) {
                written.extend(difference.buckets);
            } else if kind == "queue" {
                // Copying queues fires triggers in the target database that change other records, so hash the target
                // again.
                comparison.target = self.cells.digests(self.cells.target, json!({})).await?;
            }
        }
        let totals = run.totals;
        self.relay(json!({"kind": "keyVersions"}).to_string(), &mut run).await?;
        written.sort_unstable();
        written.dedup();
        // If the list of written hash buckets does not fit into one request, the next round compares everything.
        let is_listable = written.len() <= comparison.buckets_max();
        written.truncate(comparison.buckets_max());
        // Verify the messages just copied. Damaged ones are deleted, and the next round copies them again.
        self.check(move_id, json!({"buckets": written, "partitions": comparison.partitions})).await?;
        self.last = Some(LastPass { comparison, written: (is_listable && !has_side_effects).then_some(written) });
        Ok(Pass { elapsed: begun.elapsed(), ..totals })
    }

    async fn copy(&self, kind: &str, difference: &Difference, comparison: &Comparison, run: &mut Run<'_>) -> CliResult {
        let selection_bytes = comparison.selection_bytes();
        for buckets in difference.buckets.chunks(comparison.buckets_max()) {
            let prune: Vec<&u32> =
                difference.prune.iter().filter(|bucket| buckets.binary_search(bucket).is_ok()).collect();
            let selection =
                json!({"kind": kind, "buckets": buckets, "prune": prune, "partitions": comparison.partitions});
            let spans = self.relay(selection.to_string(), run).await?;
            let mut spans = spans.iter().map(|span| span.get()).peekable();
            while let Some(first) = spans.next() {
                let mut body = format!(r#"{{"spans":[{first}"#);
                while let Some(span) = spans.next_if(|span| body.len() + span.len() + 3 <= selection_bytes) {
                    body.push(',');
                    body.push_str(span);
                }
                self.relay(body + "]}", run).await?;
            }
        }
        Ok(())
    }

    /// Streams the selected records from the source cell to the target cell. Returns the offset ranges of the messages
    /// that the target still lacks.
    async fn relay(&self, selection: String, run: &mut Run<'_>) -> CliResult<Vec<Box<RawValue>>> {
        let Cells { source, target, base } = &self.cells;
        let mut download = Download::begin(source, Method::POST, &format!("{base}/read"), Some(selection)).await?;
        let mut spans = Vec::new();
        while let Some(lines) = download.next(chunk_bytes(run.body_bytes_max)).await? {
            let copied: Copied = upload(target, (base, &run.query), lines.into(), run.body_bytes_max).await?;
            spans.extend(copied.spans);
            run.totals.records += copied.records;
            run.totals.messages += copied.messages;
            run.totals.elapsed = run.begun.elapsed();
            (run.progress)(&run.totals);
        }
        download.finish().map(|_| spans)
    }

    /// Whether the tenant's data is equal in both cells. Pause the tenant's writes and call `pass` before this.
    pub async fn verify(&self) -> CliResult<bool> {
        let Some(last) = &self.last else { return Ok(false) };
        self.cells.are_equal(last).await
    }
}
