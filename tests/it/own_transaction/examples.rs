//! The examples of `docs/guides/own-transaction.md` in SQL do what the page says. `tests/own-transaction/run` has the others.

use sqlx::AssertSqlSafe;

use crate::harness::{Pop, TestBroker};

const PAGE: &str = include_str!("../../../docs/guides/own-transaction.md");

/// What a page shows in this language.
fn shown(page: &'static str, language: &str) -> Vec<&'static str> {
    page.split("\n```")
        .skip(1)
        .step_by(2)
        .filter_map(|block| block.strip_prefix(language)?.strip_prefix('\n'))
        .collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_page_is_right() {
    let broker = TestBroker::start().await;
    let pop = Pop::queue("orders").group("payments").all().lease(600).wait_ms(10_000);
    let mut popped = None;
    for block in shown(PAGE, "sql") {
        if block.contains("<lease>") {
            popped = Some(broker.pop(&pop).await);
        }
        let lease = popped.as_ref().map_or("", |popped| popped.lease_id.as_str());
        // Roles belong to the whole server.
        let mine = |role: &str| format!("{role}_{}", std::process::id());
        let sql = block.replace("<lease>", lease);
        let sql = ["order_service", "payment_worker"].iter().fold(sql, |sql, role| sql.replace(role, &mine(role)));
        sqlx::raw_sql(AssertSqlSafe(sql)).execute(&broker.db.pool).await.unwrap_or_else(|e| panic!("{e}: {block}"));
    }
    assert_eq!(popped.unwrap().ids(), ["order-4711"]);
    assert_eq!(broker.pop(&Pop::queue("reminders").group("mail").all().wait_ms(10_000)).await.messages.len(), 1);
    assert_eq!(broker.pop(&Pop::queue("mail").all().wait_ms(10_000)).await.messages[0].data["send"], "receipt");
    assert_eq!(broker.get("/api/v1/timers/mail?mode=count&prefix=trial").await.expect(200).json()["count"], 0);

    let balance: i32 = sqlx::query_scalar("SELECT balance FROM accounts").fetch_one(&broker.db.pool).await.unwrap();
    assert_eq!(balance, -1999);
    for role in ["order_service", "payment_worker"] {
        let gone = format!("DROP OWNED BY {role}_{0}; DROP ROLE {role}_{0}", std::process::id());
        sqlx::raw_sql(AssertSqlSafe(gone)).execute(&broker.db.pool).await.unwrap();
    }
    broker.db.execute("DROP TABLE orders, accounts").await;
}
