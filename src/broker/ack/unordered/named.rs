//! Reads the leased messages that acks may name, and checks the acks' offsets (`ack/resolve/offsets.rs`).

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use super::Unordered;
use crate::broker::ack::AckItem;
use crate::broker::ack::resolve::offsets::{StoredIds, names};
use crate::broker::ack::statements::requests::MessagesOf;
use crate::broker::error::BrokerResult;
use crate::ids::{LeaseId, Offset, PartitionId, TransactionHash};
use crate::store::unordered::leases::LeasedMessage;

/// One ack item. If it has no lease id, it may name a message of any lease of its request.
#[derive(Clone, Copy, Debug)]
pub struct NamedAck<'a> {
    pub partition: PartitionId,
    pub group: &'a str,
    pub item: &'a AckItem,
}

/// The live messages of some leases, sorted by partition and offset.
pub(super) struct Leased {
    pub(super) messages: Vec<Arc<LeasedMessage>>,
    /// The id of each message, unless it has been deleted or no ack names its partition.
    pub(super) ids: Vec<Option<TransactionHash>>,
}

impl Leased {
    fn with_ids(&self) -> impl Iterator<Item = (&LeasedMessage, TransactionHash)> {
        self.messages.iter().zip(&self.ids).filter_map(|(message, id)| Some((&**message, (*id)?)))
    }

    /// Whether a named message may be leased although it was not read. Of a large lease, the read returns only the
    /// lowest copies of each id.
    pub(super) fn may_omit(&self, acks: &[NamedAck<'_>], offsets: &[Option<Offset>]) -> bool {
        if offsets.iter().all(Option::is_none) {
            return false;
        }
        let (mut read, mut ids) = (HashSet::new(), HashSet::new());
        for (message, id) in self.with_ids() {
            read.insert((message.key.partition, message.group_name.as_str(), message.offset()));
            ids.insert((message.key.partition, Some(id)));
        }
        acks.iter().zip(offsets).any(|(ack, offset)| {
            offset.is_some_and(|at| !read.contains(&(ack.partition, ack.group, at)))
                && ids.contains(&(ack.partition, ack.item.transaction))
        })
    }
}

impl Unordered {
    pub(super) async fn read_leased(&self, read: MessagesOf, acks: &[NamedAck<'_>]) -> BrokerResult<Leased> {
        let mut messages = self.ack.statements().messages.call(read).await?;
        messages.retain(|message| message.is_live);
        let partitions: HashSet<PartitionId> = acks.iter().map(|ack| ack.partition).collect();
        let (mut ids, mut segment) = (Vec::with_capacity(messages.len()), None);
        for message in &messages {
            let mut id = message.hash.as_deref().and_then(|packed| TransactionHash::unpack(packed)?.next());
            if id.is_none() && partitions.contains(&message.key.partition) {
                id = self.segment_of(message, &mut segment).await?.and_then(|read| read.hash_at(message.offset()));
            }
            ids.push(id);
        }
        Ok(Leased { messages, ids })
    }

    /// Returns the offset of each ack, if that offset names its message.
    pub(super) async fn named_offsets(
        &self,
        acks: &[NamedAck<'_>],
        leased: &Leased,
    ) -> BrokerResult<Vec<Option<Offset>>> {
        if acks.iter().all(|ack| ack.item.offset.is_none()) {
            return Ok(vec![None; acks.len()]);
        }
        let read: HashMap<(PartitionId, Offset), TransactionHash> =
            leased.with_ids().map(|(message, id)| ((message.key.partition, message.offset()), id)).collect();
        let highest: HashMap<PartitionId, &LeasedMessage> =
            leased.messages.iter().map(|message| (message.key.partition, &**message)).collect();
        let mut others: HashMap<PartitionId, StoredIds> = HashMap::new();
        for ack in acks.iter().filter(|ack| highest.contains_key(&ack.partition)) {
            if let Some(offset) = ack.item.offset.filter(|at| !read.contains_key(&(ack.partition, *at))) {
                others.entry(ack.partition).or_default().ask_for(offset);
            }
        }
        for (partition, ids) in &mut others {
            Box::pin(self.ack.search().look_up(ids, *partition)).await?;
        }
        let named = |ack: &NamedAck<'_>| {
            let (offset, last) = (ack.item.offset?, highest.get(&ack.partition)?);
            let stored =
                read.get(&(ack.partition, offset)).copied().or_else(|| others.get(&ack.partition)?.get(offset));
            let lease = ack.item.lease.id().unwrap_or(LeaseId(last.key.lease_id));
            names(ack.item, stored, lease.is_detailed() && offset < last.offset()).then_some(offset)
        };
        Ok(acks.iter().map(named).collect())
    }
}
