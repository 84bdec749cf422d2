//! Receipt handles, which name one receive of one message.
//!
//! The checksum keeps a damaged handle from naming another message. It is no protection against forgery, which gains
//! nothing: the broker applies a receipt only within the caller's queue.

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use uuid::Uuid;
use xxhash_rust::xxh3::xxh3_64;

use crate::broker::sqs::receipts::Receipt;
use crate::ids::{IdSpace, LeaseId, Offset, QueueId};

/// The first byte. It also keeps a handle from starting with a hyphen, which a command line would read as a flag.
const VERSION: u8 = 1;
/// The limit for offsets and times in a handle. Larger ones could overflow in a statement that other requests share.
const NUMBER_MAX: i64 = 1 << 56;

pub fn encode(ids: IdSpace, queue: QueueId, receipt: Receipt) -> String {
    let mut bytes = Vec::with_capacity(69);
    bytes.push(VERSION);
    for id in [ids.queue(queue), ids.partition(receipt.partition), receipt.lease.0] {
        bytes.extend(id.into_bytes());
    }
    bytes.extend(receipt.offset.0.to_be_bytes());
    bytes.extend(receipt.received_micros.to_be_bytes());
    bytes.extend(checksum(&bytes));
    URL_SAFE_NO_PAD.encode(bytes)
}

/// Returns `None` if the handle is malformed or belongs to another queue.
pub fn decode(ids: IdSpace, queue: QueueId, handle: &str) -> Option<Receipt> {
    let bytes = URL_SAFE_NO_PAD.decode(handle).ok()?;
    let (content, _) = bytes.split_last_chunk::<4>().filter(|(content, sum)| checksum(content) == **sum)?;
    let rest = content.strip_prefix(&[VERSION])?.strip_prefix(ids.queue(queue).as_bytes())?;
    let (partition, rest) = rest.split_first_chunk::<16>()?;
    let (lease, rest) = rest.split_first_chunk::<16>()?;
    let (offset, received) = rest.split_at_checked(8)?;
    Some(Receipt {
        partition: ids.partition_of(Uuid::from_bytes(*partition))?,
        offset: Offset(number(offset)?),
        lease: LeaseId(Uuid::from_bytes(*lease)),
        received_micros: number(received)?,
    })
}

fn number(bytes: &[u8]) -> Option<i64> {
    Some(i64::from_be_bytes(bytes.try_into().ok()?)).filter(|number| (0..NUMBER_MAX).contains(number))
}

fn checksum(content: &[u8]) -> [u8; 4] {
    (xxh3_64(content) as u32).to_be_bytes()
}
