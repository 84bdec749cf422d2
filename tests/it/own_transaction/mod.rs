//! `queen.push` and `queen.ack`: messages and acknowledgements that commit with the application's own rows
//! (`docs/guides/own-transaction.md`).

mod ack;
mod batches;
mod delays;
mod examples;
mod follow_ups;
mod guarded;
mod hash;
mod held_up;
mod histories;
mod late;
mod new_groups;
mod order;
mod overtaking;
mod push;
mod rights;
mod slow_commits;

use serde_json::json;
use sqlx::{Connection, Executor, PgConnection};

use crate::harness::{Client, Database, Popped};

/// A connection of an application.
async fn application(db: &Database) -> PgConnection {
    db.application().await
}

/// Pushes one message whose payload names it.
async fn push<'e>(connection: impl Executor<'e, Database = sqlx::Postgres>, queue: &str, partition: &str, id: &str) {
    let push = "SELECT queen.push($1, $2, $3::text, transaction_id => $4)";
    let payload = json!({ "id": id }).to_string();
    sqlx::query(push).bind(queue).bind(partition).bind(payload).bind(id).execute(connection).await.unwrap();
}

/// Acknowledges the whole batch.
async fn ack(connection: &mut PgConnection, lease: &str) -> Result<i64, String> {
    let result = sqlx::query_scalar("SELECT queen.ack($1)").bind(lease).fetch_one(&mut *connection).await;
    ended(connection, result).await
}

/// Acknowledges one message.
async fn ack_one(connection: &mut PgConnection, popped: &Popped, nth: usize, status: &str) -> Result<bool, String> {
    let message = &popped.messages[nth];
    let result = sqlx::query_scalar("SELECT queen.ack($1, $2, $3, $4, $5)")
        .bind(&message.lease_id)
        .bind(&message.transaction_id)
        .bind(status)
        .bind(format!("{status}, says the application"))
        .bind(&message.partition_id)
        .fetch_one(&mut *connection)
        .await;
    ended(connection, result).await
}

/// Waits until the statement has ended, and returns its result or SQLSTATE. PostgreSQL reports an error before it
/// releases the statement's locks, and a pop that arrives in between skips the locked partition.
async fn ended<T>(connection: &mut PgConnection, result: sqlx::Result<T>) -> Result<T, String> {
    connection.ping().await.unwrap();
    result.map_err(code)
}

/// The SQLSTATE of an error.
fn code(error: sqlx::Error) -> String {
    let error = error.into_database_error().expect("PostgreSQL says no");
    error.code().expect("an SQLSTATE").into_owned()
}

/// Pushes over HTTP, for cases that begin with messages.
async fn stored(broker: &Client, queue: &str, partition: &str, ids: &[&str]) {
    broker.push_ids(queue, partition, ids).await;
}
