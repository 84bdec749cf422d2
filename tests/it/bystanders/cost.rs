//! Counts statements and buffers with PostgreSQL's `pg_stat_statements`.

use std::collections::HashMap;

use crate::harness::{Database, between_attempts};

/// The broker polls the staging tables at short intervals after they were used. That depends on time, so each such
/// statement counts once.
const READ: &str = "
SELECT queryid AS id, left(query, 300) AS text, calls / polls AS calls, (shared_blks_hit + shared_blks_read) / polls AS buffers
FROM pg_stat_statements, LATERAL (SELECT CASE WHEN query LIKE '%FROM queen.staged%' THEN calls ELSE 1 END) AS p (polls)
WHERE query NOT LIKE '%pg_stat_statements%'";

/// A statement is counted only when it ends. The comment keeps this query out of the counts.
const IS_BUSY: &str = "
SELECT EXISTS (SELECT /* not for pg_stat_statements */ FROM pg_stat_activity
  WHERE backend_type = 'client backend' AND state <> 'idle' AND pid <> pg_backend_pid())";

#[derive(sqlx::FromRow)]
struct Statement {
    id: i64,
    text: String,
    calls: i64,
    buffers: i64,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Total {
    pub(super) statements: i64,
    pub(super) buffers: i64,
}

impl Total {
    /// The margins allow for deeper indexes and for another choice between a fast and a slow path.
    pub(super) fn exceeds(self, alone: Total) -> bool {
        self.statements > alone.statements + 4 || self.buffers > 2 * alone.buffers + 30
    }
}

/// What the database has done since [`Cost::reset`].
pub(super) struct Cost(HashMap<i64, Statement>);

impl Cost {
    pub(super) async fn reset(db: &Database) {
        db.execute("SELECT pg_stat_statements_reset()").await;
    }

    /// Waits until the count stops growing, to include the work that follows a response.
    pub(super) async fn settled(db: &Database) -> Cost {
        let (mut cost, mut attempts) = (Cost::read(db).await, 0);
        loop {
            let before = cost.total().statements;
            between_attempts().await;
            let is_busy: bool = sqlx::query_scalar(IS_BUSY).fetch_one(&db.pool).await.unwrap();
            (cost, attempts) = (Cost::read(db).await, attempts + 1);
            if !is_busy && cost.total().statements == before || attempts == 20 {
                return cost;
            }
        }
    }

    pub(super) async fn read(db: &Database) -> Cost {
        let statements: Vec<Statement> = sqlx::query_as(READ).fetch_all(&db.pool).await.unwrap();
        Cost(statements.into_iter().map(|statement| (statement.id, statement)).collect())
    }

    /// Keeps what both measurements contain. This removes background tasks and the warming of a connection's caches.
    pub(super) fn intersect(&mut self, other: &Cost) {
        self.0.retain(|id, own| {
            let Some(again) = other.0.get(id) else { return false };
            (own.calls, own.buffers) = (own.calls.min(again.calls), own.buffers.min(again.buffers));
            true
        });
    }

    pub(super) fn total(&self) -> Total {
        Total {
            statements: self.0.values().map(|statement| statement.calls).sum(),
            buffers: self.0.values().map(|statement| statement.buffers).sum(),
        }
    }

    pub(super) fn costliest_statement(&self) -> &str {
        self.0.values().max_by_key(|statement| statement.buffers).map_or("", |statement| statement.text.as_str())
    }
}
