//! Sends this broker's notifications.

use std::time::{Duration, Instant};

use tokio_util::sync::CancellationToken;

use super::message::{Details, Notification};
use super::peers::Peers;
use super::presence::BEAT_EVERY;
use crate::broker::error::BrokerResult;

/// How often the broker checks whether a heartbeat or a report of its waiting pops is due.
const REVIEW_EVERY: Duration = Duration::from_millis(250);
/// How long a stopping broker tries to send its remaining notifications.
const FINAL_SEND_TIMEOUT: Duration = Duration::from_secs(1);

impl Peers {
    /// Sends queued notifications until `stop`. One statement runs at a time, and notifications queued meanwhile go
    /// with the next. While other brokers are known, an idle broker sends a heartbeat every second.
    pub async fn run_sender(&self, stop: &CancellationToken) -> BrokerResult<()> {
        let (ready, outbox) = (&self.inner.memory.ready, &self.inner.outbox);
        let (mut sent_at, mut reviewed_at) = (Instant::now(), Instant::now());
        while !stop.is_cancelled() {
            if self.send().await {
                sent_at = Instant::now();
            }
            let is_idle = tokio::select! {
                () = stop.cancelled() => break,
                () = outbox.filled() => false,
                () = ready.wait_for_offer() => false,
                () = tokio::time::sleep(REVIEW_EVERY) => true,
            };
            if ready.has_peers() && reviewed_at.elapsed() >= REVIEW_EVERY {
                reviewed_at = Instant::now();
                if (ready.review_demand() || sent_at.elapsed() >= BEAT_EVERY) && is_idle {
                    outbox.enqueue(Notification::Beat);
                }
            }
        }
        let _ = tokio::time::timeout(FINAL_SEND_TIMEOUT, self.send()).await;
        Ok(())
    }

    /// Tells the other brokers that this one has announced all its commits, so that they need not scan after it has
    /// gone. Call this only when nothing can commit any more.
    pub async fn announce_stop(&self) {
        let lost = self.inner.store.generation().lost_commits();
        let is_settled = *lost.settled().borrow() >= lost.reported();
        if is_settled && self.inner.memory.ready.has_peers() {
            let sending = async {
                self.send().await;
                // Nothing may follow the last notification.
                self.inner.memory.ready.take_demand_reports();
                self.inner.outbox.enqueue_with(Notification::Beat, Details { is_last: true, ..Details::default() });
                self.send().await;
            };
            let _ = tokio::time::timeout(FINAL_SEND_TIMEOUT, sending).await;
        }
    }

    /// Returns whether there was anything to send.
    async fn send(&self) -> bool {
        let (ready, store) = (&self.inner.memory.ready, &self.inner.store);
        let payloads = self.inner.outbox.take(&ready.take_offers(), || ready.take_demand_reports());
        if payloads.is_empty() {
            return false;
        }
        let began = Instant::now();
        match store.notify(self.id(), &payloads).await {
            Ok(()) => {
                self.inner.presence.lock().on_sent(began, Instant::now());
                metrics::counter!(crate::metrics::PEER_NOTIFICATIONS_SENT).increment(payloads.len() as u64);
            }
            Err(error) => {
                metrics::counter!(crate::metrics::PEER_NOTIFICATIONS_LOST).increment(payloads.len() as u64);
                // A full notification queue has also rolled back the copies that the other brokers poll.
                let is_stored = !error.is_connection() && store.store_notifications(self.id(), &payloads).await.is_ok();
                tracing::debug!(%error, is_stored, "could not send notifications; the other brokers will query for the changes");
            }
        }
        true
    }
}
