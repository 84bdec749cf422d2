//! Counts the statements that may commit without the broker learning of it. `broker/notify/catch_up.rs` handles them.

use tokio::sync::watch;

#[derive(Debug, Default)]
pub struct LostCommits {
    reported: watch::Sender<u64>,
    /// The statements up to this number have ended, and the broker has caught up with them.
    settled: watch::Sender<u64>,
}

impl LostCommits {
    /// Reports a statement with an unknown outcome, and returns its number.
    pub fn report(&self) -> u64 {
        self.reported.send_modify(|count| *count += 1);
        self.reported()
    }

    pub fn reported(&self) -> u64 {
        *self.reported.borrow()
    }

    /// Waits until more than `seen` statements have been reported.
    pub async fn reported_after(&self, seen: u64) {
        // This cannot fail, because `self` owns the sender.
        let _ = self.reported.subscribe().wait_for(|count| *count > seen).await;
    }

    /// The number up to which all statements have ended. The receiver also wakes when only some later ones have.
    pub fn settled(&self) -> watch::Receiver<u64> {
        self.settled.subscribe()
    }

    pub fn set_settled(&self, number: u64) {
        self.settled.send_replace(number);
    }
}
