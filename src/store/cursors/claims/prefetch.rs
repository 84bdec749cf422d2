//! Lets a claim return the leased messages that the broker has not cached (`functions/prefetch.sql`).
//!
//! Every claim statement has a second form with one more column. A single broker never uses it, because it has usually
//! cached what its consumers read.

use bytes::Buf;
use chrono::DateTime;
use sqlx::postgres::{PgArguments, PgRow};
use sqlx::query::Query;
use sqlx::{Column, Postgres, Row};

use crate::ids::Offset;
use crate::store::messages::segments::{SegmentRow, Span};
use crate::store::statement::{Parameters, PositionalRow};

/// The most that a claim returns for each leased range, and in addition for each of its messages.
pub const BYTES_PER_RANGE: usize = 8192;
pub const BYTES_PER_MESSAGE: usize = 1152;
/// PostgreSQL counts time from the year 2000.
const EPOCH_MICROS: i64 = 946_684_800_000_000;

/// Asks a claim for all leased messages outside these cached ranges. `None` asks for no messages.
pub type Prefetch<'a> = Option<&'a [Span]>;

/// The two forms of a claim statement.
#[derive(Debug)]
pub(in crate::store) struct ClaimSql {
    plain: String,
    prefetching: String,
}

impl ClaimSql {
    /// The result columns of `plain` end before the last occurrence of `after_columns`. `range` is SQL for a row's
    /// partition, first offset and last offset, of which one must be NULL if the row has no lease.
    pub(in crate::store) fn new(plain: &str, after_columns: &str, range: &str) -> ClaimSql {
        let number = |rest: &str| rest.split(|c: char| !c.is_ascii_digit()).next()?.parse::<u32>().ok();
        let last = plain.split('$').skip(1).filter_map(number).max().unwrap_or(0);
        let (head, tail) = plain.split_at(plain.rfind(after_columns).unwrap_or(plain.len()));
        let cached = format!("${}, ${}, ${}", last + 1, last + 2, last + 3);
        let prefetching = format!("{head}, queen.prefetch_segments({range}, {cached}) AS segments{tail}");
        ClaimSql { plain: plain.to_owned(), prefetching }
    }

    pub(in crate::store) fn text(&self, prefetch: Prefetch<'_>) -> &str {
        if prefetch.is_some() { &self.prefetching } else { &self.plain }
    }
}

fn columns(cached: &[Span]) -> [Vec<i64>; 3] {
    let column = |value: fn(&Span) -> i64| cached.iter().map(value).collect();
    [column(|span| span.partition.0), column(|span| span.first.0), column(|span| span.last.0)]
}

/// Binds the parameters that the prefetching form adds. They are the last ones.
pub(in crate::store) trait BindPrefetch {
    fn bind_prefetch(self, prefetch: Prefetch<'_>) -> Self;
}

impl BindPrefetch for Query<'_, Postgres, PgArguments> {
    fn bind_prefetch(self, prefetch: Prefetch<'_>) -> Self {
        let Some([partitions, from, to]) = prefetch.map(columns) else { return self };
        self.bind(partitions).bind(from).bind(to)
    }
}

impl BindPrefetch for &mut Parameters {
    fn bind_prefetch(self, prefetch: Prefetch<'_>) -> Self {
        let Some(cached) = prefetch else { return self };
        self.array(cached.iter().map(|span| span.partition.0))
            .array(cached.iter().map(|span| span.first.0))
            .array(cached.iter().map(|span| span.last.0))
    }
}

/// The packed segments that a claim has returned for one range, if any.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Prefetched(Box<[u8]>);

impl Prefetched {
    pub(in crate::store) fn of(row: &PgRow) -> sqlx::Result<Prefetched> {
        if row.columns().last().is_none_or(|column| column.name() != "segments") {
            return Ok(Prefetched::default());
        }
        Ok(Prefetched(row.try_get::<Option<&[u8]>, _>(row.len() - 1)?.unwrap_or_default().into()))
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Adds the segments of the range that follows.
    pub(in crate::store) fn append(&mut self, next: &Prefetched) {
        if !next.is_empty() {
            self.0 = [&*self.0, &*next.0].concat().into();
        }
    }

    /// Returns the segments of `span`, or `None` if one is missing.
    pub fn covering(&self, span: Span) -> Option<Vec<SegmentRow>> {
        let (mut rest, mut next, mut rows) = (&*self.0, span.first.0, Vec::new());
        while next <= span.last.0 {
            let base = rest.try_get_i64().ok().filter(|base| *base <= next)?;
            let created_at = DateTime::from_timestamp_micros(rest.try_get_i64().ok()?.checked_add(EPOCH_MICROS)?)?;
            let mut size = || rest.try_get_u32().ok().map(|size| size as usize);
            let (message_count, payload_bytes, length) = (size()?, size()?, size()?);
            let frames = rest.split_off(..length)?.to_vec();
            let (partition, end) = (span.partition, base + message_count as i64);
            if end > next {
                rows.push(SegmentRow {
                    partition,
                    base_offset: Offset(base),
                    message_count,
                    created_at,
                    payload_bytes,
                    frames,
                });
                next = end;
            }
        }
        Some(rows)
    }
}

impl<R: PositionalRow> PositionalRow for (R, Prefetched) {
    const COLUMNS: &[&str] = R::COLUMNS;

    fn decode_at(row: &PgRow, first: usize) -> sqlx::Result<Self> {
        Ok((R::decode_at(row, first)?, Prefetched::of(row)?))
    }
}
