//! Finishes acks that applications made with `queen.ack`.
//!
//! The SQL function has already moved the cursor, and recorded the ack in `queen.staged_acks`. This module wakes
//! waiting consumers, and stores any dead letters that the ack produced.
//!
//! The retry delay is read from the cursor and not from the staged row, because a seek may have ended the delay.

use uuid::Uuid;

use super::letters::StagedLetters;
use super::{PollState, StagedWork};
use crate::broker::ack::last_errors::seal_all;
use crate::broker::ack::outcome::Change;
use crate::broker::ack::pacing::Progress;
use crate::broker::activity::totals::Count;
use crate::broker::error::BrokerResult;
use crate::broker::ready::Release;
use crate::metrics as names;
use crate::store::cursors::acks::last_errors::ErrorWrite;
use crate::store::staged::{ROWS_MAX, StagedAck, StagingConnection};

impl StagedWork {
    /// Reads the new acks that applications made with the SQL function `queen.ack`, and tells all brokers which leases
    /// those acks released. Returns whether there were new acks, or more dead letters are waiting.
    pub(super) async fn announce_acks(
        &self,
        desk: &mut StagingConnection,
        state: &mut PollState,
        mut may_have_acks: bool,
        is_full_scan: bool,
    ) -> BrokerResult<bool> {
        let (mut any, mut has_dead_letters) = (false, is_full_scan);
        while may_have_acks {
            let acks = desk.take_acks(state.since.as_ref()).await?;
            any |= !acks.is_empty();
            if any {
                metrics::counter!(names::STAGED_ACKS).increment(acks.len() as u64);
            }
            if let Err(error) = self.store_errors(&acks).await {
                tracing::warn!(%error, "could not store the last errors from queen.ack");
            }
            for ack in &acks {
                has_dead_letters |= ack.redelivers && ack.completed > 0;
                self.ack.settled(ack.partition, change_of(ack));
                self.count_ack(ack);
                self.record_progress(ack);
            }
            may_have_acks = acks.len() >= ROWS_MAX;
        }
        // One page at a time, so that many dead letters do not hold up pushes and acks.
        if let Some(after) = state.letters_after.or(has_dead_letters.then_some(Uuid::nil())) {
            let letters = StagedLetters {
                store: &self.store,
                encryption: &self.encryption,
                memory: &self.memory,
                activity: &self.activity,
            };
            state.letters_after = letters.store_page(None, None, after).await.unwrap_or_else(|error| {
                tracing::warn!(%error, "could not store the dead letters from queen.ack; will retry");
                None
            });
        }
        Ok(any || state.letters_after.is_some())
    }

    /// The application's transaction has renewed the lease itself (`queen.renew_acked_lease`).
    fn record_progress(&self, ack: &StagedAck) {
        let progress = Progress {
            acked: ack.completed.max(1) as i64,
            has_released: ack.is_over,
            has_failed: ack.redelivers,
            ..Progress::default()
        };
        self.pacing.record(ack.lease_id, &progress);
    }

    /// Encrypts and stores the errors of nacks on encrypted queues.
    async fn store_errors(&self, acks: &[StagedAck]) -> BrokerResult<()> {
        let mut writes = Vec::new();
        for ack in acks {
            let (partition, group, replaces) = (ack.partition, ack.group, Some(ack.lease_id));
            writes.extend(ack.error.clone().map(|error| ErrorWrite { partition, group, error, replaces }));
        }
        if !writes.is_empty() {
            let queues = self.store.queues_encrypting_errors(&writes).await?;
            seal_all(&self.encryption, &queues, &mut writes);
            self.store.write_errors(&writes).await?;
        }
        Ok(())
    }

    fn count_ack(&self, ack: &StagedAck) {
        let (completed, failed) = if ack.redelivers { (0, 1) } else { (ack.completed, 0) };
        self.activity.count(Count::AckSuccess, completed);
        self.activity.count(Count::AckFailed, failed);
        self.activity.acked(ack.group, completed, failed);
    }
}

/// Returns the effect that an ack made in SQL had on its lease. Its staged row does not say whether other messages wait for it.
fn change_of(ack: &StagedAck) -> Change {
    let release = match (ack.redelivers, ack.lease_id.is_unordered()) {
        (true, _) => Release::ENDED,
        (false, true) => Release::acked(true),
        (false, false) => Release::Finished(Some(ack.lease_id.mark())),
    };
    Change {
        group: ack.group,
        holder: Some(ack.lease_id),
        release: (ack.is_over || ack.lease_id.is_unordered()).then_some(release),
    }
}
