//! Sends this broker's notifications.

use std::time::{Duration, Instant};

use tokio_util::sync::CancellationToken;

use super::message::{Details, Notification, Urgency};
use super::peers::Peers;
use super::presence::BEAT_EVERY;
use crate::broker::error::BrokerResult;

/// How often the broker checks whether a heartbeat or a report of its waiting pops is due.
const REVIEW_EVERY: Duration = Duration::from_millis(250);
/// How long a stopping broker tries to send its remaining notifications.
const FINAL_SEND_TIMEOUT: Duration = Duration::from_secs(1);
/// Reports of acks that fill no notification are sent this often on average, so that they cost no more than heartbeats.
const RELAY_INTERVAL: Duration = BEAT_EVERY;
/// After a quiet time, this much of that allowance can be used at once, so that a new worker's batches adapt quickly.
const RELAY_BURST: Duration = Duration::from_secs(16);
/// Routine notifications alone cause a statement this often on average, and wait no longer than this.
const ROUTINE_INTERVAL: Duration = Duration::from_millis(20);
/// After a quiet time, this much of that allowance can be used at once, so that a light load delays no notification.
const ROUTINE_BURST: Duration = Duration::from_millis(200);

impl Peers {
    /// Reports acks to the brokers that sized their batches, until `stop`.
    pub(in crate::broker) async fn run_ack_relay(&self, stop: &CancellationToken) -> BrokerResult<()> {
        let mut used_until = Instant::now();
        loop {
            let now = Instant::now();
            let earliest = now + used_until.saturating_duration_since(now + RELAY_BURST);
            let taken = stop.run_until_cancelled(self.inner.memory.pacing.relay().take(earliest)).await;
            let Some(acks) = taken else { return Ok(()) };
            let now = Instant::now();
            used_until = used_until.clamp(now, now + RELAY_BURST) + RELAY_INTERVAL;
            if self.inner.memory.ready.has_peers() {
                self.inner.outbox.enqueue_with(Notification::Beat, Details { acks, ..Details::default() });
            }
        }
    }

    /// Sends queued notifications until `stop`. One statement runs at a time, and notifications queued meanwhile go
    /// with the next. While other brokers are known, an idle broker sends a heartbeat every second.
    pub async fn run_sender(&self, stop: &CancellationToken) -> BrokerResult<()> {
        let (ready, outbox) = (&self.inner.memory.ready, &self.inner.outbox);
        let (mut sent_at, mut reviewed_at) = (Instant::now(), Instant::now());
        let mut used_until = Instant::now();
        while !stop.is_cancelled() {
            let began = Instant::now();
            if self.send().await {
                sent_at = Instant::now();
                used_until = used_until.clamp(began, began + ROUTINE_BURST) + ROUTINE_INTERVAL;
            }
            let routine = async {
                let delay = used_until.saturating_duration_since(Instant::now() + ROUTINE_BURST);
                if !delay.is_zero() {
                    tokio::time::sleep(delay).await;
                }
                outbox.filled(Urgency::Routine).await;
            };
            let is_idle = tokio::select! {
                () = stop.cancelled() => break,
                () = outbox.filled(Urgency::Urgent) => false,
                () = routine => false,
                () = ready.peers.needed.notified() => false,
                () = tokio::time::sleep(REVIEW_EVERY) => true,
            };
            if ready.has_peers() && reviewed_at.elapsed() >= REVIEW_EVERY {
                reviewed_at = Instant::now();
                if (ready.peers.demand.review_reports(&ready.groups) || sent_at.elapsed() >= BEAT_EVERY) && is_idle {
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
                self.ready().peers.demand.take_reports(&self.ready().groups);
                self.inner.outbox.enqueue_with(Notification::Beat, Details { is_last: true, ..Details::default() });
                self.send().await;
            };
            let _ = tokio::time::timeout(FINAL_SEND_TIMEOUT, sending).await;
        }
    }

    /// Returns whether there was anything to send.
    async fn send(&self) -> bool {
        let (ready, store) = (&self.inner.memory.ready, &self.inner.store);
        let payloads =
            self.inner.outbox.take(&ready.peers.take_offers(), || ready.peers.demand.take_reports(&ready.groups));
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
