//! The queues that received dead letters within the last hour.

use std::collections::BTreeMap;
use std::sync::Arc;

use chrono::Utc;

use super::{Console, QUERY_WAIT};
use crate::broker::dead_letters::causes::{SAMPLE, cause_of};
use crate::broker::error::{BrokerError, BrokerResult};
use crate::ids::TenantId;
use crate::store::dead_letters::reasons;
use crate::store::inspect::console::REASON_CHARS;
use crate::store::inspect::letter_bursts::LetterBurst;

/// An error message is shortened to this many characters.
const ERROR_CHARS: usize = 120;

/// The recent dead letters of one queue.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct NewLetters {
    pub queue: String,
    /// The last hour's dead letters, grouped by normalized error message. Each value is the number of dead letters and
    /// the text of the latest error.
    pub causes: BTreeMap<String, (i64, String)>,
    /// For each group that failed within the last hour, the error message of its latest dead letter.
    pub latest_errors: BTreeMap<String, String>,
    /// Dead letters in each of the last 24 hours, oldest first.
    pub by_hour: [i64; 24],
}

impl Console {
    /// Returns the tenant's queues that received dead letters in the last hour.
    pub async fn new_letters(&self, tenant: TenantId) -> BrokerResult<Option<Arc<[NewLetters]>>> {
        let (store, encryption) = (self.store.clone(), self.inspection.encryption.clone());
        let find = async move {
            let now = Utc::now();
            let mut bursts = store.letter_bursts(tenant, now, SAMPLE).await?;
            let queues = tokio::task::spawn_blocking(move || {
                for burst in &mut bursts {
                    reasons::open_start(&encryption, tenant, &mut burst.reason, REASON_CHARS as usize);
                }
                by_queue(&bursts).into()
            });
            queues.await.map_err(|error| BrokerError::Failed(error.to_string()))
        };
        self.caches.new_letters.get_or_refresh(&tenant, QUERY_WAIT, find).await
    }
}

/// Summarizes recent dead letters per queue. `bursts` must be sorted newest first.
fn by_queue(bursts: &[LetterBurst]) -> Vec<NewLetters> {
    let mut queues: BTreeMap<&str, NewLetters> = BTreeMap::new();
    for burst in bursts {
        let queue = queues.entry(&burst.queue_name).or_default();
        if let Some(hour) = queue.by_hour.iter_mut().nth_back(usize::try_from(burst.hours_ago).unwrap_or(0)) {
            *hour += burst.letters;
        }
        if burst.hours_ago == 0 {
            let error = || shortened(&burst.reason);
            queue.latest_errors.entry(burst.group_name.clone()).or_insert_with(error);
            queue.causes.entry(cause_of(&burst.reason)).or_insert_with(|| (0, error())).0 += burst.letters;
        }
    }
    let recent = queues.into_iter().filter(|(_, queue)| !queue.causes.is_empty());
    recent.map(|(name, queue)| NewLetters { queue: name.to_owned(), ..queue }).collect()
}

fn shortened(error: &str) -> String {
    let mut characters = error.trim().chars();
    let start: String = characters.by_ref().take(ERROR_CHARS).collect();
    if characters.next().is_some() { format!("{start}…") } else { start }
}
