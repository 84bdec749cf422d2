//! Groups dead letters by cause, which is their error message with addresses, ids, dates and numbers masked.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::LazyLock;

use chrono::{DateTime, Utc};
use regex::{Captures, Regex};
use uuid::Uuid;

use super::DeadLetters;
use crate::broker::error::{BrokerError, BrokerResult};
use crate::ids::{QueueName, TenantId};
pub use crate::store::admin::letter_jobs::LetterSelection;
use crate::store::dead_letters::reasons::open_start;
pub use crate::store::inspect::console::LetterLine;
use crate::store::inspect::console::{LetterReason, REASON_CHARS, ReasonFilter};

/// Causes are computed from at most this many of the newest dead letters.
pub const SAMPLE: i64 = 20_000;
const CAUSE_CHARS: usize = 120;

/// The number of dead letters created in each hour.
pub type Hours = BTreeMap<DateTime<Utc>, i64>;

/// Dead letters whose reasons differ only in ids, dates and numbers.
#[derive(Clone, Debug)]
pub struct Cause {
    /// A hash of `text` that identifies the cause in URLs and API requests.
    pub key: String,
    /// The shared error message, with the placeholders `<address>`, `<id>`, `<date>` and `<n>`.
    pub text: String,
    /// The number of dead letters with this cause.
    pub letters: i64,
    /// The time of the newest dead letter with this cause.
    pub latest: DateTime<Utc>,
    /// The number of dead letters per hour, keyed by queue name and consumer group name.
    pub by_queue_and_group: BTreeMap<(String, String), Hours>,
    reasons: BTreeSet<String>,
}

impl Cause {
    /// Returns the number of dead letters per hour, summed over all queues and consumer groups.
    pub fn hours(&self) -> Hours {
        let mut sums = Hours::new();
        for (hour, letters) in self.by_queue_and_group.values().flatten() {
            *sums.entry(*hour).or_default() += letters;
        }
        sums
    }
}

impl DeadLetters {
    /// Returns the causes of the newest [`SAMPLE`] dead letters, most frequent first.
    pub async fn causes(&self, choice: &LetterSelection) -> BrokerResult<Vec<Cause>> {
        let Some(filter) = self.filter_of(choice).await? else { return Ok(Vec::new()) };
        let rows = self.store.letter_reasons(&self.encryption, &filter, SAMPLE).await?;
        // Normalizing thousands of distinct reasons is slow, so it must not block an async worker thread.
        let causes = tokio::task::spawn_blocking(move || group_by_cause(rows)).await;
        let mut causes = causes.map_err(|error| BrokerError::Failed(error.to_string()))?;
        causes.retain(|cause| is_chosen(&cause.text, &choice.causes));
        Ok(causes)
    }

    /// Converts the selection to a database filter. Returns `None` if the selected queue does not exist.
    async fn filter_of(&self, choice: &LetterSelection) -> BrokerResult<Option<ReasonFilter>> {
        self.staged().store_before_read(choice.tenant, choice.queue.as_deref()).await;
        let mut filter = ReasonFilter {
            tenant: choice.tenant,
            queue: None,
            group: choice.group.clone(),
            partitions: self
                .partitions_named(choice.tenant, choice.queue.as_deref(), choice.partition.as_deref())
                .await?,
            since: choice.since,
            before: choice.before,
            text: choice.text.clone(),
        };
        if let Some(name) = &choice.queue {
            let Some(queue) = self.find_queue(QueueName { tenant: choice.tenant, name }).await? else {
                return Ok(None);
            };
            filter.queue = Some(queue);
        }
        Ok(Some(filter))
    }

    /// Returns a database filter and the full error messages of the selected dead letters, or `None` if there are none.
    async fn reasons_of(&self, choice: &LetterSelection) -> BrokerResult<Option<(ReasonFilter, Vec<String>)>> {
        let reasons: Vec<String> = self.causes(choice).await?.into_iter().flat_map(|cause| cause.reasons).collect();
        let filter = self.filter_of(choice).await?.filter(|_| !reasons.is_empty());
        Ok(filter.map(|filter| (filter, reasons)))
    }

    /// Returns the newest dead letters that match `choice`.
    pub async fn newest_of(&self, choice: &LetterSelection, limit: i64) -> BrokerResult<Vec<LetterLine>> {
        self.page_of(choice, limit, 0).await
    }

    /// Like [`Self::newest_of`], without the first `offset` dead letters.
    pub async fn page_of(&self, choice: &LetterSelection, limit: i64, offset: i64) -> BrokerResult<Vec<LetterLine>> {
        let Some((filter, reasons)) = self.reasons_of(choice).await? else { return Ok(Vec::new()) };
        let mut lines = self.store.newest_with_reasons(&filter, &reasons, (limit, offset)).await?;
        for line in &mut lines {
            open_start(&self.encryption, choice.tenant, &mut line.reason, REASON_CHARS as usize);
        }
        Ok(lines)
    }

    /// Deletes the dead letters with these ids, and returns how many of them existed.
    pub async fn delete_each(&self, tenant: TenantId, ids: &[Uuid]) -> BrokerResult<usize> {
        let queues = self.store.delete_dead_letters(tenant, ids).await?;
        queues.iter().for_each(|queue| self.activity.edited(*queue));
        Ok(queues.len())
    }
}

fn key_of(cause: &str) -> String {
    format!("{:016x}", xxhash_rust::xxh3::xxh3_64(cause.as_bytes()))
}

/// Whether `keys` contains the hash of `cause`, a normalized error message. An empty `keys` selects every cause.
pub fn is_chosen(cause: &str, keys: &[String]) -> bool {
    keys.is_empty() || keys.contains(&key_of(cause))
}

fn group_by_cause(rows: Vec<LetterReason>) -> Vec<Cause> {
    let mut causes: HashMap<String, Cause> = HashMap::new();
    for row in rows {
        let text = cause_of(&row.reason);
        let cause = causes.entry(text).or_insert_with_key(|text| Cause {
            key: key_of(text),
            text: text.clone(),
            letters: 0,
            latest: row.latest,
            by_queue_and_group: BTreeMap::new(),
            reasons: BTreeSet::new(),
        });
        cause.letters += row.letters;
        cause.latest = cause.latest.max(row.latest);
        let hours = cause.by_queue_and_group.entry((row.queue_name, row.group_name)).or_default();
        *hours.entry(row.hour).or_default() += row.letters;
        cause.reasons.insert(row.sealed_start.unwrap_or(row.reason));
    }
    let mut causes: Vec<Cause> = causes.into_values().collect();
    causes.sort_by(|a, b| b.letters.cmp(&a.letters).then_with(|| a.text.cmp(&b.text)));
    causes
}

/// Patterns with their placeholders, in the order in which they are applied.
type Masks = Vec<(Regex, &'static str)>;

const IDS_AND_DATES: [(&str, &str); 3] = [
    (r"(?i-u)\b[0-9a-f]{8}-[0-9a-f]{4}-[0-9a-f]{4}-[0-9a-f]{4}-[0-9a-f]{12}\b", "<id>"),
    (r"\b\d{4}-\d{2}-\d{2}(?:[T ]\d{2}:\d{2}(?::\d{2}(?:\.\d+)?)?(?:Z|[+-]\d{2}:?\d{2})?)?\b?", "<date>"),
    (r"(?i-u)\b(?:0x)?[0-9a-f]*(?:[0-9][a-f]|[a-f][0-9])[0-9a-f]{7,}\b", "<id>"),
];

/// Matches numbers. The group `keep` matches those that name the kind of an error, and so separate causes.
const NUMBERS: &str = r#"(?x)
    (?<keep>
        (?i-u: (?: \bhttp(?:/[0-9.]+)? | \bsmtp | status | code | \bsignal | \bexited\ with ) [\ :=("'\#-]{1,4} [0-9]{1,3}
             | (?: errno | sqlstate | error[\ _]?code | \bora ) [\ :=("'\[-]{1,4} [0-9][0-9a-z]{0,4}
             | (?: error | exception | response | returned | responded(?:\ with)? | failed\ with | \bgot ) [\ :=("'\[]{1,4} [45][0-9]{2}
        ) \b
      | ^[45]\d\d (?: [\ :-] | $ )
      | \b[45]\d\d \ \(? (?: Bad | Unauthorized | Payment | Forbidden | Not | Method | Request | Conflict | Gone | Unprocessable
                           | Too | Internal | Service | Gateway | Client | Server ) \b
    )
    | \b (?: \d+[hm] )* \d+ (?: [.,]\d+ )*"#;

fn masks(patterns: &[&[(&str, &'static str)]]) -> Masks {
    patterns.concat().into_iter().filter_map(|(pattern, with)| Some((Regex::new(pattern).ok()?, with))).collect()
}

/// Applies the masks, collapses white space, and keeps the first 120 characters.
fn masked(reason: &str, masks: &Masks) -> String {
    let start: String = reason.chars().take(CAUSE_CHARS * 8).collect();
    let text = masks.iter().fold(start, |text, (pattern, with)| {
        let replace = |found: &Captures<'_>| found.name("keep").map_or(*with, |kept| kept.as_str()).to_owned();
        pattern.replace_all(&text, replace).into_owned()
    });
    text.split_whitespace().collect::<Vec<_>>().join(" ").chars().take(CAUSE_CHARS).collect()
}

/// Normalizes an error message, so that errors with the same remedy compare equal.
pub fn cause_of(reason: &str) -> String {
    static MASKS: LazyLock<Masks> = LazyLock::new(|| {
        let addresses = [(r"\w[\w.+'-]*@[\w-]+(?:\.[\w-]+)+|\b\d{1,3}(?:\.\d{1,3}){3}\b", "<address>")];
        let others = [
            // Words with digits, such as `order_17`, `INV20417` and `cus_9s6XKzkNRi`, but not `sha256` or `Int32Error`.
            (
                r"\b(?:[A-Za-z][A-Za-z_]*(?:_\d+|\d{5,})|[a-z]{2,5}_[A-Za-z]*\d[A-Za-z\d]*|(?:[A-Za-z]*\d+[A-Za-z]){2}[A-Za-z\d]{6,})\b",
                "<id>",
            ),
            (NUMBERS, "<n>"),
        ];
        masks(&[&addresses, &IDS_AND_DATES, &others])
    });
    masked(reason, &MASKS)
}

/// Normalizes an error message as the protocol defines it for `dlq-signatures`: masks ids, dates and whole numbers.
pub fn signature(reason: &str) -> String {
    static MASKS: LazyLock<Masks> = LazyLock::new(|| masks(&[&IDS_AND_DATES, &[(r"\b\d+\b", "<n>")]]));
    masked(reason, &MASKS)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reasons_that_differ_in_ids_dates_and_numbers_have_one_signature() {
        for (reason, folded) in [
            ("order 17 failed  after 3\n tries", "order <n> failed after <n> tries"),
            ("user 0198c7a4-0000-7000-8000-00000000e1ab is gone", "user <id> is gone"),
            ("blob deadbeef0123456789 missing", "blob <id> missing"),
            ("since 2026-11-30 not seen", "since <date> not seen"),
            ("at 2026-11-30T01:02:03.456Z: timeout", "at <date>: timeout"),
            ("v2 of x1 stays", "v2 of x1 stays"),
        ] {
            assert_eq!(signature(reason), folded);
        }
        assert_eq!(signature(&"ü".repeat(500)).chars().count(), CAUSE_CHARS);
    }

    #[test]
    fn causes_gather_queues_and_hours() {
        let hour = |n: i64| DateTime::from_timestamp(n * 3600, 0).unwrap_or_default();
        let row = |queue: &str, reason: &str, nth: i64, letters: i64| LetterReason {
            queue_name: queue.into(),
            group_name: "g".into(),
            reason: reason.into(),
            sealed_start: None,
            hour: hour(nth),
            letters,
            latest: hour(nth),
        };
        let causes =
            group_by_cause(vec![row("a", "took 3 ms", 1, 2), row("b", "took 4 ms", 2, 3), row("a", "no card", 2, 4)]);
        assert_eq!(
            causes.iter().map(|cause| (&*cause.text, cause.letters)).collect::<Vec<_>>(),
            [("took <n> ms", 5), ("no card", 4)]
        );
        let Some([took, card]) = causes.first_chunk() else { return };
        assert_eq!((took.by_queue_and_group.len(), took.hours().len(), took.latest), (2, 2, hour(2)));
        let keys = [took.key.clone()];
        assert!(is_chosen(&took.text, &keys) && !is_chosen(&card.text, &keys) && is_chosen(&card.text, &[]));
    }
}
