//! Applies a group's filter to the messages that a pop has leased, and completes those that do not match.
//!
//! On an ordered queue, the cursor moves past the filtered messages in front, and the lease is cut to start and end with a delivered
//! message. The cursor records the filtered offsets between them, which an ack of a later message passes. Filtered messages behind the
//! last delivered one are left to the next pop. On an unordered queue, each filtered message is finished.
//!
//! Concurrent pops share the statements. Afterwards the pop continues as if it had leased only the matching messages.

use std::ops::Range;
use std::sync::Arc;

use super::{Deliverer, Served};
use crate::broker::ack::Release;
use crate::broker::ack::outcome::Change;
use crate::broker::activity::counters::Activity;
use crate::broker::catalog::filter::GroupFilter;
use crate::broker::concurrency::long_work;
use crate::broker::concurrency::shared_statement::Outputs;
use crate::broker::error::BrokerResult;
use crate::broker::messages::cache::OpenSegment;
use crate::broker::messages::reads::Segments;
use crate::broker::pop::claim::Claims;
use crate::broker::pop::delivery::{ClaimedSpan, damaged};
use crate::broker::pop::limits::Budget;
use crate::broker::pop::meter::meter;
use crate::broker::pop::request::PopRequest;
use crate::broker::pop::shared_rows::{Row, Rows, SharedRows};
use crate::ids::{GroupId, LeaseId, Offset, PartitionId};
use crate::store::Store;
use crate::store::cursors::filtered::{FilterOutcome, FilteredLease, FilteredRange, Trim};
use crate::store::messages::segments::Span;
use crate::store::unordered::leases::Unacked;

/// A pop with `maxBytes` reads up to this multiple of the bytes that it expects to need.
const READ_MARGIN: f64 = 2.0;

impl Row for Trim {
    type Output = FilterOutcome;
    const BYTES_MAX: usize = 128 << 10;

    fn bytes(&self) -> usize {
        size_of::<Trim>() + self.record.as_ref().map_or(0, Vec::len)
    }

    fn execute<'a>(store: &'a Store, trims: &'a [Self]) -> Outputs<'a, Self::Output> {
        Box::pin(store.trim_leases(trims))
    }
}

impl Row for FilteredRange {
    type Output = FilterOutcome;
    const BYTES_MAX: usize = 1 << 20;

    /// The work of the statement grows with the messages.
    fn bytes(&self) -> usize {
        size_of::<FilteredRange>() * (self.last.0 - self.first.0 + 1) as usize
    }

    fn execute<'a>(store: &'a Store, ranges: &'a [Self]) -> Outputs<'a, Self::Output> {
        Box::pin(store.finish_filtered(ranges))
    }
}

/// The shared statements that complete filtered messages. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Filtering {
    pub(in crate::broker) trims: SharedRows<Trim>,
    pub(in crate::broker) finishes: SharedRows<FilteredRange>,
    activity: Arc<Activity>,
}

impl Filtering {
    pub fn new(store: &Store, activity: &Arc<Activity>, workers: usize, waiting_max: usize) -> Filtering {
        Filtering {
            trims: SharedRows::<Trim>::over(store, workers, waiting_max),
            finishes: SharedRows::<FilteredRange>::over(store, workers, waiting_max),
            activity: activity.clone(),
        }
    }
}

/// The messages of one leased range, divided by the filter.
#[derive(Debug, Default)]
struct Scan {
    /// The messages to deliver. Each element is a part of a segment.
    runs: Vec<OpenSegment>,
    /// The ascending offsets of the messages that the group must not receive.
    filtered: Vec<Offset>,
    /// The first and last offsets of the other messages, which were not read or do not fit into the pop.
    excess: Vec<(Offset, Offset)>,
    /// The number of matching messages that were read, whether or not they fit.
    matched: usize,
}

impl Scan {
    /// Takes up to `wanted` matching messages. On an ordered queue, it stops at the first that does not fit.
    fn of(span: &ClaimedSpan, segments: &[OpenSegment], group: &str, mut wanted: i64) -> BrokerResult<Scan> {
        let (claimed, mut scan) = (&span.claimed, Scan::default());
        let (mut next, mut is_stopped) = (claimed.first, false);
        for segment in segments {
            let mut frames = segment.frames.iter();
            // The first offset, the number of messages and the bytes of each run.
            let mut runs: Vec<(i64, usize, Range<usize>)> = Vec::new();
            for offset in (segment.base_offset.0..=claimed.last.0).map(Offset) {
                let start = frames.bytes_read();
                let Some(frame) = frames.next() else { break };
                let frame = frame.map_err(|error| damaged(segment.partition, segment.base_offset, &error))?;
                if offset < claimed.first {
                    continue;
                } else if span.hides(offset, &frame, group) {
                    scan.filtered.push(offset);
                } else if wanted <= 0 {
                    scan.matched += 1;
                    is_stopped = !claimed.lease_id.is_unordered();
                    if is_stopped {
                        break;
                    }
                    continue;
                } else {
                    (scan.matched, wanted) = (scan.matched + 1, wanted - 1);
                    match runs.last_mut() {
                        Some((_, count, bytes)) if bytes.end == start => {
                            (*count, bytes.end) = (*count + 1, frames.bytes_read())
                        }
                        _ => runs.push((offset.0, 1, start..frames.bytes_read())),
                    }
                }
                scan.excess.extend((next < offset).then_some((next, Offset(offset.0 - 1))));
                next = offset.next();
            }
            scan.runs.extend(runs.into_iter().map(|(first, message_count, bytes)| OpenSegment {
                partition: segment.partition,
                base_offset: Offset(first),
                message_count,
                created_at: segment.created_at,
                frames: segment.frames.slice(bytes),
            }));
            if is_stopped {
                break;
            }
        }
        scan.excess.extend((next <= claimed.last).then_some((next, claimed.last)));
        Ok(scan)
    }

    fn delivered(&self) -> i64 {
        self.runs.iter().map(|run| run.message_count as i64).sum()
    }
}

/// Scans the ranges in order, until they fill the pop, and records how selective the filter was.
fn scan_all(
    spans: &[ClaimedSpan],
    by_span: &[Vec<OpenSegment>],
    filter: &GroupFilter,
    group: &str,
    mut wanted: Budget,
) -> BrokerResult<Vec<Scan>> {
    let (mut scans, mut served) = (Vec::<Scan>::with_capacity(spans.len()), None::<PartitionId>);
    for (span, segments) in spans.iter().zip(by_span) {
        // On an unordered queue, a partition can have several consecutive ranges.
        let is_new = served != Some(span.claimed.partition);
        let scan = Scan::of(span, segments, group, if is_new && wanted.partitions <= 0 { 0 } else { wanted.messages })?;
        if !scan.runs.is_empty() {
            wanted.messages -= scan.delivered();
            wanted.partitions -= i64::from(is_new);
            served = Some(span.claimed.partition);
        }
        scans.push(scan);
    }
    let matched: usize = scans.iter().map(|scan| scan.matched).sum();
    filter.messages.record(matched + scans.iter().map(|scan| scan.filtered.len()).sum::<usize>(), matched);
    let read = scans.iter().filter(|scan| scan.matched > 0 || !scan.filtered.is_empty()).count();
    filter.partitions.record(read, scans.iter().filter(|scan| scan.matched > 0).count());
    Ok(scans)
}

fn lease_of(span: &ClaimedSpan, filter: &GroupFilter) -> FilteredLease {
    let (partition, group, lease) = span.lease();
    FilteredLease { partition, group, lease, filter_key: filter.key }
}

/// Decides what is left of an ordered lease. Also returns how many filtered messages the cursor passes or the lease includes.
fn trim_of(span: &ClaimedSpan, scan: &Scan, filter: &GroupFilter) -> (Trim, usize) {
    let (of, claimed) = (lease_of(span, filter), &span.claimed);
    let before = |end: Offset| scan.filtered.partition_point(|offset| *offset < end);
    let leading = scan.runs.first().map_or(scan.filtered.len(), |run| before(run.base_offset));
    let committed = scan.filtered[..leading].last().copied().unwrap_or(claimed.committed);
    // The claim decides from its first message whether a redelivery goes alone, so it must run again if that is filtered.
    let batch_end = scan.runs.last().map(OpenSegment::last).filter(|_| leading == 0 || claimed.attempt <= 1);
    let included = batch_end.map_or(leading, before);
    (Trim { of, committed, batch_end, record: of.record_of(&scan.filtered[leading..included]) }, included)
}

/// The ranges that a pop goes on to deliver, each with its messages.
type Kept = Vec<(ClaimedSpan, Vec<OpenSegment>)>;

/// The result of [`Deliverer::apply_filter`].
pub(super) enum Filtered {
    /// The segments of the ranges that are left in the claims.
    Kept(Segments),
    Ended(Served),
}

impl Deliverer {
    /// Reduces the claims to at most `wanted` matching messages. The ranges with a filter are the last, and belong to one group.
    pub(super) async fn apply_filter(
        &self,
        request: &PopRequest,
        claims: &mut Claims,
        wanted: Budget,
    ) -> BrokerResult<Filtered> {
        // The filtered messages must not count against `maxBytes`, so the read may exceed it by their expected share.
        let per_match = claims.spans.last().and_then(|span| span.filter.as_ref()?.messages.read_per_match());
        let factor = READ_MARGIN * per_match.unwrap_or(READ_MARGIN);
        let bytes_max = request.worker.bytes_max.map(|bytes| (bytes as f64 * factor) as usize);
        let Segments { mut by_span, held, bytes } = self.fetch(&mut claims.spans, bytes_max).await?;
        let Some((filter, group, queue)) =
            claims.spans.last().and_then(|span| Some((span.filter.clone()?, span.group, span.queue.id)))
        else {
            return Ok(Filtered::Kept(Segments { by_span, held, bytes }));
        };
        let unfiltered = claims.spans.iter().take_while(|span| span.filter.is_none()).count();
        let (spans, segments) = (claims.spans.split_off(unfiltered), by_span.split_off(unfiltered));
        let scanned_bytes = segments.iter().flatten().map(|segment| segment.frames.bytes()).sum();
        let scans =
            long_work::on_bytes(scanned_bytes, || scan_all(&spans, &segments, &filter, &request.group, wanted))?;
        let leases: Vec<_> = claims.spans.iter().chain(&spans).map(ClaimedSpan::lease).collect();
        let kept = if spans.iter().any(|span| span.claimed.lease_id.is_unordered()) {
            self.finish_filtered(spans, scans, &filter).await?
        } else {
            let leased = spans.len();
            let kept = self.trim_leases(spans, scans, &filter).await?;
            claims.is_list_outdated |= kept.as_ref().is_ok_and(|kept| kept.len() < leased);
            kept
        };
        self.filtering.activity.touched(queue);
        let kept = match kept {
            Ok(kept) => kept,
            Err(refusal) => {
                // Release the leases now, so that the pop's next attempt finds their messages.
                self.lease_returns.release(&leases).await?;
                std::mem::take(&mut claims.leases).sent();
                let is_outdated = refusal == FilterOutcome::Outdated;
                return Ok(Filtered::Ended(if is_outdated { Served::Outdated(group) } else { Served::Filtered }));
            }
        };
        for (span, runs) in kept {
            claims.spans.push(span);
            by_span.push(runs);
        }
        claims.leases.keep_only(claims.spans.iter().map(ClaimedSpan::lease));
        if claims.spans.is_empty() {
            return Ok(Filtered::Ended(Served::Filtered));
        }
        Ok(Filtered::Kept(Segments { by_span, held, bytes }))
    }

    async fn trim_leases(
        &self,
        spans: Vec<ClaimedSpan>,
        scans: Vec<Scan>,
        filter: &GroupFilter,
    ) -> BrokerResult<Result<Kept, FilterOutcome>> {
        let trims: Vec<(Trim, usize)> =
            spans.iter().zip(&scans).map(|(span, scan)| trim_of(span, scan, filter)).collect();
        let mut changes = Vec::new();
        for (span, (trim, filtered)) in spans.iter().zip(&trims) {
            if *filtered > 0 || trim.batch_end != Some(span.claimed.last) {
                changes.push(trim.clone());
            }
        }
        if !changes.is_empty()
            && let Some(refusal) = refusal_among(&self.filtering.trims.call(Rows(changes.into())).await?)
        {
            return Ok(Err(refusal));
        }
        let (mut kept, mut unserved): (Kept, Vec<(GroupId, PartitionId)>) = Default::default();
        for ((mut span, scan), (trim, filtered)) in spans.into_iter().zip(scans).zip(trims) {
            let (partition, group, lease) = span.lease();
            // An earlier pop has counted those of a redelivery.
            meter().filtered.increment(if span.claimed.attempt <= 1 { filtered as u64 } else { 0 });
            let Some((first, last)) = scan.runs.first().map(|run| run.base_offset).zip(trim.batch_end) else {
                let is_finished = trim.committed == span.claimed.last;
                let release = if is_finished { Release::Finished(Some(lease.mark())) } else { Release::Redeliver };
                self.ack.settled(partition, Change { group, holder: Some(lease), release: Some(release) });
                unserved.extend((scan.matched > 0).then_some((group, partition)));
                continue;
            };
            if last < span.claimed.last {
                // The rest is offered as soon as the lease ends.
                self.ready.mark_for(group, partition);
            }
            (span.claimed.committed, span.claimed.first, span.claimed.last) = (trim.committed, first, last);
            kept.push((span, scan.runs));
        }
        if !unserved.is_empty() {
            self.ready.groups.restore_turns(&unserved);
        }
        Ok(Ok(kept))
    }

    async fn finish_filtered(
        &self,
        spans: Vec<ClaimedSpan>,
        scans: Vec<Scan>,
        filter: &GroupFilter,
    ) -> BrokerResult<Result<Kept, FilterOutcome>> {
        let (mut kept, mut changes) = (Kept::new(), Vec::new());
        let mut ranges: Vec<FilteredRange> = Vec::new();
        let mut excess: Vec<(LeaseId, Option<Span>)> = Vec::new();
        for (span, scan) in spans.into_iter().zip(scans) {
            let (of, options) = (lease_of(&span, filter), &span.queue.options);
            for offsets in scan.filtered.chunk_by(|a, b| a.next() == *b) {
                ranges.extend(offsets.first().zip(offsets.last()).map(|(&first, &last)| FilteredRange {
                    of,
                    first,
                    last,
                }));
            }
            if !scan.filtered.is_empty() {
                if options.max_rate_per_partition.0 > 0.0 {
                    let offsets: Vec<i64> = scan.filtered.iter().map(|offset| offset.0).collect();
                    self.store.refund_rate(of.partition, of.group, of.lease, &offsets).await?;
                }
                // Other messages may wait for these, or for their slots and tokens.
                let release = if options.limits_partitions() { Release::Redeliver } else { Release::acked(false) };
                changes.push((of.partition, Change { group: of.group, holder: None, release: Some(release) }));
            }
            let released = scan.excess.iter().map(|&(first, last)| Span { partition: of.partition, first, last });
            excess.extend(released.map(|range| (of.lease, Some(range))));
            for run in scan.runs {
                let mut part = span.clone();
                (part.claimed.first, part.claimed.last) = (run.base_offset, run.last());
                kept.push((part, vec![run]));
            }
        }
        let filtered: i64 = ranges.iter().map(|range| range.last.0 - range.first.0 + 1).sum();
        if !ranges.is_empty()
            && let Some(refusal) = refusal_among(&self.filtering.finishes.call(Rows(ranges.into())).await?)
        {
            return Ok(Err(refusal));
        }
        meter().filtered.increment(filtered.unsigned_abs());
        changes.into_iter().for_each(|(partition, change)| self.ack.settled(partition, change));
        self.unordered.release(&excess, Unacked::Undelivered).await?;
        Ok(Ok(kept))
    }
}

fn refusal_among(outcomes: &[FilterOutcome]) -> Option<FilterOutcome> {
    [FilterOutcome::Outdated, FilterOutcome::Refused].into_iter().find(|refusal| outcomes.contains(refusal))
}
