use std::env::var;

use sea_orm::sea_query::{ExprTrait, OnConflict};
use sea_orm::{Database, Set, TransactionTrait, entity::prelude::*, raw_sql};
use serde_json::{Value, from_value, json};

mod order {
    use sea_orm::entity::prelude::*;

    #[sea_orm::model]
    #[derive(Clone, Debug, PartialEq, DeriveEntityModel)]
    #[sea_orm(table_name = "orders")]
    pub struct Model {
        #[sea_orm(primary_key, auto_increment = false)]
        pub id: String,
        pub customer: String,
        pub total: i32,
    }
    impl ActiveModelBehavior for ActiveModel {}
}

mod account {
    use sea_orm::entity::prelude::*;

    #[sea_orm::model]
    #[derive(Clone, Debug, PartialEq, DeriveEntityModel)]
    #[sea_orm(table_name = "accounts")]
    pub struct Model {
        #[sea_orm(primary_key, auto_increment = false)]
        pub customer: String,
        pub balance: i32,
    }
    impl ActiveModelBehavior for ActiveModel {}
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let database = Database::connect(var("DATABASE_URL")?).await?;
    let orders = var("REGENT_URL")? + "/api/v1/pop/queue/orders?consumerGroup=payments&subscriptionMode=all&wait=true&timeout=2000";

    let tx = database.begin().await?;
    let order = order::ActiveModel { id: Set(uuid::Uuid::now_v7().to_string()), customer: Set("max".into()), total: Set(800) };
    let order = order.insert(&tx).await?;
    let message = json!({ "customer": order.customer, "total": order.total }).to_string();
    tx.execute_raw(raw_sql!(Postgres, "SELECT queen.push('orders', {order.customer}, {message}, {order.id})")).await?;
    tx.commit().await?;

    while let response = reqwest::get(&orders).await? && response.status() == 200 {
        let batch: Value = response.json().await?;
        let tx = database.begin().await?;
        for order in batch["messages"].as_array().into_iter().flatten().map(|message| &message["data"]) {
            let total: i32 = from_value(order["total"].clone())?;
            let new = account::ActiveModel { customer: Set(from_value(order["customer"].clone())?), balance: Set(-total) };
            let mut known = OnConflict::column(account::Column::Customer);
            known.value(account::Column::Balance, account::Column::Balance.into_expr().sub(total));
            account::Entity::insert(new).on_conflict(known).exec(&tx).await?;
        }
        let lease: String = from_value(batch["leaseId"].clone())?;
        tx.execute_raw(raw_sql!(Postgres, "SELECT queen.ack({lease})")).await?;
        tx.commit().await?;
    }
    Ok(())
}
