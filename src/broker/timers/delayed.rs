//! Turns a pushed message with `delayMs` or `deliverAt` into a timer, as the SQL function `queen.push` does.

use chrono::{DateTime, TimeDelta, Utc};
use uuid::Uuid;

use super::{Operation, Replaces, TimerMessage, TimerName};
use crate::broker::push::PushItem;

/// When a pushed message is due.
#[derive(Clone, Copy, Debug)]
pub enum Delay {
    For(TimeDelta),
    /// A time in the past means now.
    Until(DateTime<Utc>),
}

impl Delay {
    /// Returns the operation that schedules `item`. It is due `nth` microseconds later than requested, which keeps
    /// messages with the same delay in their order.
    pub fn schedule(self, item: &PushItem<'_>, nth: usize) -> Operation {
        let (starts_at, delay) = match self {
            Delay::For(delay) => (None, delay),
            Delay::Until(at) => (Some(at), TimeDelta::zero()),
        };
        let message = TimerMessage {
            partition: item.partition.to_owned(),
            txn: item.transaction_id.unwrap_or_default().to_owned(),
            message_id: Uuid::nil(),
            producer_sub: None,
            payload: item.payload.to_vec(),
            is_zstd: false,
            is_encrypted: false,
            came_encrypted: false,
            repeat: None,
            headers: item.headers.map(str::to_owned),
            deduplicates: item.transaction_id.is_some(),
        };
        Operation::Schedule {
            name: TimerName { queue: item.queue.to_owned(), key: format!("push-{}", Uuid::now_v7()) },
            message,
            delay: Some(delay + TimeDelta::microseconds(nth as i64)),
            starts_at,
            unpacked_bytes: 0,
            replaces: Replaces::Own,
            keeps_kind: false,
            request_id: None,
        }
    }
}
