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
    server: Option<String>,
    key_check: Option<String>,
    body_bytes_max: usize,
}

#[derive(Debug, Deserialize)]
struct KindDigests {
    kind: String,
    digests: String,
    #[serde(default)]
    partial: bool,
}

#[derive(Debug, Deserialize)]
struct Checked {
    damaged: u64,
    digests: Option<Digests>,
}

/// What a complete pass has found and written.
#[derive(Debug)]
struct LastPass {
    source: Digests,
    /// The buckets of partitions and cursors that it has written, in ascending order.
    written: Vec<u32>,
    /// The target's server when the pass found all other such buckets equal. `None` if they may have changed since.
    rest_equal_on: Option<String>,
}

impl LastPass {
    /// Whether the target's digests can tell that it equals the source. Partial ones cannot after a failover, which may lose commits.
    fn is_decided_by(&self, target: &Digests) -> bool {
        target.kinds.iter().all(|kind| !kind.partial) || target.server.is_some() && target.server == self.rest_equal_on
    }

    fn equals(&self, target: &Digests) -> Result<bool, Failure> {
        let mut is_equal = true;
        for place in 0..self.source.kinds.len() {
            let differing = difference(&self.source, target, place)?.buckets;
            let is_partial = target.kinds.get(place).is_some_and(|kind| kind.partial);
            is_equal &= differing.iter().all(|bucket| is_partial && self.written.binary_search(bucket).is_err());
        }
        Ok(is_equal)
    }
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
    copied: Option<LastPass>,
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

    /// Asks whether the target has all the messages that its partitions should have.
    async fn check(&self, buckets: Option<&[u32]>, wants_digests: bool) -> Result<Checked, Failure> {
        let path = format!("{}/check?moveId={}", self.base, self.move_id);
        let body = json!({ "buckets": buckets, "digests": wants_digests }).to_string();
        self.target.call(Method::POST, &path, Some(body)).await
    }

    /// Checks all messages on the target, and reads its digests so that the next pass need not. Call it just before the hold,
    /// and only if no earlier pass has used this move id.
    pub async fn prepare(&mut self) -> Result<(), Failure> {
        self.prepared = None;
        self.check(None, false).await?;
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
        let (mut written, mut has_side_effects) = (Vec::new(), false);
        for (place, KindDigests { kind, .. }) in source.kinds.iter().enumerate() {
            let difference = difference(&source, &target, place)?;
            self.copy(kind, &difference, &mut run).await?;
            // The records of queues and groups can affect partitions and cursors in any bucket.
            has_side_effects |= matches!(kind.as_str(), "queue" | "group") && !difference.buckets.is_empty();
            match kind.as_str() {
                // The target's triggers may have registered groups or deleted stream queries.
                "queue" if !difference.buckets.is_empty() => target = self.digests(self.target).await?,
                "partition" | "cursor" => written.extend(difference.buckets),
                _ => {}
            }
        }
        let totals = run.totals;
        self.relay(json!({"kind": "keyVersions"}).to_string(), &mut run).await?;
        written.sort_unstable();
        written.dedup();
        // The check must fit into one request. A pass that has written more partitions is rarely the last one of a move.
        let written_max = target.body_bytes_max / BUCKET_BYTES;
        let rest_equal_on = target.server.filter(|_| !has_side_effects && written.len() <= written_max);
        written.truncate(written_max);
        self.copied = Some(LastPass { source, written, rest_equal_on });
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
    ///
    /// The digests of partitions and cursors take longest, so they are computed again only where the pass has written.
    pub async fn verify(&self) -> Result<bool, Failure> {
        let Some(pass) = &self.copied else { return Ok(false) };
        let checked = self.check(Some(&pass.written), pass.rest_equal_on.is_some()).await?;
        if checked.damaged > 0 {
            return Ok(false);
        }
        match checked.digests.filter(|target| pass.is_decided_by(target)) {
            Some(target) => pass.equals(&target),
            None => pass.equals(&self.digests(self.target).await?),
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use base64::Engine as _;
    use base64::engine::general_purpose::STANDARD;

    use super::*;

    /// Digests of one kind, with a content for each bucket.
    fn digests(buckets: &[(u32, u8)], partial: bool, server: Option<&str>) -> Digests {
        let packed = buckets.iter().flat_map(|(bucket, content)| [&bucket.to_be_bytes()[..], &[*content; 16]].concat());
        let digests = STANDARD.encode(packed.collect::<Vec<u8>>());
        let kinds = vec![KindDigests { kind: "cursor".to_owned(), digests, partial }];
        Digests { kinds, server: server.map(str::to_owned), key_check: None, body_bytes_max: 0 }
    }

    fn pass(rest_equal_on: Option<&str>) -> LastPass {
        let source = digests(&[(1, 1), (2, 2)], false, None);
        LastPass { source, written: vec![2, 3], rest_equal_on: rest_equal_on.map(str::to_owned) }
    }

    #[test]
    fn partial_digests_must_match_in_the_written_buckets_and_complete_ones_in_all() {
        let equals = |buckets: &[(u32, u8)], partial| pass(None).equals(&digests(buckets, partial, None)).unwrap();
        assert!(equals(&[(2, 2)], true));
        assert!(!equals(&[(2, 9)], true) && !equals(&[], true) && !equals(&[(2, 2), (3, 3)], true));
        assert!(equals(&[(1, 1), (2, 2)], false));
        assert!(!equals(&[(2, 2)], false) && !equals(&[(1, 9), (2, 2)], false));
    }

    #[test]
    fn partial_digests_count_only_from_the_server_that_had_the_other_buckets() {
        let decides = |before, partial, now| pass(before).is_decided_by(&digests(&[], partial, now));
        assert!(decides(Some("a"), true, Some("a")) && decides(Some("a"), false, Some("b")));
        assert!(!decides(Some("a"), true, Some("b")) && !decides(Some("a"), true, None) && !decides(None, true, None));
    }
}
