//! Delayed pushes from SQL: the model's rules, written from `docs/sql-options.md`, and the steps that use them.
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
#[derive(Default)]
pub struct Timers {
    now: i32,
    scheduled: i32,
    /// In the order in which they are due.
    pending: Vec<Timer>,
}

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
        let mut tx = self.broker.db.pool.begin().await.unwrap();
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
        let mut tx = self.broker.db.pool.begin().await.unwrap();
        let cancel = sqlx::query("SELECT queen.cancel_timer($1, $2)").bind(&self.queue).bind(format!("k{key}"));
        cancel.execute(&mut *tx).await.unwrap();
        if self.end_transaction(tx, commits).await && self.timers.remove(key) {
            self.model.seen.note(Event::TimerCancelled);
        }
    }

    /// Returns whether it has committed.
    async fn end_transaction(&mut self, tx: Transaction<'_, Postgres>, commits: bool) -> bool {
        if commits {
            tx.commit().await.unwrap();
        } else {
            tx.rollback().await.unwrap();
            self.model.seen.note(Event::TimerChangeRolledBack);
        }
        commits
    }

    /// Lets time pass until so many timers have fired. Then the brokers must hold exactly the model's remaining timers.
    pub(super) async fn advance(&mut self, timers: usize) -> Result<(), TestCaseError> {
        if self.timers.scheduled == 0 {
            return Ok(());
        }
        self.wait_until_none("SELECT EXISTS (SELECT FROM queen.staged_timers WHERE queue = $1)").await;
        for _ in 0..timers.min(self.timers.len()) {
            let Timer { due, partition, id, headers, .. } = self.timers.pending.remove(0);
            let shift = "UPDATE queen.timers SET fire_at = fire_at - make_interval(hours => $2),
                                deliver_at = deliver_at - make_interval(hours => $2) WHERE queue = $1";
            let shift = sqlx::query(shift).bind(&self.queue).bind(due - self.timers.now);
            shift.execute(&self.broker.db.pool).await.unwrap();
            self.timers.now = due;
            // The margin allows for a clock that is set back.
            let is_due =
                "SELECT EXISTS (SELECT FROM queen.timers WHERE queue = $1 AND fire_at < now() + interval '1 minute')";
            self.wait_until_none(is_due).await;
            self.model.seen.note(Event::TimerFired);
            if headers.is_some() {
                self.model.seen.note(Event::HeadersDelayed);
            }
            let offset = self.model.count(partition);
            self.pushed.push((partition, offset));
            self.model.push_with(partition, id, headers);
        }
        let sql = "SELECT txn, round(extract(epoch FROM deliver_at - now()) / 3600)::int FROM queen.timers
                    WHERE queue = $1 ORDER BY deliver_at";
        let stored: Vec<(String, i32)> =
            sqlx::query_as(sql).bind(&self.queue).fetch_all(&self.broker.db.pool).await.unwrap();
        let expected: Vec<_> =
            self.timers.pending.iter().map(|timer| (timer.id.clone(), timer.due - self.timers.now)).collect();
        prop_assert_eq!(stored, expected, "pending timers, with their hours left");
        Ok(())
    }

    async fn wait_until_none(&self, exists: &'static str) {
        let query = || sqlx::query_scalar::<_, bool>(exists).bind(&self.queue).fetch_one(&self.broker.db.pool);
        eventually(3 * PATIENCE, async || !query().await.unwrap()).await;
    }
}
