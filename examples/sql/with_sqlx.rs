use std::env::var;

use serde_json::{Value, json};

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let database = sqlx::PgPool::connect(&var("DATABASE_URL")?).await?;
    let orders = var("REGENT_URL")? + "/api/v1/pop/queue/orders?consumerGroup=payments&subscriptionMode=all&wait=true&timeout=2000";

    let (id, customer, total) = (uuid::Uuid::now_v7().to_string(), "lee", 450);
    let message = json!({ "customer": customer, "total": total }).to_string();
    let mut tx = database.begin().await?;
    sqlx::query("INSERT INTO orders VALUES ($1, $2, $3)").bind(&id).bind(customer).bind(total).execute(&mut *tx).await?;
    let push = sqlx::query("SELECT queen.push('orders', $1, $2, transaction_id => $3)");
    push.bind(customer).bind(message).bind(&id).execute(&mut *tx).await?;
    tx.commit().await?;

    while let response = reqwest::get(&orders).await? && response.status() == 200 {
        let batch: Value = response.json().await?;
        let mut tx = database.begin().await?;
        for order in batch["messages"].as_array().into_iter().flatten().map(|message| &message["data"]) {
            let pay = "INSERT INTO accounts AS a VALUES ($1, - $2) ON CONFLICT (customer) DO UPDATE SET balance = a.balance - $2";
            sqlx::query(pay).bind(order["customer"].as_str()).bind(order["total"].as_i64()).execute(&mut *tx).await?;
        }
        sqlx::query("SELECT queen.ack($1)").bind(batch["leaseId"].as_str()).execute(&mut *tx).await?;
        tx.commit().await?;
    }
    Ok(())
}
