//! Connects each kind of request to its statement in the store.

use std::collections::HashMap;
use std::sync::Arc;

use crate::broker::concurrency::shared_statement::{Outputs, Request};
use crate::ids::{LeaseId, PartitionId};
use crate::store::Store;
use crate::store::cursors::acks::advances::OnLocked;
use crate::store::cursors::acks::extensions::{Extended, Extension};
use crate::store::cursors::acks::letters::{FiledLetter, SourceRequest};
use crate::store::cursors::acks::settlements::{HashRow, Settlement, SpanRead, SpanRequest};
use crate::store::dead_letters::LetterSource;
use crate::store::messages::segments::{SegmentRequest, SegmentRow, Span};
use crate::store::unordered::changes::{DeliveryChanges, Obstacle};
use crate::store::unordered::leases::{LeaseRead, LeasedMessage};

/// The assumed size of a lease's hashes or delivery rows, which is not known before they are read.
const LEASE_BYTES: usize = 64 << 10;
/// The memory for one stored hash, if it has a row of its own.
const HASH_ROW_BYTES: usize = 128;

/// Reads the stored hashes of a range of offsets.
#[derive(Clone, Copy, Debug)]
pub struct HashesOf(pub Span);

/// Reads the segments of a range of offsets. The caller has reserved the memory.
#[derive(Clone, Copy, Debug)]
pub struct SegmentsOf {
    pub span: Span,
    pub bytes_max: usize,
}

/// Reads the unfinished messages of unordered leases, sorted by partition and offset.
#[derive(Clone, Debug)]
pub struct MessagesOf(pub Arc<[LeaseRead]>);

/// Reads the partitions of a lease whose id does not name one.
#[derive(Clone, Copy, Debug)]
pub struct PartitionsOf(pub LeaseId);

/// Waits until the synchronous standby has everything that the caller has read.
#[derive(Clone, Copy, Debug)]
pub struct AwaitStandby;

fn letter_bytes(filed: &FiledLetter) -> usize {
    filed.letter.payload.len() + filed.letter.reason.len()
}

impl Request for SpanRequest {
    type Output = Option<SpanRead>;

    fn bytes(&self) -> usize {
        LEASE_BYTES
    }

    fn execute<'a>(store: &'a Store, requests: &'a [Self]) -> Outputs<'a, Self::Output> {
        Box::pin(store.read_spans(requests))
    }
}

impl Request for HashesOf {
    type Output = Vec<HashRow>;

    fn bytes(&self) -> usize {
        HASH_ROW_BYTES * usize::try_from(self.0.last.0 - self.0.first.0 + 1).unwrap_or(0)
    }

    fn execute<'a>(store: &'a Store, requests: &'a [Self]) -> Outputs<'a, Self::Output> {
        let ranges: Vec<Span> = requests.iter().map(|request| request.0).collect();
        Box::pin(async move { store.read_hashes(&ranges).await })
    }
}

impl Request for SegmentsOf {
    type Output = Vec<SegmentRow>;

    fn execute<'a>(store: &'a Store, requests: &'a [Self]) -> Outputs<'a, Self::Output> {
        let reads: Vec<SegmentRequest<'a>> = requests
            .iter()
            .map(|request| SegmentRequest { spans: std::slice::from_ref(&request.span), bytes_max: request.bytes_max })
            .collect();
        Box::pin(async move { store.read_segments(&reads).await })
    }
}

impl Request for SourceRequest {
    type Output = Option<LetterSource>;

    fn bytes(&self) -> usize {
        self.bytes_max
    }

    fn execute<'a>(store: &'a Store, requests: &'a [Self]) -> Outputs<'a, Self::Output> {
        Box::pin(store.letter_sources(requests))
    }
}

impl Request for Arc<Settlement> {
    type Output = bool;

    fn bytes(&self) -> usize {
        self.letter.as_ref().map_or(0, letter_bytes)
    }

    fn execute<'a>(store: &'a Store, requests: &'a [Self]) -> Outputs<'a, Self::Output> {
        Box::pin(store.settle(requests, OnLocked::Skip))
    }
}

impl Request for MessagesOf {
    type Output = Vec<Arc<LeasedMessage>>;

    fn bytes(&self) -> usize {
        LEASE_BYTES
    }

    fn execute<'a>(store: &'a Store, requests: &'a [Self]) -> Outputs<'a, Self::Output> {
        let mut readers: HashMap<LeaseId, Vec<usize>> = HashMap::new();
        let mut merged: HashMap<LeaseId, LeaseRead> = HashMap::new();
        for (nth, request) in requests.iter().enumerate() {
            for read in request.0.iter() {
                readers.entry(read.lease).or_default().push(nth);
                merged.entry(read.lease).and_modify(|earlier| earlier.merge(read)).or_insert_with(|| read.clone());
            }
        }
        readers.values_mut().for_each(Vec::dedup);
        let reads: Vec<LeaseRead> = merged.into_values().collect();
        Box::pin(async move {
            let mut outputs = vec![Vec::new(); requests.len()];
            for message in store.leased_messages(&reads).await?.into_iter().map(Arc::new) {
                for nth in readers.get(&LeaseId(message.key.lease_id)).into_iter().flatten() {
                    outputs[*nth].push(message.clone());
                }
            }
            Ok(outputs)
        })
    }
}

impl Request for Arc<DeliveryChanges> {
    type Output = Option<Obstacle>;

    fn bytes(&self) -> usize {
        size_of_val(self.actions.as_slice()) + self.letters.iter().map(letter_bytes).sum::<usize>()
    }

    fn execute<'a>(store: &'a Store, requests: &'a [Self]) -> Outputs<'a, Self::Output> {
        Box::pin(store.change_deliveries(requests, OnLocked::Skip))
    }
}

impl Request for PartitionsOf {
    type Output = Vec<PartitionId>;

    fn execute<'a>(store: &'a Store, requests: &'a [Self]) -> Outputs<'a, Self::Output> {
        let leases: Vec<LeaseId> = requests.iter().map(|request| request.0).collect();
        Box::pin(async move { store.lease_partitions(&leases).await })
    }
}

impl Request for Extension {
    type Output = Extended;

    fn execute<'a>(store: &'a Store, requests: &'a [Self]) -> Outputs<'a, Self::Output> {
        Box::pin(store.extend_leases(requests))
    }
}

impl Request for AwaitStandby {
    type Output = ();

    fn execute<'a>(store: &'a Store, requests: &'a [Self]) -> Outputs<'a, Self::Output> {
        Box::pin(async move { store.await_standby().await.map(|()| vec![(); requests.len()]) })
    }
}
