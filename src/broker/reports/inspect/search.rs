//! Searches messages by content. There is no index for this, so a search scans the partitions in name order for a
//! bounded time. It returns the position that it reached, from which the next request can continue.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use chrono::{DateTime, Utc};
use regex::bytes::Regex;
use uuid::Uuid;

use super::Inspection;
use super::log::{LocatedRecords, Record, Unread, WrittenFilter};
use super::messages::{ListedMessage, ListedPartition, MessageStatus, RESPONSE_COPIES, row_bytes};
use crate::broker::concurrency::memory::{Held, Purpose};
use crate::broker::error::{BrokerError, BrokerResult};
use crate::broker::messages::headers;
use crate::ids::{Offset, TransactionHash};
use crate::store::database::row_meter;
use crate::store::inspect::spellings;

/// A search returns its partial result once it has run for this long.
pub const TIME_MAX: Duration = Duration::from_secs(3);
/// A search stops once its matches have this many bytes of payloads and names.
const FOUND_BYTES_MAX: usize = 4 << 20;
const PAGE_PARTITIONS: usize = 500;
/// The maximum number of rows of deduplication hashes that a lookup by transaction id scans. With batched pushes, that
/// covers about ten million messages.
const HASH_ROWS: i64 = 200_000;

/// The queue name, partition name and offset at which a search continues.
pub type Resume = (String, String, i64);

/// The criteria of a search. A message must match all criteria that are set.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Search {
    /// The partitions to search, and the earliest commit time.
    pub written: WrittenFilter,
    /// The exclusive upper bound on the commit time.
    pub to: Option<DateTime<Utc>>,
    /// A transaction id that must match exactly.
    pub transaction: Option<String>,
    /// Text that must equal the message id, or occur in the transaction id or payload. [`spellings`] defines which
    /// forms of the text also match.
    pub text: Option<String>,
    /// Whether payloads are excluded from matching, so that a caller who may not read them cannot guess their contents.
    pub skips_payloads: bool,
    /// The position at which the previous search stopped.
    pub after: Option<Resume>,
    /// The search stops after this many matches.
    pub limit: usize,
}

#[derive(Debug, Default)]
pub struct SearchResult {
    /// The matches, sorted by queue, partition and offset.
    pub messages: Vec<ListedMessage>,
    /// The number of messages that were scanned.
    pub scanned: i64,
    /// The position at which to continue, or `None` if the search is complete.
    pub next: Option<Resume>,
    /// The memory reservation for the messages.
    pub held: Option<Held>,
}

struct Pattern<'a> {
    search: &'a Search,
    text: Option<Regex>,
    id: Option<Uuid>,
}

impl Pattern<'_> {
    fn of(search: &Search) -> BrokerResult<Pattern<'_>> {
        let text = search.text.as_deref();
        let build =
            |text| Regex::new(&spellings::pattern(text, |character| vec![regex::escape(&character.to_string())]));
        Ok(Pattern {
            search,
            text: text.map(build).transpose().map_err(|error| BrokerError::Invalid(format!("text: {error}")))?,
            id: text.and_then(|text| text.parse().ok()),
        })
    }

    fn matches(&self, Record { frame, .. }: &Record) -> bool {
        let payload = frame.payload.as_deref().filter(|_| !self.search.skips_payloads).unwrap_or_default();
        // Payloads are matched after JSON unescaping. If the search text contains a backslash, it may be an escape
        // sequence, so the raw payload is tried too.
        let is_raw = self.search.text.as_ref().is_some_and(|text| text.contains('\\'));
        let original_id = frame.headers.as_deref().and_then(headers::original_transaction_id);
        let holds = |text: &Regex| {
            text.is_match(frame.transaction_id.as_bytes())
                || original_id.as_ref().is_some_and(|id| text.is_match(id.as_bytes()))
                || text.is_match(&spellings::unescaped(payload))
                || is_raw && text.is_match(payload)
        };
        self.search.transaction.as_ref().is_none_or(|id| *id == frame.transaction_id)
            && (self.id == Some(frame.id) || self.text.as_ref().is_none_or(holds))
    }
}

fn resume(place: &ListedPartition, offset: i64) -> Resume {
    (place.queue_name.clone(), place.partition_name.clone(), offset)
}

impl Inspection {
    pub async fn search(&self, search: &Search) -> BrokerResult<SearchResult> {
        let mut searched = SearchResult::default();
        {
            let _permit = self.scan_permit().await?;
            let found = self.scan(search, &mut searched).await?;
            let bytes = found.iter().map(|(place, record)| RESPONSE_COPIES * record.weight() + row_bytes(place)).sum();
            searched.held = Some(self.memory.take(Purpose::Request, bytes).await?);
            searched.messages = row_meter::unmetered(self.with_status(found)).await?;
        }
        if searched.messages.is_empty() && searched.next.is_some() && search.after.is_none() {
            self.find_by_hash(search, &mut searched).await?;
        }
        Ok(searched)
    }

    async fn scan(&self, search: &Search, searched: &mut SearchResult) -> BrokerResult<LocatedRecords> {
        let (pattern, begun) = (Pattern::of(search)?, Instant::now());
        let (mut found, mut bytes) = (Vec::new(), 0);
        let (mut unread, mut next_page) = (VecDeque::new(), Some(search.after.clone().unwrap_or_default()));
        loop {
            if let Some(from) = next_page.take_if(|_| unread.is_empty()) {
                (unread, next_page) = row_meter::unmetered(self.page_from(search, &from)).await?;
            }
            let (records, _held) = self.read_next(search.written.tenant, &mut unread).await?;
            for (place, record) in records {
                if found.len() >= search.limit || bytes >= FOUND_BYTES_MAX {
                    searched.next = Some(resume(&place, record.offset.0));
                    return Ok(found);
                }
                searched.scanned += 1;
                if pattern.matches(&record) {
                    bytes += record.weight() + row_bytes(&place) / RESPONSE_COPIES;
                    found.push((place, record));
                }
            }
            searched.next = unread.front().map(|front| resume(&front.place, front.first.0)).or(next_page.clone());
            if searched.next.is_none() || begun.elapsed() >= TIME_MAX {
                return Ok(found);
            }
        }
    }

    /// Returns the offset ranges to search in the next page of partitions, and the position of the page after it.
    async fn page_from(&self, search: &Search, from: &Resume) -> BrokerResult<(VecDeque<Unread>, Option<Resume>)> {
        let mut page = self.store.written_partitions(&search.written, (&from.0, &from.1), PAGE_PARTITIONS + 1).await?;
        let next = page.get(PAGE_PARTITIONS).map(|next| resume(&next.place, 0));
        page.truncate(PAGE_PARTITIONS);
        let at = |at| page.iter().map(|p| (Some(p.place.partition), at)).collect::<Vec<_>>();
        let firsts = self.store.first_offsets(&at(search.written.since)).await?;
        let ends = match search.to {
            Some(to) => self.store.first_offsets(&at(to)).await?,
            None => vec![None; page.len()],
        };
        let unread = page.into_iter().zip(firsts).zip(ends).filter_map(|((partition, first), end)| {
            let is_begun = partition.place.queue_name == from.0 && partition.place.partition_name == from.1;
            let first = first?.0.max(Offset(if is_begun { from.2 } else { 0 }));
            let last = end.map_or(partition.last_offset, |(end, _)| Offset(end.0 - 1));
            (first <= last).then(|| Unread { place: Arc::new(partition.place), first, last })
        });
        Ok((unread.collect(), next))
    }

    async fn with_status(&self, found: LocatedRecords) -> BrokerResult<Vec<ListedMessage>> {
        let spans: Vec<_> =
            found.iter().map(|(place, record)| (place.partition, record.offset, record.offset)).collect();
        let messages: Vec<_> = spans.iter().map(|span| (span.0, span.1)).collect();
        let (cursors, dead) = (self.cursors_at(messages).await?, self.store.dead_offsets(&spans).await?);
        let listed = found.into_iter().map(|(place, Record { offset, base, created_at, frame })| {
            let cursors = cursors.get(&place.partition).cloned().unwrap_or_default();
            let is_dead = dead.contains(&(place.partition, offset));
            ListedMessage {
                place,
                offset,
                base,
                hash: TransactionHash::of(&frame.transaction_id).to_bytes(),
                created_at,
                status: MessageStatus::of(offset, is_dead, &cursors, true),
                queue_status: MessageStatus::of(offset, is_dead, &cursors, false),
                cursors,
                frame: Some(frame),
            }
        });
        Ok(listed.collect())
    }

    /// Treats the search term as a complete transaction id, and looks it up in the deduplication hashes. This finds a
    /// recent message even if the log is too long to scan in one request.
    async fn find_by_hash(&self, search: &Search, searched: &mut SearchResult) -> BrokerResult<()> {
        let Some(id) = search.transaction.as_deref().xor(search.text.as_deref()) else { return Ok(()) };
        let WrittenFilter { tenant, queue, partition: name, since } = &search.written;
        let (partitions, _) = {
            let _permit = self.scan_permit().await?;
            self.store.partitions_with(*tenant, queue.as_deref(), TransactionHash::of(id), *since, HASH_ROWS).await?
        };
        for partition in partitions.into_iter().take(search.limit) {
            let partition = self.ids().partition(partition).to_string();
            let Some(detail) = self.message(*tenant, &partition, id, None).await? else { continue };
            let is_there = name.as_ref().is_none_or(|name| *name == detail.message.place.partition_name);
            if is_there && search.to.is_none_or(|to| detail.message.created_at < to) {
                (searched.messages, searched.held) = (vec![detail.message], Some(detail.held));
                break;
            }
        }
        Ok(())
    }
}
