//! Delayed pushes from SQL: the model's rules, written from `docs/guides/own-transaction.md`, and the steps that use them.
//!
//! The model's clock counts hours. Time passes when a step moves the queue's timers into the past. Every timer is due in an hour of its
//! own and fires alone, because the steps for seeks and retention need each message in a segment of its own.

use chrono::{TimeDelta, Utc};
use proptest::prelude::*;
use proptest::test_runner::TestCaseError;
use serde_json::json;
use sqlx::{Postgres, Transaction};

use super::Run;
use super::coverage::Event;
use super::model::Headers;
use super::ops::{self, Delay};
use super::watched::name;
use crate::harness::{PATIENCE, eventually};

/// The unit of delays, in hours. A history has fewer steps than this.
const PERIOD: i32 = 100;

/// The delayed messages of a queue, as the model knows them.
#[derive(Clone, Default)]
pub struct Timers {
    now: i32,
    scheduled: i32,
    /// In the order in which they are due.
    pending: Vec<Timer>,
}

#[derive(Clone)]
struct Timer {
    due: i32,
    key: Option<u8>,
    partition: usize,
    id: String,
    headers: Headers,
}

impl Timers {
    pub fn len(&self) -> usize {
        self.pending.len()
    }

    /// Drops the timers of a partition, or only those with this transaction id.
    pub fn erase(&mut self, partition: usize, id: Option<&str>) {
        self.pending.retain(|timer| timer.partition != partition || id.is_some_and(|id| id != timer.id));
    }

    /// Returns whether a timer had this key.
    fn remove(&mut self, key: u8) -> bool {
        let before = self.pending.len();
        self.pending.retain(|timer| timer.key != Some(key));
        self.pending.len() < before
    }
}

impl Run<'_> {
    pub(super) async fn schedule(&mut self, delay: Delay) {
        let Delay { partition, id, key, periods, is_absolute, headers, commits } = delay;
        self.timers.scheduled += 1;
        let due = (self.timers.now / PERIOD + 1 + periods) * PERIOD + self.timers.scheduled;
        let (id, headers) = (format!("m{id}"), ops::headers(headers, &format!("timer {}", self.timers.scheduled)));
        let wait = TimeDelta::hours((due - self.timers.now).into());
        let mut options = json!({ "timerKey": key.map(|key| format!("k{key}")), "headers": headers });
        if is_absolute {
            options["deliverAt"] = json!((Utc::now() + wait).to_rfc3339());
        } else {
            options["delayMs"] = json!(wait.num_milliseconds());
        }
        let mut tx = self.db.pool.begin().await.unwrap();
        let push = sqlx::query("SELECT queen.push($1, $2, '{}', $3, $4::jsonb)").bind(&self.queue);
        push.bind(name(partition)).bind(&id).bind(options.to_string()).execute(&mut *tx).await.unwrap();
        if self.end_transaction(tx, commits).await {
            if key.is_some_and(|key| self.timers.remove(key)) {
                self.model.seen.note(Event::TimerReplaced);
            }
            self.timers.pending.push(Timer { due, key, partition, id, headers });
            self.timers.pending.sort_by_key(|timer| timer.due);
        }
    }

    pub(super) async fn cancel(&mut self, key: u8, commits: bool) {
        let mut tx = self.db.pool.begin().await.unwrap();
        let cancel = sqlx::query("SELECT queen.cancel_timer($1, $2)").bind(&self.queue).bind(format!("k{key}"));
        cancel.execute(&mut *tx).await.unwrap();
        if self.end_transaction(tx, commits).await && self.timers.remove(key) {
            self.model.seen.note(Event::TimerCancelled);
        }
    }

    /// Commits or rolls back the transaction, and returns `commits`.
    async fn end_transaction(&mut self, tx: Transaction<'_, Postgres>, commits: bool) -> bool {
        if commits {
            tx.commit().await.unwrap();
        } else {
            tx.rollback().await.unwrap();
            self.model.seen.note(Event::TimerChangeRolledBack);
        }
        commits
    }

    /// Advances time until this many timers have fired. The stored timers must then be exactly the model's remaining
    /// timers.
    pub(super) async fn advance(&mut self, timers: usize) -> Result<(), TestCaseError> {
        if self.timers.scheduled == 0 {
            return Ok(());
        }
        self.wait_until_none("SELECT EXISTS (SELECT FROM queen.staged_timers WHERE queue = ANY ($1))").await;
        let remaining = self.timers.len().saturating_sub(timers);
        while self.timers.len() > remaining {
            let next =
                self.with_copy().filter_map(|run| run.timers.pending.first()).map(|timer| timer.due).min().unwrap();
            self.shift_timers(next - self.timers.now).await;
            self.reach(next);
            if let Some(copy) = &mut self.copy {
                copy.reach(next);
            }
        }
        let sql = "SELECT txn, round(extract(epoch FROM deliver_at - now()) / 3600)::int FROM queen.timers
                    WHERE queue = $1 ORDER BY deliver_at";
        let stored: Vec<(String, i32)> = sqlx::query_as(sql).bind(&self.queue).fetch_all(&self.db.pool).await.unwrap();
        let expected: Vec<_> =
            self.timers.pending.iter().map(|timer| (timer.id.clone(), timer.due - self.timers.now)).collect();
        prop_assert_eq!(stored, expected, "pending timers, with their hours left");
        Ok(())
    }

    /// Moves the stored timers this many hours into the past, and waits until those of the current hour have fired.
    async fn shift_timers(&self, hours: i32) {
        // The margins allow for a clock that has jumped.
        let sql = "UPDATE queen.timers SET (fire_at, deliver_at) = (
                     SELECT CASE WHEN is_due THEN now() ELSE fire_at - shift END, CASE WHEN is_due THEN now() ELSE deliver_at - shift END
                       FROM make_interval(hours => $2) shift, LATERAL (SELECT fire_at - shift < now() + interval '30 minutes') d (is_due))
                    WHERE queue = ANY ($1)";
        let shift = async { sqlx::query(sql).bind(self.queues()).bind(hours).execute(&self.db.pool).await.unwrap() };
        match self.deployment {
            Some(deployment) => deployment.race_brokers(shift).await,
            None => _ = shift.await,
        }
        let is_due =
            "SELECT EXISTS (SELECT FROM queen.timers WHERE queue = ANY ($1) AND fire_at < now() + interval '1 minute')";
        self.wait_until_none(is_due).await;
    }

    /// Sets the model's clock, and fires the timer of that hour.
    fn reach(&mut self, hour: i32) {
        self.timers.now = hour;
        if self.timers.pending.first().is_none_or(|timer| timer.due > hour) {
            return;
        }
        let Timer { partition, id, headers, .. } = self.timers.pending.remove(0);
        self.model.seen.note(Event::TimerFired);
        if headers.is_some() {
            self.model.seen.note(Event::HeadersDelayed);
        }
        let offset = self.model.count(partition);
        self.pushed.push((partition, offset));
        self.model.push_with(partition, id, headers);
    }

    fn with_copy(&self) -> impl Iterator<Item = &Self> {
        std::iter::once(self).chain(self.copy.as_deref())
    }

    fn queues(&self) -> Vec<String> {
        self.with_copy().map(|run| run.queue.clone()).collect()
    }

    async fn wait_until_none(&self, exists: &'static str) {
        let query = || sqlx::query_scalar::<_, bool>(exists).bind(self.queues()).fetch_one(&self.db.pool);
        eventually(3 * PATIENCE, async || !query().await.unwrap()).await;
    }
}
