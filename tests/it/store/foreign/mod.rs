//! The broker in a database that another team has set up: its defaults, privileges, encoding, locks and replication.

mod boot;
mod ids;
mod page_images;
mod restricted;
mod settings;
mod vacuum;

use sqlx::{AssertSqlSafe, Executor};

use crate::harness::{Database, unusual};

async fn run(db: &Database, sql: &str) {
    db.pool.execute(AssertSqlSafe(sql.to_owned())).await.unwrap_or_else(|error| panic!("{sql}: {error}"));
}

async fn texts(db: &Database, sql: &str) -> Vec<String> {
    sqlx::query_scalar(AssertSqlSafe(sql.to_owned())).fetch_all(&db.pool).await.unwrap()
}

/// Creates a role without privileges and with unusual defaults. Returns its name and its URL for this database.
pub(super) async fn new_role(db: &Database) -> (String, String) {
    let role = format!("regent_it_{}", uuid::Uuid::new_v4().simple());
    run(db, &unusual::create_role(&role)).await;
    let url = unusual::url_as(&db.url, &role);
    (role, url)
}
