//! Extends the lease of `regent consume`, and tracks how long it is certain to last.
//!
//! The time is counted from the start of the last request that the broker confirmed. It therefore needs no synchronized
//! clocks, and runs out by itself when the broker cannot be reached.

use std::time::Duration;

use serde_json::json;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until, timeout};

use super::supervisor::{Deadline, GRACE, SHORT_GRACE};
use crate::cli::client::{Broker, escaped};

/// The longest pause before a failed extension is repeated.
const RETRY_INTERVAL_MAX: Duration = Duration::from_secs(1);

pub struct Lease {
    length: Duration,
    deadline: watch::Sender<Deadline>,
}

fn deadline(requested: Instant, length: Duration) -> Deadline {
    let kill = requested + length;
    Deadline { terminate: kill - GRACE.min(length / 6), kill }
}

impl Lease {
    /// A lease from a pop that was sent at `requested`.
    pub fn new(requested: Instant, length: Duration) -> Lease {
        Lease { length, deadline: watch::Sender::new(deadline(requested, length)) }
    }

    /// Returns the program's deadline once it leaves time to start one. After a long poll or a late response, that
    /// needs an extension first. Returns `None` if none succeeds.
    pub async fn confirmed(&self) -> Option<watch::Receiver<Deadline>> {
        let mut deadline = self.deadline.subscribe();
        let has_time = |deadline: &Deadline| deadline.terminate > Instant::now() + self.length / 3;
        timeout(self.length.min(GRACE), deadline.wait_for(has_time)).await.ok()?.ok()?;
        Some(deadline)
    }

    /// Terminates the program now, and kills it after `grace` at the latest.
    pub fn end(&self, grace: Duration) {
        let now = Instant::now();
        self.deadline.send_modify(|old| *old = Deadline { terminate: now, kill: old.kill.min(now + grace) });
    }

    /// Extends the lease periodically, until the broker reports that it has ended. Failed requests are repeated.
    pub async fn extend_until_lost(&self, broker: &Broker, id: &str) {
        let path = format!("/api/v1/lease/{}/extend", escaped(id));
        let (body, interval) = (json!({"seconds": self.length.as_secs()}), self.length / 3);
        let mut next = self.deadline.borrow().kill - 2 * interval;
        loop {
            sleep_until(next).await;
            let started = Instant::now();
            next = match timeout(interval, broker.post(&path, &body)).await {
                Ok(Ok(response)) if response["success"] == false => return self.end(SHORT_GRACE),
                Ok(Ok(response)) if response["success"] == true => {
                    self.deadline.send_replace(deadline(started, self.length));
                    started + interval
                }
                _ => started + RETRY_INTERVAL_MAX.min(interval / 4),
            };
        }
    }
}
