//! An `autoAck` pop that is interrupted while its ack commits never reports success without the consumed messages.

use serde_json::json;
use tokio::task::block_in_place;

use super::hanging_commits::hold_commits;
use crate::harness::{BrokerProcess, Client, Database, PATIENCE, Pop, Proxy, Reply, Server, eventually};

/// Pops the first of two messages, and runs `interrupt` while the commit of its ack hangs.
async fn interrupted_pop(db: &Database, client: &Client, interrupt: impl AsyncFnOnce()) -> Reply {
    db.execute(
        "CREATE FUNCTION hang() RETURNS trigger LANGUAGE plpgsql SET lock_timeout = 0 AS $$ BEGIN
           PERFORM pg_advisory_xact_lock_shared(7001); RETURN NULL; END $$;
         CREATE CONSTRAINT TRIGGER hang AFTER UPDATE ON queen.log_consumers DEFERRABLE INITIALLY DEFERRED
           FOR EACH ROW WHEN (NEW.committed > OLD.committed) EXECUTE FUNCTION hang()",
    )
    .await;
    client.push_ids("q", "p", ["first", "second"]).await;
    let holder = hold_commits(db).await.unwrap();
    let pop = Pop::queue("q").group("g").all().batch(1).auto_ack().wait_ms(20_000);
    let (reply, ()) = tokio::join!(client.pop_reply(&pop), async {
        eventually(PATIENCE, async || db.lock_waits("%log_consumers%").await > 0).await;
        interrupt().await;
        holder.rollback().await.unwrap();
    });
    reply
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_database_restart_fails_the_pop() {
    let server = block_in_place(|| Server::configured("shared_buffers = 16MB\n"));
    let db = Database::of(&server, "app").await;
    let proxy = Proxy::to(&db).await;
    let process = BrokerProcess::on(&proxy.url).await;
    let restart = async || {
        // New connections find the statistics reset, as after a crash.
        db.execute("SELECT pg_stat_reset_shared('bgwriter')").await;
        proxy.cut_busy_connections();
        eventually(PATIENCE, async || process.log().contains("ack flush failed")).await;
    };
    let reply = interrupted_pop(&db, &process.client(), restart).await.expect(503);
    assert!(reply.text.contains("unknown"), "{}", reply.text);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pop_maintenance_lets_the_pop_finish() {
    let db = Database::migrated().await;
    let process = BrokerProcess::on(&db.url).await;
    let client = process.client();
    let pause = async || {
        client.post_json("/api/v1/system/maintenance/pop", &json!({ "enabled": true })).await.expect(200);
    };
    let reply = interrupted_pop(&db, &client, pause).await.expect(200);
    assert_eq!(reply.json()["messages"][0]["transactionId"], "first");
}
