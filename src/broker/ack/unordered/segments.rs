//! Reads single messages from their segments, for dead letters and for ids whose stored hash has been purged.

use super::Unordered;
use crate::broker::concurrency::memory::Held;
use crate::broker::error::BrokerResult;
use crate::broker::messages::segment::Frames;
use crate::ids::{Offset, PartitionId, TransactionHash};
use crate::store::dead_letters::LetterSource;
use crate::store::error::corrupt;
use crate::store::unordered::leases::LeasedMessage;

/// A stored segment, with the id hash of each of its messages.
pub(super) struct Segment {
    partition: PartitionId,
    pub(super) source: LetterSource,
    hashes: Vec<TransactionHash>,
    _held: Held,
}

impl Segment {
    pub(super) fn hash_at(&self, offset: Offset) -> Option<TransactionHash> {
        self.hashes.get(usize::try_from(offset.0 - self.source.base.0).ok()?).copied()
    }
}

impl Unordered {
    /// Returns the segment of a message, or `None` if retention has deleted it. `last` keeps it for the next call.
    pub(super) async fn segment_of<'a>(
        &self,
        message: &LeasedMessage,
        last: &'a mut Option<Segment>,
    ) -> BrokerResult<Option<&'a Segment>> {
        let (partition, offset) = (message.key.partition, message.offset());
        if last.as_ref().is_some_and(|segment| segment.partition == partition && segment.hash_at(offset).is_some()) {
            return Ok(last.as_ref());
        }
        *last = None;
        let Some((source, held)) = self.ack.statements().letter_source(partition, offset).await?? else {
            return Ok(None);
        };
        let damaged = |error: String| corrupt("log_segments", format!("{partition}/{}: {error}", source.base));
        let frames = Frames::open(&source.frames).map_err(|error| damaged(error.to_string()))?;
        let hashes = frames.iter().map(|frame| frame.map(|frame| frame.transaction_hash())).collect::<Result<_, _>>();
        let hashes = hashes.map_err(|error| damaged(error.to_string()))?;
        Ok(Some(last.insert(Segment { partition, source, hashes, _held: held })))
    }
}
