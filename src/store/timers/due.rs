//! Finds the timers that are due.
//!
//! A batch must hold the earliest pending timers of each of its partitions. The queries therefore skip no timer that
//! another broker is firing, because that broker may still roll back, or lose the race to create the partition.

use std::collections::{BTreeSet, HashMap};
use std::time::Duration;

use chrono::{DateTime, Utc};
use sqlx::postgres::PgRow;
use sqlx::{FromRow, Row};
use uuid::Uuid;

use super::turns::{Backlog, TimerPartition, Turns};
use super::{Due, TimerRow};
use crate::ids::TenantId;
use crate::store::Store;
use crate::store::error::{During, StoreResult, Timed};
use crate::store::statement::sql_file;

const DURING: &str = "finding due timers";
/// The search for timers that a plan lacks starts this long before the plan, to find those that committed late.
const MARGIN_SECONDS: f64 = 1.0;

/// The time of each partition's oldest staged message. A backlog that is too long to read counts as older than any timer.
const OLDEST_STAGED: &str = "SELECT (SELECT CASE WHEN count(*) < 10000 THEN min(staged_at) ELSE 'epoch' END FROM ( \
       SELECT staged_at FROM queen.staged_messages s WHERE s.tenant = u.tenant AND s.queue = u.queue AND s.partition = u.partition LIMIT 10000) s) \
     FROM unnest($1::uuid[], $2::text[], $3::text[]) WITH ORDINALITY AS u (tenant, queue, partition, nth) ORDER BY u.nth";

#[derive(Clone, Copy, Debug, sqlx::FromRow)]
pub struct NextTimer {
    /// The milliseconds until the timer is due, which are negative if it is overdue. `None` if no timer was found.
    pub ahead_ms: Option<f64>,
    /// Whether changes from SQL may be waiting. It is always true while dead rows would make the check expensive.
    pub has_changes: bool,
}

impl Store {
    /// Reads up to `rows_max` due timers, oldest first, until their payloads reach `bytes_max`. It omits those that
    /// must wait for messages from `queen.push`.
    pub async fn due_timers(&self, rows_max: i64, bytes_max: i64, lookback: Option<f64>) -> StoreResult<Vec<Due>> {
        self.due_timers_except(&[], rows_max, bytes_max, lookback).await
    }

    async fn due_timers_except(
        &self,
        queues: &[i64],
        rows_max: i64,
        bytes_max: i64,
        lookback: Option<f64>,
    ) -> StoreResult<Vec<Due>> {
        let query = sqlx::query(sql_file!("due")).bind(rows_max).bind(bytes_max).bind(lookback).bind(queues);
        let query = query.bind(None::<Vec<&str>>).bind(None::<Vec<Uuid>>);
        let due = self.decode_with_holds(&query.fetch_all(&self.claims).timed(DURING).await?).await?;
        Ok(due.into_iter().filter_map(|(timer, is_held)| (!is_held).then_some(timer)).collect())
    }

    /// Decodes the timers, each with whether its partition still has a message that was staged before its due time.
    async fn decode_with_holds(&self, rows: &[PgRow]) -> StoreResult<Vec<(Due, bool)>> {
        let due = decode(rows)?;
        let mut partitions = BTreeSet::new();
        for (row, timer) in rows.iter().zip(&due) {
            if row.try_get("has_staged").during(DURING)? {
                partitions.insert(partition_of(timer));
            }
        }
        if partitions.is_empty() {
            return Ok(due.into_iter().map(|timer| (timer, false)).collect());
        }
        let query = sqlx::query_as(OLDEST_STAGED)
            .bind(partitions.iter().map(|(tenant, ..)| *tenant).collect::<Vec<_>>())
            .bind(partitions.iter().map(|(_, queue, _)| queue.as_str()).collect::<Vec<_>>())
            .bind(partitions.iter().map(|(.., partition)| partition.as_str()).collect::<Vec<_>>());
        let oldest: Vec<(Option<DateTime<Utc>>,)> = query.fetch_all(&self.claims).timed(DURING).await?;
        let oldest: HashMap<_, _> =
            partitions.into_iter().zip(oldest).filter_map(|(key, (at,))| Some((key, at?))).collect();
        let with_hold = |timer: Due| {
            let is_held = oldest.get(&partition_of(&timer)).is_some_and(|staged_at| *staged_at <= timer.1.deliver_at);
            (timer, is_held)
        };
        Ok(due.into_iter().map(with_hold).collect())
    }

    /// Like [`Store::due_timers`], but takes the timers of all queues in turn. Use it when timers have piled up.
    pub async fn due_timers_in_turn(
        &self,
        rows_max: i64,
        bytes_max: i64,
        lookback: Option<f64>,
        turns: &mut Turns,
    ) -> StoreResult<Vec<Due>> {
        if let Some((age, busy)) = turns.turn_of_others() {
            let due =
                self.due_timers_except(&busy, rows_max, bytes_max, Some(age.as_secs_f64() + MARGIN_SECONDS)).await?;
            if !due.is_empty() {
                return Ok(due);
            }
        }
        turns.renew(self, Backlog::Due(lookback)).await?;
        while let Some((places, ids)) = turns.candidates(rows_max) {
            let query = sqlx::query(sql_file!("due")).bind(rows_max).bind(bytes_max).bind(lookback);
            let query = query.bind(None::<Vec<i64>>).bind(places).bind(ids);
            let rows = query.fetch_all(&self.claims).timed(DURING).await?;
            let timers = self.decode_with_holds(&rows).await?;
            let (mut due, mut first_waiting, mut after_last) = (Vec::new(), None, None);
            for (row, (timer, is_held)) in rows.iter().zip(timers) {
                let (nth, partition): (i64, _) = (row.try_get("nth").during(DURING)?, partition_of(&timer));
                after_last = Some(nth + 1);
                if is_held || turns.holds(&partition) {
                    turns.hold(partition, nth);
                } else {
                    first_waiting.get_or_insert(nth);
                    due.push(timer);
                }
            }
            turns.advance(rows_max, first_waiting.or(after_last));
            if !due.is_empty() {
                return Ok(due);
            }
        }
        self.due_timers(rows_max, bytes_max, lookback).await
    }

    /// Finds the next timer among those with due times from `lookback` seconds ago until `ahead` from now. The lower
    /// bound skips dead index entries, which accumulate while a long transaction is open.
    pub async fn next_timer(&self, lookback: Option<f64>, ahead: Duration) -> StoreResult<NextTimer> {
        sqlx::query_as(
            "SELECT (SELECT (extract(epoch FROM fire_at - clock_timestamp()) * 1000)::float8 FROM queen.timers \
               WHERE fire_at <= statement_timestamp() + make_interval(secs => $2) AND fire_at >= queen.seconds_ago($1) \
                 AND tenant <> ALL (ARRAY (SELECT * FROM queen.unavailable_tenants())) \
               ORDER BY fire_at LIMIT 1) AS ahead_ms, CASE WHEN $3 THEN true ELSE \
               (SELECT true FROM queen.staged_timers WHERE writer > '0'::xid8 ORDER BY writer DESC LIMIT 1) IS NOT NULL END AS has_changes",
        )
        .bind(lookback)
        .bind(ahead.as_secs_f64())
        .bind(self.has_old_versions())
        .fetch_one(&self.claims)
        .timed("finding the next timer")
        .await
    }
}

fn partition_of((tenant, timer): &Due) -> TimerPartition {
    (tenant.0, timer.name.queue.clone(), timer.message.partition.clone())
}

fn decode(rows: &[PgRow]) -> StoreResult<Vec<Due>> {
    let due = rows.iter().map(|row| Ok((TenantId(row.try_get("tenant")?), TimerRow::from_row(row)?)));
    due.collect::<Result<_, sqlx::Error>>().during(DURING)
}
