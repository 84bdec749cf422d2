//! Rows that are rewritten all the time: their uniqueness without unique indexes, and their cost beside an open transaction.

mod names;
mod notifications;
mod old_versions;
mod pruning;
mod uniqueness;

use sqlx::{AssertSqlSafe, Executor, PgConnection};

use crate::harness::Database;

async fn number(db: &Database, sql: &str) -> i64 {
    let query = sqlx::query_scalar(AssertSqlSafe(format!("SELECT ({sql})::bigint")));
    query.fetch_one(&db.pool).await.unwrap_or_else(|error| panic!("{sql}: {error}"))
}

/// A session that holds a snapshot and table locks, as `pg_dump` does.
async fn open_dump(db: &Database) -> PgConnection {
    let mut dump = db.application().await;
    let begin = "BEGIN ISOLATION LEVEL REPEATABLE READ; SET LOCAL application_name = dump;
        SELECT FROM queen.log_partitions, queen.log_consumers";
    dump.execute(begin).await.unwrap();
    dump
}
