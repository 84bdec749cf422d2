//! Message listings and searches for the console. Payloads are truncated, so that the results are small enough to
//! cache.

use std::sync::Arc;

use uuid::Uuid;

use super::{Console, QUERY_WAIT};
use crate::broker::error::BrokerResult;
use crate::broker::messages::headers::{Headers, original_transaction_id};
use crate::broker::reports::inspect::messages::{ListedMessage, MessageFilter};
use crate::broker::reports::inspect::push_order::{self, Stored};
use crate::broker::reports::inspect::search::{Resume, Search};
use crate::ids::TenantId;
use crate::store::inspect::messages::GroupFailure;

/// Payloads are truncated to this many bytes.
const PREVIEW_BYTES: usize = 700;

#[derive(Debug, Default)]
pub struct MessageList {
    /// Each message has a truncated payload, and is paired with the size of the full payload.
    pub messages: Vec<(ListedMessage, Option<usize>)>,
    /// Whether the listing stopped early to limit its cost, so that more messages may match.
    pub is_cut: bool,
    /// The number of messages that a search scanned.
    pub scanned: i64,
    /// The position at which a search can continue.
    pub next: Option<Resume>,
}

fn shortened(mut message: ListedMessage) -> (ListedMessage, Option<usize>) {
    message.cursors = Arc::default();
    // Of the headers, a list shows only the original id of a replay.
    if let Some(frame) = &mut message.frame {
        let original = frame.headers.as_deref().and_then(original_transaction_id);
        frame.headers = original.map(|id| Headers::of_replay(None, &id, None).into_string());
    }
    let size = message.frame.as_mut().and_then(|frame| frame.payload.as_mut()).map(|payload| {
        let start = payload.iter().take(PREVIEW_BYTES).copied().collect();
        std::mem::replace(payload, start).len()
    });
    (message, size)
}

impl Console {
    /// Returns the newest dead letter of each consumer group that has one for this message.
    pub async fn failures(&self, message: &ListedMessage) -> BrokerResult<Vec<GroupFailure>> {
        Ok(self.store.group_failures(&self.inspection.encryption, message.place.partition, message.offset).await?)
    }

    /// Returns the message's dead letter with this id, or without an id its newest.
    pub async fn failure(
        &self,
        tenant: TenantId,
        message: &ListedMessage,
        transaction: &str,
        id: Option<Uuid>,
    ) -> BrokerResult<Option<GroupFailure>> {
        let address = (message.place.partition, transaction);
        Ok(self.store.group_failure(&self.inspection.encryption, tenant, address, id).await?)
    }

    /// Lists the newest messages that match the filter.
    pub async fn messages(&self, filter: &MessageFilter) -> BrokerResult<Option<Arc<MessageList>>> {
        let (inspection, asked) = (self.inspection.clone(), filter.clone());
        let find = async move {
            let page = inspection.list_messages(&asked).await?;
            let oldest_first = push_order::sorted(page.messages, |message| Stored {
                partition: message.place.partition,
                offset: message.offset.0,
                at: message.created_at,
                id: message.frame.as_ref().map(|frame| frame.id),
            });
            let messages = oldest_first.into_iter().rev().map(shortened).collect();
            Ok(Arc::new(MessageList { messages, is_cut: page.is_cut, ..MessageList::default() }))
        };
        // The time window moves with the clock, so the cache key includes only its length.
        let from = chrono::DateTime::UNIX_EPOCH;
        let cache_key = MessageFilter { from, to: from + (filter.to - filter.from), ..filter.clone() };
        self.caches.messages.get_or_refresh(&cache_key, QUERY_WAIT, find).await
    }

    pub async fn search(&self, search: &Search) -> BrokerResult<Option<Arc<MessageList>>> {
        let (inspection, asked) = (self.inspection.clone(), search.clone());
        let find = async move {
            let found = inspection.search(&asked).await?;
            let messages = found.messages.into_iter().map(shortened).collect();
            Ok(Arc::new(MessageList { messages, is_cut: false, scanned: found.scanned, next: found.next }))
        };
        self.caches.searches.get_or_refresh(search, QUERY_WAIT, find).await
    }
}
