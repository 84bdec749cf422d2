//! The queues that received dead letters within the last hour.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

use chrono::{DateTime, TimeDelta, Utc};

use super::{Console, QUERY_WAIT};
use crate::broker::admin::dead_letters::causes::{SAMPLE, cause_of};
use crate::broker::error::{BrokerError, BrokerResult};
use crate::ids::TenantId;
use crate::store::inspect::console::LetterBurst;

const HOUR: TimeDelta = TimeDelta::hours(1);
/// An error message is shortened to this many characters.
const ERROR_CHARS: usize = 120;

/// The recent dead letters of one queue.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct NewLetters {
    pub queue: String,
    /// The number of dead letters in the last hour.
    pub letters: i64,
    /// Whether `letters` may be too low, because the tenant had more dead letters in the last hour than were sampled.
    pub is_truncated: bool,
    /// When the current series of dead letters began. A series ends with a gap of an hour. `None` if the series may
    /// have begun before the oldest dead letter that was read.
    pub since: Option<DateTime<Utc>>,
    /// The last hour's dead letters, grouped by normalized error message. Each value is the number of dead letters and
    /// the text of the latest error.
    pub causes: BTreeMap<String, (i64, String)>,
    /// For each group that failed within the last hour, the error message of its latest dead letter.
    pub latest_errors: BTreeMap<String, String>,
    /// Dead letters in each of the last 24 hours, oldest first.
    pub by_hour: [i64; 24],
}

impl Console {
    /// Returns the tenant's queues that received dead letters in the last hour, highest count first.
    pub async fn new_letters(&self, tenant: TenantId) -> BrokerResult<Option<Arc<[NewLetters]>>> {
        let store = self.store.clone();
        let find = async move {
            let now = Utc::now();
            let bursts = store.letter_bursts(tenant, now, SAMPLE).await?;
            let queues = tokio::task::spawn_blocking(move || by_queue(&bursts, now).into());
            queues.await.map_err(|error| BrokerError::Failed(error.to_string()))
        };
        self.caches.new_letters.get_or_refresh(&tenant, QUERY_WAIT, find).await
    }
}

/// Summarizes recent dead letters per queue. `bursts` must be sorted by `latest`, newest first.
fn by_queue(bursts: &[LetterBurst], now: DateTime<Utc>) -> Vec<NewLetters> {
    let is_full = bursts.iter().map(|burst| burst.letters).sum::<i64>() >= SAMPLE;
    let unread_before = bursts.iter().map(|burst| burst.earliest).min().filter(|_| is_full);
    let mut queues: BTreeMap<&str, NewLetters> = BTreeMap::new();
    for burst in bursts {
        let queue = queues.entry(&burst.queue_name).or_default();
        if queue.since.is_none_or(|since| since - burst.latest < HOUR) {
            queue.since = Some(queue.since.map_or(burst.earliest, |since| since.min(burst.earliest)));
        }
        if let Some(hour) = queue.by_hour.iter_mut().nth_back(usize::try_from(burst.hours_ago).unwrap_or(0)) {
            *hour += burst.letters;
        }
        if burst.hours_ago == 0 {
            let error = || shortened(&burst.reason);
            queue.letters += burst.letters;
            queue.latest_errors.entry(burst.group_name.clone()).or_insert_with(error);
            queue.causes.entry(cause_of(&burst.reason)).or_insert_with(|| (0, error())).0 += burst.letters;
        }
    }
    let finished = |(name, queue): (&str, NewLetters)| NewLetters {
        queue: name.to_owned(),
        is_truncated: unread_before.is_some_and(|before| now - before < HOUR),
        since: queue.since.filter(|since| unread_before.is_none_or(|before| *since - before >= HOUR)),
        ..queue
    };
    let mut queues: Vec<NewLetters> = queues.into_iter().filter(|(_, queue)| queue.letters > 0).map(finished).collect();
    queues.sort_by_key(|queue| Reverse(queue.letters));
    queues
}

fn shortened(error: &str) -> String {
    let mut characters = error.trim().chars();
    let start: String = characters.by_ref().take(ERROR_CHARS).collect();
    if characters.next().is_some() { format!("{start}…") } else { start }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sample_that_ends_within_the_failures_gives_no_start_and_a_lower_bound() {
        let now = DateTime::UNIX_EPOCH + TimeDelta::days(1);
        let burst = |letters| LetterBurst {
            queue_name: "q".into(),
            group_name: "g".into(),
            reason: "took 3 ms".into(),
            hours_ago: 0,
            letters,
            earliest: now - TimeDelta::minutes(9),
            latest: now,
        };
        let told = |letters| by_queue(&[burst(letters)], now).pop().map(|queue| (queue.is_truncated, queue.since));
        assert_eq!(told(SAMPLE - 1), Some((false, Some(now - TimeDelta::minutes(9)))));
        assert_eq!(told(SAMPLE), Some((true, None)));
    }
}
