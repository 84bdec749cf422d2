//! Whether an ack covers exactly the delivered batch. If so, the cursor is advanced without being read (the fast path).

use super::item::Release;
use crate::store::cursors::acks::advances::PositionalAdvance;

/// An ack that completes exactly the delivered batch, so the cursor can be advanced without being read first.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Hit {
    /// The cursor update that completes the batch.
    pub advance: PositionalAdvance,
    /// For a group that receives only the newest message (conflation): how many older messages were skipped.
    pub conflated: Option<i64>,
    /// False if the queue is unordered, and the lease has more messages in this partition.
    pub ends_lease: bool,
    /// Whether pops may be waiting for this ack. On an unordered queue, they usually are not.
    pub is_awaited: bool,
}

impl Hit {
    /// Returns what waiting pops must be told once the ack has committed.
    pub fn release(&self) -> Release {
        let lease = self.advance.lease_id;
        if lease.is_unordered() { Release::acked(self.is_awaited) } else { Release::Finished(Some(lease.mark())) }
    }
}

/// Why an ack cannot advance the cursor without reading it first. The reason is also a metric label.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, strum::IntoStaticStr, strum::EnumIter)]
#[strum(serialize_all = "snake_case", const_into_str)]
pub enum Miss {
    /// The lease registry is switched off.
    Off,
    /// An item is a nack, or has an empty transaction id.
    Signal,
    /// The ack has no lease id.
    NoLease,
    /// The lease is not in this broker's registry. It was evicted, another broker granted it, or this broker has
    /// restarted.
    Unknown,
    /// This broker has recorded a different lease id for this partition and consumer group.
    #[strum(serialize = "other_worker")]
    OtherLease,
    /// The lease expired more than `EXPIRY_MARGIN` ago.
    Expired,
    /// The acknowledged messages differ from the delivered ones.
    Partial,
    /// The actor that holds the partition's leases in memory has a full mailbox.
    Busy,
}
