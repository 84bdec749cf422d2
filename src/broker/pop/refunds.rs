//! Returns the `maxMessagesPerSecond` tokens of messages that a pop has leased and not delivered.
//!
//! A pop pays before it reads. Only then does it learn which messages were removed, were replayed for another group, or
//! do not fit into the response.

use super::Deliverer;
use super::response::Served;
use crate::broker::ack::undelivered::Spent;
use crate::broker::ready::Release;

impl Deliverer {
    /// Leaves the tokens of the delivered messages with their leases, because the client may still disconnect. `served` is
    /// `None` if the pop has failed.
    pub(super) async fn refund(&self, mut spent: Vec<Spent>, served: Option<&mut Served>) {
        let delivery = match served {
            Some(Served::Messages(delivery)) => Some(delivery),
            _ => None,
        };
        let delivered = delivery.as_ref().map(|delivery| delivery.delivered.as_slice()).unwrap_or_default();
        // The messages of an `autoAck` pop are consumed, whether or not the response arrives.
        let is_leased = delivery.as_ref().is_some_and(|delivery| delivery.lease.is_some());
        for tokens in &mut spent {
            let (group, partition) = (tokens.group, tokens.partition);
            let received: usize =
                delivered.iter().filter(|part| part.span.group == group).map(|part| part.hashes.len()).sum();
            let unused = tokens.messages - received as i64;
            tokens.messages = if is_leased { tokens.messages.min(received as i64) } else { 0 };
            if unused > 0 {
                match self.store.refund_tokens(group, unused).await {
                    // Another pop may have found no tokens meanwhile, and closed the group's gate.
                    Ok(()) => self.ready.released(group, partition, Release::Redeliver),
                    Err(error) => tracing::debug!(%error, "could not return unused tokens of maxMessagesPerSecond"),
                }
            }
        }
        if let Some(delivery) = delivery {
            delivery.leases.attach_tokens(spent);
        }
    }
}
