//! Leaves the messages that this broker cannot decrypt to the brokers that have their key.
//!
//! A delivery ends before such a message, and the rest of the lease is returned without counting an attempt. The
//! partition is then barred on this broker for a few seconds (`ready/group/barred.rs`), and the others go on.

use std::time::Duration;

use super::delivery::{self, Delivered};
use super::response::Served;
use super::span::ClaimedSpan;
use super::{Deliverer, EmptyPoll, PopRequest, Scope};
use crate::broker::concurrency::long_work;
use crate::broker::error::{BrokerError, BrokerResult};
use crate::broker::messages::cache::OpenSegment;

/// A long SQS receive waits this long before it fails, because its consumer polls again immediately.
const RECEIVE_DELAY: Duration = Duration::from_secs(1);

impl Deliverer {
    /// Extracts the leased messages from their segments of `bytes` in total, as far as this broker can decrypt them.
    pub(super) fn extract(
        &self,
        spans: Vec<ClaimedSpan>,
        segments: Vec<Vec<OpenSegment>>,
        bytes: usize,
        request: &PopRequest,
    ) -> BrokerResult<Vec<Delivered>> {
        let encrypted_bytes = if spans.iter().any(|span| span.queue.options.encryption_enabled) { bytes } else { 0 };
        let (bytes_max, asked) = (self.reads.bytes_max(), request.worker.bytes_max);
        let deliver = || delivery::deliver(spans, segments, &request.group, bytes_max, asked, Some(&self.encryption));
        let delivered = long_work::on_bytes(encrypted_bytes, deliver)?;
        for Delivered { span, .. } in delivered.iter().filter(|part| part.is_before_undecryptable) {
            self.encryption.report_missing_key(span.queue.qualified_name());
            self.ready.bar(span.group, span.claimed.partition);
        }
        Ok(delivered)
    }
}

/// Decides how a pop continues after it has leased only messages that it cannot decrypt, and has returned them.
pub(super) async fn nothing_served(request: &PopRequest) -> BrokerResult<Served> {
    match request.scope {
        // A receive searches the database for partitions, so no bar would keep it from trying the same ones again.
        _ if request.receive.is_some() => {
            tokio::time::sleep(request.timeout.min(RECEIVE_DELAY)).await;
            Err(BrokerError::MissingKey)
        }
        Scope::Partition(..) if request.wants_details => Err(BrokerError::MissingKey),
        Scope::Partition(..) => Ok(Served::Nothing),
        Scope::Queue(_) | Scope::Labels(_) => Ok(Served::Skipped),
    }
}

/// Whether the pop must fail instead of reporting an empty queue. As in [`super::PopPath::is_cut_off`], only pops with
/// `details=true` do. A pop by label never does, because it also serves other queues.
pub(super) fn must_fail(request: &PopRequest, empty: &EmptyPoll) -> bool {
    request.wants_details && empty.groups.iter().any(|group| group.has_barred())
}
