use std::time::Duration;

use queen_mq::{Config, Message, PushItem, Queen, QueueOptions, SubscriptionMode};
use serde_json::json;

async fn bill(message: Message) -> Result<(), String> {
    // `Ok` acknowledges the message. `Err` reports it as failed, with this error text.
    if message.data["total"].as_f64() < Some(0.0) {
        return Err("negative total".into());
    }
    println!("billed {} {}", message.transaction_id, message.data);
    Ok(())
}

#[tokio::main]
async fn main() -> queen_mq::Result<()> {
    let queen = Queen::connect(Config::new("http://127.0.0.1:6632"))?;
    let orders = || queen.queue("orders.rs");
    let options = QueueOptions { lease_time: Some(30), retry_limit: Some(1), ..Default::default() };
    orders().configure(options).await?;

    let item = |id: &str, total: f64| PushItem {
        queue: "orders.rs".into(),
        partition: Some("customer-42".into()),
        transaction_id: Some(id.into()),
        payload: json!({ "total": total }),
    };
    for result in orders().push_items(vec![item("order-1", 19.99), item("order-2", -1.0)]).await? {
        println!("{} {:?}", result.transaction_id, result.status);
    }

    // The loop ends after two seconds without a message.
    let summary = orders()
        .group("billing")
        .subscription_mode(SubscriptionMode::All)
        .batch(10)
        .partitions(1)
        .poll_timeout(Duration::from_secs(1))
        .idle(Duration::from_secs(2))
        .consume(bill)
        .await?;
    println!("{} acknowledged, {} failed", summary.acked, summary.nacked);
    Ok(())
}
