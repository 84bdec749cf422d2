//! Handles ack requests that name a lease on an unordered queue.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::{StreamExt, stream};

use super::named::NamedAck;
use super::plan::Fate;
use super::{Unordered, announcements};
use crate::broker::ack::outcome::Change;
use crate::broker::ack::plan::{Call, ItemGroup};
use crate::broker::ack::resolve::Settled;
use crate::broker::ack::statements::PER_CALLER_MAX;
use crate::broker::ack::statements::requests::HashesOf;
use crate::broker::ack::status::AckStatus;
use crate::broker::ack::{AckError, AckItem, AckItemResult, Acked, Fast, PresentedLease, run_detached};
use crate::broker::concurrency::memory::Held;
use crate::broker::error::{BrokerError, BrokerResult};
use crate::ids::{GroupId, LeaseId, Offset, PartitionId, TransactionHash};
use crate::store::StoreError;
use crate::store::messages::segments::Span;
use crate::store::unordered::changes::Obstacle;

/// How long an ack retries while an application's open `queen.ack` has locked one of its messages.
const LOCKED_TIMEOUT: Duration = Duration::from_secs(2);
/// An id that is not under its lease is looked for among the finished messages this close to the lease.
const NEAR_OFFSETS: i64 = 1024;

impl Unordered {
    /// Applies acks on both kinds of queue, like `AckPipeline::ack`.
    pub async fn ack(&self, group_name: &str, items: Vec<AckItem>, held: Held) -> Vec<AckItemResult> {
        let (unordered, count) = (self.clone(), items.len());
        let call = Call { group_name: group_name.into(), items };
        run_detached(count, held, async move { unordered.run(&call).await }).await
    }

    async fn run(&self, call: &Call) -> Vec<AckItemResult> {
        let mut plan = crate::broker::ack::plan::plan(call, self.store.ids());
        let mut by_lease: HashMap<LeaseId, Vec<ItemGroup>> = HashMap::new();
        for group in plan.lanes.iter_mut().flat_map(|lane| lane.extract_if(.., |group| group.lease.is_unordered())) {
            if let PresentedLease::Id(lease) = group.lease {
                by_lease.entry(lease).or_default().push(group);
            }
        }
        plan.lanes.retain(|lane| !lane.is_empty());
        let partitions: Vec<_> = by_lease.values().flatten().map(|group| group.partition).collect();
        let leases: Vec<_> = by_lease.into_iter().map(|(lease, groups)| self.ack_lease(call, lease, groups)).collect();
        let settled =
            self.ack.together(&partitions, stream::iter(leases).buffer_unordered(PER_CALLER_MAX).concat()).await;
        self.ack.complete(call, plan, settled).await
    }

    async fn ack_lease(&self, call: &Call, lease: LeaseId, groups: Vec<ItemGroup>) -> Vec<(ItemGroup, Settled)> {
        let tried = futures_util::future::join_all(groups.iter().map(|group| self.ack.try_fast(call, group))).await;
        let (mut done, mut open, mut in_doubt) = (Vec::new(), Vec::new(), false);
        for (group, fast) in groups.into_iter().zip(tried) {
            match fast {
                Fast::Finished(_, settled) => done.push((group, settled)),
                Fast::Resolve { in_doubt: may_have_committed } => {
                    in_doubt |= may_have_committed;
                    open.push(group);
                }
            }
        }
        if open.is_empty() {
            return done;
        }
        let started = Instant::now();
        let settled = match Box::pin(self.resolve(call, lease, &open, &mut in_doubt)).await {
            Ok(settled) => settled,
            Err(error) => {
                let error = match error {
                    _ if in_doubt => AckError::FlushFailed,
                    BrokerError::Fenced(fence) => AckError::Fenced(fence),
                    BrokerError::Conflict(text) => AckError::Transient(text.into()),
                    BrokerError::Failed(text) => AckError::Database(text.into()),
                    _ => AckError::Pool,
                };
                open.iter().map(|group| Settled::refused(group, None, error.clone())).collect()
            }
        };
        self.ack.record_resolved(started.elapsed());
        for (group, Settled { results, .. }) in open.iter().zip(&settled) {
            let continues = results.iter().all(|result| result.outcome.is_ok() && !result.lease_released);
            // A `noop` may concern an earlier message with the id of a leased one. Any other ack has left the lease.
            let message = |(item, result): (&AckItem, &AckItemResult)| {
                Some((item.transaction?, item.offset.filter(|_| result.outcome == Ok(Acked::Noop))))
            };
            let acked = continues.then(|| group.items(call).zip(results).filter_map(message).collect());
            self.ack.resolved_messages(group.partition, lease, acked);
        }
        done.extend(open.into_iter().zip(settled));
        done
    }

    /// The slow path. `in_doubt` says whether a write of these acks may have committed without a response.
    async fn resolve(
        &self,
        call: &Call,
        lease: LeaseId,
        groups: &[ItemGroup],
        in_doubt: &mut bool,
    ) -> BrokerResult<Vec<Settled>> {
        let mut acks = Vec::new();
        for group in groups {
            acks.extend(group.items(call).map(|item| NamedAck {
                partition: group.partition,
                group: &call.group_name,
                item,
            }));
        }
        let begun = Instant::now();
        let (fates, letters) = loop {
            let plan = self.plan(&[lease], &acks).await?;
            let changes = Arc::new(plan.changes);
            let written = self.ack.statements().change_deliveries(&changes).await;
            if !matches!(written, Ok(Some(_))) {
                // The caller updates the registered lease.
                for (partition, change) in announcements(&changes) {
                    self.ack.settled(partition, Change { holder: None, ..change });
                }
            }
            *in_doubt |= matches!(written, Err(StoreError::OutcomeUnknown { .. }));
            match written {
                Ok(None) => break (plan.fates, changes.letters.len()),
                Err(error) if !error.is_conflict() => return Err(error.into()),
                _ if begun.elapsed() > LOCKED_TIMEOUT => {
                    return Err(BrokerError::Conflict(
                        "another transaction is acknowledging this message; send the ack again".into(),
                    ));
                }
                Ok(Some(Obstacle::Ended)) => {}
                Ok(Some(Obstacle::Locked)) | Err(_) => tokio::time::sleep(begun.elapsed() / 2).await,
            }
        };
        metrics::counter!(crate::metrics::DEAD_LETTERS).increment(letters as u64);
        let (mut settled, mut fates) = (Vec::new(), fates.as_slice());
        for group in groups {
            let (own, rest) = fates.split_at(group.len().min(fates.len()));
            settled.push(self.results(call, group, own, *in_doubt).await);
            fates = rest;
        }
        Ok(settled)
    }

    async fn results(&self, call: &Call, group: &ItemGroup, fates: &[Fate], in_doubt: bool) -> Settled {
        let (mut id, mut search_near, mut offsets) = (None, None, Vec::new());
        for fate in fates {
            match *fate {
                Fate::Applied { group, .. } => id = Some(group),
                Fate::NotLeased { group, near, offset: None } => (id, search_near) = (Some(group), Some(near)),
                Fate::NotLeased { group, offset: Some(offset), .. } => {
                    id = Some(group);
                    offsets.push(offset.0);
                }
                Fate::NoLease => {}
            }
        }
        let finished = match id.zip(search_near) {
            Some((id, near)) => {
                let wanted = group.items(call).filter_map(|item| item.transaction).collect();
                self.finished_near(group.partition, id, near, wanted).await.unwrap_or_default()
            }
            None => HashMap::new(),
        };
        let finished_offsets = match id.filter(|_| !offsets.is_empty()) {
            Some(id) => self.finished_among(group.partition, id, &offsets).await.ok(),
            None => None,
        };
        let result = |(item, fate): (&AckItem, &Fate)| {
            let is_finished = match *fate {
                Fate::NotLeased { offset: Some(at), .. } => finished_offsets.as_ref().map(|all| all.contains(&at.0)),
                _ => item.transaction.and_then(|hash| finished.get(&hash).copied()),
            };
            let outcome = match *fate {
                Fate::Applied { is_dead_letter, .. } => Ok(Acked::Done { dlq: is_dead_letter }),
                _ if in_doubt => Err(AckError::FlushFailed),
                Fate::NoLease => Err(AckError::InvalidLease),
                Fate::NotLeased { offset: Some(_), .. } if is_finished.is_none() => Err(AckError::Pool),
                _ if is_finished.is_none() => Err(AckError::Unresolvable),
                _ if is_finished == Some(false) => Err(AckError::NotInLease),
                _ if item.status == AckStatus::Completed => Ok(Acked::Noop),
                _ => Err(AckError::AlreadyCommitted),
            };
            AckItemResult {
                outcome,
                lease_released: matches!(fate, Fate::Applied { ends_lease: true, .. }),
                conflated: None,
            }
        };
        Settled { results: group.items(call).zip(fates).map(result).collect(), group: id }
    }

    /// Returns those of the `wanted` ids that belong to a message close to the offset `near`, and whether one is finished.
    async fn finished_near(
        &self,
        partition: PartitionId,
        group: GroupId,
        near: Offset,
        wanted: HashSet<TransactionHash>,
    ) -> BrokerResult<HashMap<TransactionHash, bool>> {
        let (first, last) = (Offset((near.0 - NEAR_OFFSETS).max(0)), Offset(near.0 + NEAR_OFFSETS));
        let mut found = HashMap::new();
        for row in self.ack.statements().hashes.call(HashesOf(Span { partition, first, last })).await? {
            let hashes = TransactionHash::unpack(&row.packed).into_iter().flatten();
            found.extend((row.base.0..).zip(hashes).filter(|(_, hash)| wanted.contains(hash)));
        }
        let offsets: Vec<i64> = found.keys().copied().collect();
        let finished = self.finished_among(partition, group, &offsets).await?;
        let mut states: HashMap<TransactionHash, bool> = found.values().map(|hash| (*hash, false)).collect();
        states.extend(finished.iter().filter_map(|offset| found.get(offset)).map(|hash| (*hash, true)));
        Ok(states)
    }

    /// Returns those of `offsets` that the group has durably finished.
    async fn finished_among(
        &self,
        partition: PartitionId,
        group: GroupId,
        offsets: &[i64],
    ) -> BrokerResult<HashSet<i64>> {
        let finished = Box::pin(self.store.finished_among(partition, group, offsets)).await?;
        if !finished.is_empty() {
            self.ack.statements().await_standby().await?;
        }
        Ok(finished.into_iter().collect())
    }
}
