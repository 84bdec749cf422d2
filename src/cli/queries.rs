//! `regent queries`: lists stream queries, or deletes one.

use clap::Args;
use serde_json::{Value, json};

use super::client::{Broker, escaped, query};
use super::confirm::{Confirm, DryRun, ask_again_if_more};
use super::group::with_remedy;
use super::names::items;
use super::output::{CliResult, Failure, Out, Table, count, shell_word};
use crate::input::size;

const PATH: &str = "/streams/v1/queries";

#[derive(Debug, Args)]
pub struct Queries {
    /// Permanently delete this query with its state and its consumer group. This is refused while that group is in use
    #[arg(long, value_name = "NAME")]
    delete: Option<String>,
    /// Delete the query even if its workers are running. They then process the stored messages again, or skip them
    #[arg(long, requires = "delete")]
    force: bool,
    #[command(flatten)]
    dry_run: DryRun,
}

async fn page(broker: &Broker, from: &str) -> CliResult<Value> {
    broker.get(&format!("{PATH}{}", query(&[("from", Some(from))]))).await
}

async fn find(broker: &Broker, name: &str) -> CliResult<Value> {
    let found = page(broker, name).await?["queries"][0].clone();
    if found["name"] != name {
        return Err(Failure::Failed(format!(
            "Stream query not found: {name}. To list the queries, run regent queries."
        )));
    }
    Ok(found)
}

impl Queries {
    pub async fn run(self, broker: &Broker, out: &mut Out) -> CliResult {
        let Some(name) = self.delete.as_deref() else { return list(broker, out).await };
        let found = find(broker, name).await?;
        let action = |query: &Value| {
            let (shown, keys) = (shell_word(name), count(&query["keys"]));
            format!("permanently delete stream query {shown} with {keys} state keys and its consumer group")
        };
        if !self.dry_run.allows(out, Confirm::Always, &action(&found), found.clone())? {
            return Ok(());
        }
        ask_again_if_more(out, Confirm::Always, &found, &["keys"], find(broker, name), action).await?;
        if !self.force {
            let [group, queue] =
                ["consumer_group", "source_queue"].map(|key| escaped(found[key].as_str().unwrap_or_default()));
            let check = format!("/api/v1/consumer-groups/{group}/queues/{queue}?ifUnused=true&dryRun=true");
            broker.delete(&check).await.map_err(with_remedy)?;
        }
        out.print_result(&broker.delete(&format!("{PATH}/{}", escaped(name))).await?, |out| out.line("Deleted."))
    }
}

async fn list(broker: &Broker, out: &mut Out) -> CliResult {
    let (mut queries, mut next) = (Vec::new(), Some(String::new()));
    while let Some(from) = next {
        let page = page(broker, &from).await?;
        queries.extend(items(&page["queries"]));
        next = page["next"].as_str().map(str::to_owned);
    }
    out.print_result(&json!({ "queries": queries }), |out| {
        let mut table = Table::new(&["query", "source queue", "group", "keys>", "size>"]);
        for query in &queries {
            let text = |key: &str| query[key].as_str().unwrap_or_default().to_owned();
            let bytes = size::format(query["bytes"].as_i64().unwrap_or(0));
            table.row([text("name"), text("source_queue"), text("consumer_group"), count(&query["keys"]), bytes]);
        }
        table.print(out, "No stream queries.")
    })
}
