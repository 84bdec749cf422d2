//! Lists of messages, small enough to be kept for the next look.

use std::sync::Arc;

use super::{Console, PATIENCE};
use crate::broker::error::BrokerResult;
use crate::broker::inspect::messages::{ListedMessage, MessageFilter};
use crate::broker::inspect::search::{Resume, Search};

/// Bytes of a payload that a list keeps.
const START_BYTES: usize = 700;

/// One page.
#[derive(Debug, Default)]
pub struct MessageList {
    /// Each with the beginning of its payload, and the size of all of that.
    pub messages: Vec<(ListedMessage, Option<usize>)>,
    /// Of a listing: it ended at a bound.
    pub is_cut: bool,
    /// Of a search: how many messages it looked at.
    pub looked_at: i64,
    /// Of a search: where it would go on.
    pub next: Option<Resume>,
}

fn shortened(mut message: ListedMessage) -> (ListedMessage, Option<usize>) {
    message.cursors = Arc::default();
    message.frame.iter_mut().for_each(|frame| frame.headers = None);
    let size = message.frame.as_mut().and_then(|frame| frame.payload.as_mut()).map(|payload| {
        let start = payload.iter().take(START_BYTES).copied().collect();
        std::mem::replace(payload, start).len()
    });
    (message, size)
}

impl Console {
    /// The newest messages.
    pub async fn messages(&self, filter: &MessageFilter) -> BrokerResult<Option<Arc<MessageList>>> {
        let (inspection, asked) = (self.inspection.clone(), filter.clone());
        let find = async move {
            let page = inspection.list_messages(&asked).await?;
            let messages = page.messages.into_iter().map(shortened).collect();
            Ok(Arc::new(MessageList { messages, is_cut: page.is_cut, ..MessageList::default() }))
        };
        // The window moves with the clock; the question stays the same.
        let question = MessageFilter {
            from: Default::default(),
            to: chrono::DateTime::UNIX_EPOCH + (filter.to - filter.from),
            ..filter.clone()
        };
        self.messages.ask(&question, PATIENCE, find).await
    }

    /// What a search finds.
    pub async fn search(&self, search: &Search) -> BrokerResult<Option<Arc<MessageList>>> {
        let (inspection, asked) = (self.inspection.clone(), search.clone());
        let find = async move {
            let found = inspection.search(&asked).await?;
            let messages = found.messages.into_iter().map(shortened).collect();
            Ok(Arc::new(MessageList { messages, is_cut: false, looked_at: found.looked_at, next: found.next }))
        };
        self.searches.ask(search, PATIENCE, find).await
    }
}
