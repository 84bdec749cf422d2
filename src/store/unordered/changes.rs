//! Applies the acks of single messages: locks their deliveries, finishes or releases them, and stores dead letters.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use uuid::Uuid;

use super::DURING;
use crate::ids::{GroupId, PartitionId};
use crate::store::cursors::acks::advances::OnLocked;
use crate::store::cursors::acks::last_errors::LastError;
use crate::store::cursors::acks::letters::FiledLetter;
use crate::store::error::{StoreResult, Timed};
use crate::store::messages::segments::AppendTx;
use crate::store::row_addresses::RowAddress;
use crate::store::statement::sql_file;
use crate::store::transaction::file_letters;
use crate::store::{Connection, Store};

/// Identifies one delivery of a message to a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, sqlx::FromRow)]
pub struct DeliveryKey {
    #[sqlx(rename = "partition_id", try_from = "i64")]
    pub partition: PartitionId,
    #[sqlx(rename = "group_id", try_from = "i32")]
    pub group: GroupId,
    pub log_offset: i64,
    pub lease_id: Uuid,
}

/// What an ack does to a delivery.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// The message was completed or given up.
    Finish,
    /// The message is delivered again after `wait`. A charge counts against `retryLimit`.
    Postpone { wait: Duration, is_charged: bool },
    /// The consumer has not started the message. It is delivered again after `wait`, and this delivery counts
    /// neither as an attempt nor against `maxRatePerPartition`.
    HandBack { wait: Duration },
    /// The ack does not name the message, but ends its lease, and the delivery is not counted. This is skipped if the
    /// delivery is locked or has changed.
    Release,
}

/// The writes of one request, which are applied together or not at all.
#[derive(Debug, Default)]
pub struct DeliveryChanges {
    pub actions: Vec<(DeliveryKey, Action)>,
    pub letters: Vec<FiledLetter>,
    /// Whether other messages may wait for one of these, as in `LeasedMessage::is_awaited`.
    pub is_awaited: bool,
    /// The new last errors of postponed messages, by their index in `actions`.
    pub errors: BTreeMap<usize, LastError>,
}

/// Why a request's changes cannot be applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Obstacle {
    /// A message is no longer under its lease.
    Ended,
    /// Another transaction has locked a delivery.
    Locked,
}

#[derive(sqlx::FromRow)]
struct LockedRow {
    #[sqlx(flatten)]
    key: DeliveryKey,
    address: Option<RowAddress>,
}

/// The deliveries that one database transaction has locked, and the changes that it has accepted for them.
#[derive(Debug, Default)]
pub struct LockedDeliveries<'a> {
    rows: HashMap<DeliveryKey, Option<RowAddress>>,
    accepted: Vec<(RowAddress, Action)>,
    letters: Vec<&'a FiledLetter>,
    /// One entry per accepted change, up to the last that has an error.
    errors: Vec<Option<Vec<u8>>>,
}

impl<'a> LockedDeliveries<'a> {
    async fn lock(
        tx: &mut Connection,
        requests: &[&DeliveryChanges],
        on_locked: OnLocked,
    ) -> StoreResult<LockedDeliveries<'a>> {
        let keys: Vec<DeliveryKey> =
            requests.iter().flat_map(|changes| &changes.actions).map(|(key, _)| *key).collect();
        if keys.is_empty() {
            return Ok(LockedDeliveries::default());
        }
        let rows: Vec<LockedRow> = sqlx::query_as(sql_file!("lock"))
            .bind(keys.iter().map(|key| key.partition.0).collect::<Vec<_>>())
            .bind(keys.iter().map(|key| key.group.0).collect::<Vec<_>>())
            .bind(keys.iter().map(|key| key.log_offset).collect::<Vec<_>>())
            .bind(keys.iter().map(|key| key.lease_id).collect::<Vec<_>>())
            .bind((on_locked != OnLocked::Wait).then_some("100ms"))
            .fetch_all(tx)
            .timed(DURING)
            .await?;
        Ok(LockedDeliveries {
            rows: rows.into_iter().map(|row| (row.key, row.address)).collect(),
            ..Default::default()
        })
    }

    /// Returns what prevents these changes, given those that were accepted before.
    pub fn obstacle(&self, changes: &DeliveryChanges) -> Option<Obstacle> {
        let mut named = changes.actions.iter().filter(|(_, action)| *action != Action::Release);
        named.find_map(|(key, _)| match self.rows.get(key) {
            None => Some(Obstacle::Ended),
            Some(None) => Some(Obstacle::Locked),
            Some(Some(_)) => None,
        })
    }

    pub fn accept(&mut self, changes: &'a DeliveryChanges) {
        for (nth, (key, action)) in changes.actions.iter().enumerate() {
            let Some(address) = self.rows.remove(key).flatten() else { continue };
            if let Some(error) = changes.errors.get(&nth) {
                self.errors.resize(self.accepted.len(), None);
                self.errors.push(Some(error.pack()));
            }
            self.accepted.push((address, *action));
        }
        self.letters.extend(&changes.letters);
    }

    async fn write(self, tx: &mut Connection) -> StoreResult<bool> {
        if self.accepted.is_empty() {
            return Ok(false);
        }
        if !self.letters.is_empty() {
            file_letters(tx, &self.letters).await?;
        }
        let wait_seconds = |action: &Action| match action {
            Action::Finish => None,
            Action::Postpone { wait, .. } | Action::HandBack { wait } => Some(wait.as_secs_f64()),
            // These come before the failed message, or the consumer would skip them again when it fails again.
            Action::Release => Some(-0.001),
        };
        let actions = || self.accepted.iter().map(|(_, action)| action);
        let query = sqlx::query(sql_file!("change"))
            .bind(self.accepted.iter().map(|(address, _)| *address).collect::<Vec<_>>())
            .bind(actions().map(wait_seconds).collect::<Vec<_>>())
            .bind(
                actions().map(|action| matches!(action, Action::Postpone { is_charged: true, .. })).collect::<Vec<_>>(),
            );
        let uncounted = actions().map(|action| matches!(action, Action::HandBack { .. } | Action::Release));
        let uncounted: Vec<bool> = uncounted.collect();
        let unstarted: Vec<bool> = actions().map(|action| matches!(action, Action::HandBack { .. })).collect();
        query.bind(&self.errors).bind(uncounted).bind(unstarted).execute(tx).timed(DURING).await.map(|_| true)
    }
}

impl AppendTx {
    /// Locks the deliveries that these requests change, without waiting. Runs no statement if there are none.
    pub async fn lock_deliveries<'a>(&mut self, requests: &[&DeliveryChanges]) -> StoreResult<LockedDeliveries<'a>> {
        LockedDeliveries::lock(&mut self.tx, requests, OnLocked::Wait).await
    }

    /// Writes the accepted changes, and returns whether there were any.
    pub async fn write_deliveries(&mut self, locked: LockedDeliveries<'_>) -> StoreResult<bool> {
        locked.write(&mut self.tx).await
    }
}

impl Store {
    /// Durably applies the requests in order, in one transaction. Returns the obstacle of each request that wrote nothing.
    ///
    /// Releasing a message locks its cursor. Without [`OnLocked::Wait`], that wait ends with a lock timeout after 100 ms.
    pub async fn change_deliveries(
        &self,
        requests: &[Arc<DeliveryChanges>],
        on_locked: OnLocked,
    ) -> StoreResult<Vec<Option<Obstacle>>> {
        let requests: Vec<&DeliveryChanges> = requests.iter().map(Arc::as_ref).collect();
        let mut tx = self.pool.begin().timed(DURING).await?;
        let mut locked = LockedDeliveries::lock(&mut tx, &requests, on_locked).await?;
        let mut obstacles = Vec::with_capacity(requests.len());
        for changes in requests {
            let obstacle = locked.obstacle(changes);
            if obstacle.is_none() {
                locked.accept(changes);
            }
            obstacles.push(obstacle);
        }
        if locked.write(&mut tx).await? {
            tx.commit().timed("ack").await?;
        } else {
            tx.rollback().timed(DURING).await?;
        }
        Ok(obstacles)
    }
}

/// Deletes a group's deliveries in `partitions` that lie beyond its cursor, after a seek has moved that or a removal has deleted it.
/// Call this in the same transaction. It is a separate statement, so that it sees the rows of a pop that had the cursor locked.
pub(in crate::store) async fn delete_abandoned(
    tx: &mut Connection,
    group: GroupId,
    partitions: &[i64],
) -> StoreResult<()> {
    let sql = "DELETE FROM queen.deliveries WHERE ctid = ANY (ARRAY (SELECT d.ctid FROM unnest($1::bigint[]) AS u (id), \
         LATERAL (SELECT ctid FROM queen.deliveries WHERE partition_id = u.id AND group_id = $2 AND log_offset > coalesce((SELECT handed_out \
           FROM queen.log_consumers WHERE partition_id = u.id AND group_id BETWEEN $2 AND $2 ORDER BY group_id DESC LIMIT 1), -1) \
           OFFSET 0) d))";
    sqlx::query(sql).bind(partitions).bind(group.0).execute(tx).timed(DURING).await.map(drop)
}
