//! Deletes received messages, and changes their visibility.

use chrono::DateTime;

use crate::ids::{GroupId, LeaseId, Offset, PartitionId};
use crate::store::Store;
use crate::store::database::pool::Purpose;
use crate::store::error::{During, StoreResult, Timed};

/// Identifies one receive of one message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Receipt {
    pub partition: PartitionId,
    pub offset: Offset,
    pub lease: LeaseId,
    /// The database's time of the receive, since the Unix epoch.
    pub received_micros: i64,
}

#[derive(Clone, Copy, Debug)]
pub struct ReceiptChange {
    pub receipt: Receipt,
    /// For how long from now the message is hidden. `None` deletes it.
    pub visibility_seconds: Option<u32>,
}

#[derive(Debug)]
pub struct GroupChanges {
    pub group: GroupId,
    /// Whether a receipt is valid only until its message becomes visible.
    pub in_order: bool,
    pub changes: Vec<ReceiptChange>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::EnumString)]
#[strum(serialize_all = "snake_case")]
pub enum ReceiptOutcome {
    Applied,
    /// The message was already deleted, purged or redriven.
    Gone,
    /// The message still exists, but the receipt gives no right to it.
    Expired,
    /// The message would be hidden for more than 12 hours after the receive.
    TooLong,
    /// Another transaction has locked the message.
    Locked,
}

impl Store {
    /// Durably applies the changes of several groups in one statement, and returns the outcome of each change in order.
    pub async fn change_received(&self, groups: &[GroupChanges]) -> StoreResult<Vec<ReceiptOutcome>> {
        let (mut changes, mut starts, mut ends) = (Vec::<ReceiptChange>::new(), Vec::new(), Vec::new());
        for group in groups {
            starts.push(changes.len() as i32 + 1);
            changes.extend(&group.changes);
            ends.push(changes.len() as i32);
        }
        let receipts = || changes.iter().map(|change| change.receipt);
        // A client can forge any time, and one outside PostgreSQL's range would fail the whole statement.
        let time =
            |receipt: Receipt| DateTime::from_timestamp_micros(receipt.received_micros.max(0)).unwrap_or_default();
        let seconds = |change: &ReceiptChange| {
            change.visibility_seconds.map(|seconds| i32::try_from(seconds).unwrap_or(i32::MAX))
        };
        let mut connection = self.pool.checkout_for(Purpose::Acks).await.during("ack flush")?;
        let sql = "SELECT lo - 1 + r.entry, r.outcome \
             FROM unnest($1::int[], $2::boolean[], $3::int[], $4::int[]) AS u (reader, in_order, lo, hi), \
               queen.change_received(reader, in_order, ($5::bigint[])[lo:hi], ($6::bigint[])[lo:hi], ($7::uuid[])[lo:hi], \
                 ($8::timestamptz[])[lo:hi], ($9::int[])[lo:hi]) r";
        let refused: Vec<(i32, String)> = sqlx::query_as(sql)
            .bind(groups.iter().map(|changes| changes.group.0).collect::<Vec<_>>())
            .bind(groups.iter().map(|changes| changes.in_order).collect::<Vec<_>>())
            .bind(starts)
            .bind(ends)
            .bind(receipts().map(|receipt| receipt.partition.0).collect::<Vec<_>>())
            .bind(receipts().map(|receipt| receipt.offset.0).collect::<Vec<_>>())
            .bind(receipts().map(|receipt| receipt.lease.0).collect::<Vec<_>>())
            .bind(receipts().map(time).collect::<Vec<_>>())
            .bind(changes.iter().map(seconds).collect::<Vec<_>>())
            .fetch_all(&mut connection)
            .timed("ack flush")
            .await?;
        let mut outcomes = vec![ReceiptOutcome::Applied; changes.len()];
        for (entry, text) in refused {
            if let Some(outcome) = usize::try_from(entry - 1).ok().and_then(|nth| outcomes.get_mut(nth)) {
                *outcome = text.parse().unwrap_or(ReceiptOutcome::Expired);
            }
        }
        Ok(outcomes)
    }
}
