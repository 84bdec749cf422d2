//! What is spooled is judged by what was stored before, however long it has waited: the hashes must not be purged meanwhile.

use std::time::{Duration, Instant};

use crate::store::Store;

/// How often it is said that hashes are needed, for how long that counts, and how long a spool that does not run empty goes on saying so:
/// while nothing is purged, the table grows.
const KEEP_EVERY: Duration = Duration::from_secs(60);
const KEEP_FOR: Duration = Duration::from_secs(600);
const KEEP_MAX: Duration = Duration::from_secs(2 * 86_400);

/// Says so while records wait.
#[derive(Debug, Default)]
pub struct KeptHashes {
    /// Since when records wait, and when that was last said.
    waiting: Option<(Instant, Option<Instant>)>,
}

impl KeptHashes {
    /// Says it if it is time to.
    pub async fn renew(&mut self, store: &Store, records_wait: bool) {
        if !records_wait {
            self.waiting = None;
            return;
        }
        let (since, said) = self.waiting.get_or_insert((Instant::now(), None));
        if said.is_some_and(|said| said.elapsed() < KEEP_EVERY) || since.elapsed() > KEEP_MAX {
            return;
        }
        match store.keep_hashes(KEEP_FOR).await {
            Ok(()) => *said = Some(Instant::now()),
            Err(error) => {
                tracing::debug!(%error, "could not extend the retention of the deduplication hashes that spooled messages need")
            }
        }
    }
}
