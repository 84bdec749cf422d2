//! The copy passes of a move.
//!
//! A pass keeps no state in either database. It compares their digests, and copies the buckets that differ. The target replies to a
//! partition's record with the offsets that it lacks, and only those messages are copied.

use std::time::{Duration, Instant};

use hyper::Method;
use serde::Deserialize;
use serde_json::json;
use serde_json::value::RawValue;
use uuid::Uuid;

use super::wire::{Download, chunk_bytes, upload};
use crate::broker::transfer::copy::Difference;
use crate::cli::client::{Broker, query};
use crate::cli::output::Failure;

/// The largest body that selects records.
const SELECTION_BYTES_MAX: usize = 1 << 20;
/// The bytes of a selection for one bucket, which may be listed twice.
const BUCKET_BYTES: usize = 16;

/// What a pass has copied.
#[derive(Clone, Copy, Debug, Default)]
pub struct Pass {
    /// Records other than messages.
    pub records: u64,
    pub messages: u64,
    pub elapsed: Duration,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Digests {
    kinds: Vec<KindDigests>,
    key_check: Option<String>,
    body_bytes_max: usize,
}

#[derive(Debug, Deserialize)]
struct KindDigests {
    kind: String,
    digests: String,
}

#[derive(Debug, Deserialize)]
struct Copied {
    records: u64,
    messages: u64,
    spans: Vec<Box<RawValue>>,
}

/// Makes a tenant's data on the target equal to that on the source. The target must be in the state `importing` for this move.
/// After any error, the same method can be called again.
#[derive(Debug)]
pub struct Copier<'a> {
    source: &'a Broker,
    target: &'a Broker,
    /// The start of the paths on both brokers.
    base: String,
    move_id: Uuid,
    /// The target's digests, if nothing has been written since they were read.
    prepared: Option<Digests>,
    /// The source's digests in the last complete pass, and the buckets of partitions that this pass has written.
    copied: Option<(Digests, Vec<u32>)>,
}

/// The state of one pass.
struct Run<'a> {
    query: String,
    selection_bytes: usize,
    body_bytes_max: usize,
    totals: Pass,
    begun: Instant,
    progress: &'a mut dyn FnMut(&Pass),
}

/// The differences of one kind, by its position in the source's list.
fn difference(source: &Digests, target: &Digests, kind: usize) -> Result<Difference, Failure> {
    let pair = source.kinds.get(kind).zip(target.kinds.get(kind));
    let pair = pair.filter(|(ours, theirs)| ours.kind == theirs.kind && source.kinds.len() == target.kinds.len());
    pair.and_then(|(ours, theirs)| Difference::between(&ours.digests, &theirs.digests)).ok_or_else(|| {
        Failure::Failed(
            "the two cells describe their data differently; upgrade their brokers to the same version".to_owned(),
        )
    })
}

impl<'a> Copier<'a> {
    pub fn new(source: &'a Broker, target: &'a Broker, tenant: Uuid, move_id: Uuid) -> Copier<'a> {
        Copier {
            source,
            target,
            base: format!("/api/v1/system/copies/{tenant}"),
            move_id,
            prepared: None,
            copied: None,
        }
    }

    async fn digests(&self, broker: &Broker) -> Result<Digests, Failure> {
        broker.call(Method::GET, &format!("{}/digests", self.base), None).await
    }

    /// Whether the target has all the messages that its partitions should have.
    async fn check(&self, buckets: Option<&[u32]>) -> Result<bool, Failure> {
        let path = format!("{}/check?moveId={}", self.base, self.move_id);
        Ok(self.target.post(&path, &json!({ "buckets": buckets })).await?["damaged"] == 0)
    }

    /// Checks all messages on the target, and reads its digests so that the next pass need not. Call it just before the hold.
    pub async fn prepare(&mut self) -> Result<(), Failure> {
        self.prepared = None;
        self.check(None).await?;
        self.prepared = Some(self.digests(self.target).await?);
        Ok(())
    }

    /// Copies what differs. `progress` is called after each chunk with the totals so far.
    pub async fn pass(&mut self, progress: &mut dyn FnMut(&Pass)) -> Result<Pass, Failure> {
        let begun = Instant::now();
        self.copied = None;
        let (source, mut target) = match self.prepared.take() {
            Some(target) => (self.digests(self.source).await?, target),
            None => tokio::try_join!(self.digests(self.source), self.digests(self.target))?,
        };
        let mut run = Run {
            query: query(&[("moveId", Some(&self.move_id.to_string())), ("keyCheck", source.key_check.as_deref())]),
            selection_bytes: source.body_bytes_max.min(SELECTION_BYTES_MAX),
            body_bytes_max: target.body_bytes_max,
            totals: Pass::default(),
            begun,
            progress,
        };
        let mut partitions = Vec::new();
        for (place, KindDigests { kind, .. }) in source.kinds.iter().enumerate() {
            let difference = difference(&source, &target, place)?;
            self.copy(kind, &difference, &mut run).await?;
            match kind.as_str() {
                // The target's triggers may have registered groups or deleted stream queries.
                "queue" if !difference.buckets.is_empty() => target = self.digests(self.target).await?,
                "partition" => partitions = difference.buckets,
                _ => {}
            }
        }
        let totals = run.totals;
        self.relay(json!({"kind": "keyVersions"}).to_string(), &mut run).await?;
        // The check must fit into one request. A pass that has written more partitions is not the last one of a move.
        partitions.truncate(target.body_bytes_max / BUCKET_BYTES);
        self.copied = Some((source, partitions));
        Ok(Pass { elapsed: begun.elapsed(), ..totals })
    }

    async fn copy(&self, kind: &str, difference: &Difference, run: &mut Run<'_>) -> Result<(), Failure> {
        for buckets in difference.buckets.chunks((run.selection_bytes / BUCKET_BYTES).max(1)) {
            let prune: Vec<&u32> =
                difference.prune.iter().filter(|bucket| buckets.binary_search(bucket).is_ok()).collect();
            let spans = self.relay(json!({"kind": kind, "buckets": buckets, "prune": prune}).to_string(), run).await?;
            let mut spans = spans.iter().map(|span| span.get()).peekable();
            while let Some(first) = spans.next() {
                let mut body = format!(r#"{{"spans":[{first}"#);
                while let Some(span) = spans.next_if(|span| body.len() + span.len() + 3 <= run.selection_bytes) {
                    body.push(',');
                    body.push_str(span);
                }
                self.relay(body + "]}", run).await?;
            }
        }
        Ok(())
    }

    /// Reads a selection from the source and writes it to the target. Returns the spans that the target asks for.
    async fn relay(&self, selection: String, run: &mut Run<'_>) -> Result<Vec<Box<RawValue>>, Failure> {
        let mut download =
            Download::begin(self.source, Method::POST, &format!("{}/read", self.base), Some(selection)).await?;
        let mut spans = Vec::new();
        while let Some(lines) = download.next(chunk_bytes(run.body_bytes_max)).await? {
            let copied: Copied =
                upload(self.target, (&self.base, &run.query), lines.into(), run.body_bytes_max).await?;
            spans.extend(copied.spans);
            run.totals.records += copied.records;
            run.totals.messages += copied.messages;
            run.totals.elapsed = run.begun.elapsed();
            (run.progress)(&run.totals);
        }
        download.finish().map(|_| spans)
    }

    /// Whether the target now has what the last pass found on the source. That pass must have begun while the source was held.
    pub async fn verify(&mut self) -> Result<bool, Failure> {
        let Some((source, partitions)) = &self.copied else { return Ok(false) };
        let (is_intact, target) = tokio::try_join!(self.check(Some(partitions)), self.digests(self.target))?;
        let mut is_equal = is_intact;
        for kind in 0..source.kinds.len() {
            is_equal &= difference(source, &target, kind)?.buckets.is_empty();
        }
        // The check deletes damaged messages, possibly after the digests were read.
        self.prepared = is_intact.then_some(target);
        Ok(is_equal)
    }
}
