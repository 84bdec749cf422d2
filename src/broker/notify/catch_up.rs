//! Catches up with commits that no broker has announced.
//!
//! A commit can take effect long after its broker has given up on it or crashed, for example when a synchronous standby
//! returns. One rule covers pushes, acks, seeks and all other changes. Whenever a response or a notification may have
//! been lost, the broker lists the brokers' transactions that are still running. It then reads its state from the
//! database again, and repeats that each time one of those transactions has ended.

use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::sleep;

use super::message::Notification;
use super::peers::Peers;

/// Only transactions of this age are listed, so that the normal traffic causes no further scans.
const SLOW_AFTER: Duration = Duration::from_millis(200);
/// Longer than `SLOW_AFTER`, so that a statement has ended or is listed this long after its response was lost.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

impl Peers {
    /// Runs until it is dropped.
    pub async fn run_catch_up(&self) {
        let inner = &self.inner;
        let lost = inner.store.generation().lost_commits();
        let mut settled = *lost.settled().borrow();
        let (mut seen, mut running) = (settled, Vec::new());
        loop {
            let is_requested = tokio::select! {
                () = inner.missed.notified() => true,
                () = lost.reported_after(seen) => false,
                () = sleep(POLL_INTERVAL), if !running.is_empty() => false,
            };
            let is_lost = std::mem::replace(&mut seen, lost.reported()) < seen;
            if is_lost {
                sleep(POLL_INTERVAL).await;
            }
            let mut slow = self.slow_transactions().await;
            let has_changed = is_lost || running.iter().any(|transaction| !slow.contains(transaction));
            slow.retain(|transaction| is_requested || is_lost || running.contains(transaction));
            running = slow;
            if has_changed {
                self.forget_catalog();
            }
            if has_changed || is_requested {
                self.ready().rescans.everything();
                inner.is_catching_up.store(false, Ordering::Release);
            }
            if has_changed && settled < seen {
                inner.outbox.enqueue(Notification::CommitLost);
                if running.is_empty() {
                    settled = seen;
                }
                lost.set_settled(settled);
            }
        }
    }

    /// Waits for the end of an outage, during which the spool needs the cached queues.
    async fn slow_transactions(&self) -> Vec<String> {
        loop {
            match self.inner.store.transactions_older_than(SLOW_AFTER).await {
                Ok(slow) => return slow,
                Err(error) if error.may_succeed_later() => sleep(POLL_INTERVAL).await,
                Err(error) => {
                    tracing::warn!(%error, "could not list running transactions; a late commit is found by the periodic scan");
                    return Vec::new();
                }
            }
        }
    }
}
