//! The proxy fails a test whose fault has not happened.

use sqlx::{Connection, Executor, PgConnection};

use crate::harness::{Cut, Database, Proxy};

async fn armed(db: &Database) -> Proxy {
    let proxy = Proxy::to(db).await;
    proxy.arm(Cut::Before, b"the trigger");
    proxy
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[should_panic(expected = "has not fired: Before at \"the trigger\"")]
async fn a_proxy_cannot_be_dropped_before_its_fault() {
    drop(armed(&Database::migrated().await).await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[should_panic(expected = "has not fired: Before at \"the trigger\"")]
async fn a_fault_cannot_replace_one_that_has_not_fired() {
    let proxy = armed(&Database::migrated().await).await;
    proxy.arm(Cut::After, b"another");
    std::mem::forget(proxy);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_proxy_can_be_armed_again_and_dropped_after_its_fault() {
    let db = Database::migrated().await;
    let proxy = Proxy::to(&db).await;
    for fired in 1..=2 {
        let mut connection = PgConnection::connect(&proxy.url).await.unwrap();
        proxy.arm(Cut::Before, b"the trigger");
        connection.execute("SELECT 'something else'").await.unwrap();
        connection.execute("SELECT 'the trigger'").await.unwrap_err();
        assert_eq!(proxy.faults_fired(), fired);
    }
}
