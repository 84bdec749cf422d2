//! The conditions of hosted PostgreSQL plans: connection limits, rejected logins, poolers and moves to another server.

mod connections;
mod poolers;
mod sequences;
mod shrinking;

use serde_json::Value;
use sqlx::{AssertSqlSafe, Connection, Executor, PgConnection};

use crate::harness::{Client, Database, Server, unusual};

/// A server with the database `app`, which belongs to the unprivileged role `regent`.
struct Plan {
    server: Server,
    /// Connects as a superuser.
    db: Database,
    /// Connects as `regent`.
    url: String,
}

impl Plan {
    async fn start(settings: &str) -> Plan {
        let settings = format!("max_connections = 60\nshared_buffers = 16MB\n{settings}");
        let server = tokio::task::block_in_place(|| Server::configured(&settings));
        let db = Database::of(&server, "app").await;
        let plan = Plan { url: unusual::url_as(&db.url, "regent"), server, db };
        plan.administer("CREATE ROLE regent LOGIN PASSWORD 'regent'; ALTER DATABASE app OWNER TO regent").await;
        plan
    }

    /// Runs SQL as a superuser in another database.
    async fn administer(&self, sql: &str) {
        let mut connection = PgConnection::connect(&self.server.url("postgres")).await.unwrap();
        connection.execute(AssertSqlSafe(sql.to_owned())).await.unwrap();
        connection.close().await.unwrap();
    }

    async fn disconnect_brokers(&self) {
        self.administer("SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = 'regent'").await;
    }
}

/// The finding of `regent doctor` with this name.
async fn finding(broker: &Client, name: &str) -> Value {
    let report = broker.get("/api/v1/system/doctor").await.expect(200).json();
    report["findings"].as_array().unwrap().iter().find(|finding| finding["what"] == name).unwrap().clone()
}
