//! Ack statuses that the protocol does not define, such as `done` or `COMPLETED`.
//!
//! They count as `failed`, so a consumer with a mistyped status turns every message into a dead letter while each of its
//! acks succeeds. The broker therefore counts them, logs the first of each spelling, and lists them as problems.

use chrono::{DateTime, TimeDelta, Utc};
use parking_lot::Mutex;

use super::kind::{Kind, group_name};
use crate::broker::ack::resolve::decision::{AckStatus, Signal};
use crate::ids::TenantId;
use crate::store::problems::Problem;

/// The maximum number of distinct unknown ack statuses kept per request and per tenant. Further ones are only counted.
const SPELLINGS_MAX: usize = 16;
/// The maximum number of distinct unknown ack statuses kept for all tenants together.
const ENTRIES_MAX: usize = 1024;
const SPELLING_BYTES_MAX: usize = 64;
/// An unknown ack status that was not received for this long is forgotten, and is logged again if it returns.
const KEPT_FOR: TimeDelta = TimeDelta::days(1);
/// It is a problem for this long after its last ack.
const LISTED_FOR: TimeDelta = TimeDelta::minutes(10);

/// Counts the acks of one request whose status the protocol does not define, such as `done`.
#[derive(Debug, Default)]
pub struct Tally {
    acks: u64,
    spellings: Vec<(String, u64)>,
}

impl Tally {
    /// Parses an ack status, and adds it to the tally if it is unknown.
    pub fn status(&mut self, word: &str) -> AckStatus {
        let status = AckStatus::from_text(word);
        if status == AckStatus::Signal(Signal::Failed) && word != "failed" {
            self.add(&word[..word.floor_char_boundary(SPELLING_BYTES_MAX)]);
        }
        status
    }

    #[cold]
    fn add(&mut self, word: &str) {
        self.acks += 1;
        match self.spellings.iter().position(|(spelling, _)| spelling == word) {
            Some(at) => self.spellings[at].1 += 1,
            None if self.spellings.len() < SPELLINGS_MAX => self.spellings.push((word.to_owned(), 1)),
            None => {}
        }
    }
}

/// An ack status that the protocol does not define, such as `done`, which a tenant's consumers have sent.
#[derive(Clone, Debug)]
struct UnknownStatus {
    tenant: TenantId,
    /// The status as it was sent, cut to 64 bytes.
    spelling: String,
    /// The consumer group that most recently sent this status.
    group: String,
    acks: u64,
    first_at: DateTime<Utc>,
    last_at: DateTime<Utc>,
}

/// Keeps the invalid ack statuses, such as `done`, that consumers have sent in the last 24 hours.
#[derive(Debug, Default)]
pub struct UnknownStatuses(Mutex<Vec<UnknownStatus>>);

impl UnknownStatuses {
    /// Records a request's unknown ack statuses, and logs each one that is new.
    pub fn record(&self, tenant: TenantId, group: &str, tally: &Tally) {
        if tally.acks > 0 {
            metrics::counter!(crate::metrics::ACK_UNKNOWN_STATUSES).increment(tally.acks);
            let group = &group[..group.floor_char_boundary(crate::ids::NAME_BYTES_MAX)];
            for status in self.add(tenant, group, tally, Utc::now()) {
                // Log under the ack route's target, because operators filter the log by that name.
                tracing::warn!(
                    target: "regent::http::ack::unknown_statuses",
                    ?status,
                    ?group,
                    "unknown ack status, treated as failed; use completed, failed, retry or dlq"
                );
            }
        }
    }

    pub(super) fn problems(&self) -> Vec<Problem> {
        let problem = |status: &UnknownStatus| {
            // The database may be unable to store some characters of an unchecked request.
            let group = status.group.replace('\0', "");
            let found = format!("The ack status \"{}\" counts as a failure.", status.spelling.escape_default());
            let title = format!("Consumer group {} sends an unknown ack status", group_name(&group));
            let problem = Kind::UnknownStatus.of_tenant(status.tenant, &status.spelling, title);
            let problem =
                problem.explained(found, "Use completed, failed, retry or dlq.").sized(status.acks as i64, "failed");
            Problem { group: Some(group), since: Some(status.first_at), ..problem }
        };
        let since = Utc::now() - LISTED_FOR;
        self.0.lock().iter().filter(|status| status.last_at > since).map(problem).collect()
    }

    /// Adds one request's unknown ack statuses to the stored ones, and returns those that were not stored yet.
    fn add<'t>(&self, tenant: TenantId, group: &str, tally: &'t Tally, now: DateTime<Utc>) -> Vec<&'t str> {
        let (mut entries, mut new) = (self.0.lock(), Vec::new());
        entries.retain(|entry| now - entry.last_at < KEPT_FOR);
        for (spelling, acks) in &tally.spellings {
            if let Some(entry) = entries.iter_mut().find(|entry| entry.tenant == tenant && entry.spelling == *spelling)
            {
                (entry.acks, entry.last_at) = (entry.acks + acks, now);
                group.clone_into(&mut entry.group);
            } else if entries.len() < ENTRIES_MAX
                && entries.iter().filter(|entry| entry.tenant == tenant).count() < SPELLINGS_MAX
            {
                new.push(spelling.as_str());
                let (spelling, group) = (spelling.clone(), group.to_owned());
                entries.push(UnknownStatus { tenant, spelling, group, acks: *acks, first_at: now, last_at: now });
            }
        }
        new
    }
}

#[cfg(test)]
mod tests {
    use uuid::Uuid;

    use super::*;

    fn tally(words: &[&str]) -> Tally {
        let mut tally = Tally::default();
        for word in words {
            tally.status(word);
        }
        tally
    }

    #[test]
    fn each_spelling_is_new_once_per_tenant_and_the_list_is_bounded() {
        let (unknown, now) = (UnknownStatuses::default(), Utc::now());
        let [tenant, other] = [1, 2].map(|id| TenantId(Uuid::from_u128(id)));
        let sent = tally(&["completed", "ok", "failed", "retry", "dlq", "done", "FAILED", "done"]);
        assert_eq!(unknown.add(tenant, "g", &sent, now), ["done", "FAILED"]);
        assert!(unknown.add(tenant, "h", &sent, now).is_empty());
        let done = unknown.0.lock()[0].clone();
        assert_eq!((done.spelling.as_str(), done.group.as_str(), done.acks), ("done", "h", 4));
        assert!(unknown.problems().iter().all(|problem| problem.tenant == Some(tenant.0)));

        let words: Vec<String> = (0..100).map(|n| format!("{n}{}", "é".repeat(100))).collect();
        let many = tally(&words.iter().map(String::as_str).collect::<Vec<_>>());
        assert_eq!((many.acks, unknown.add(tenant, "g", &many, now).len()), (100, SPELLINGS_MAX - 2));
        assert!(unknown.0.lock().iter().all(|entry| entry.spelling.len() <= SPELLING_BYTES_MAX));
        assert_eq!(unknown.add(other, "g", &sent, now).len(), 2);
        assert_eq!(unknown.add(tenant, "g", &sent, now + KEPT_FOR).len(), 2);
    }
}
