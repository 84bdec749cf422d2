//! `regent compact`: has the broker return unused space to the operating system.

use std::time::Duration;

use serde_json::{Value, json};

use super::client::Broker;
use super::confirm::{Confirm, ask};
use super::names::items;
use super::output::{CliResult, Out, note};
use crate::input::size;

/// The broker responds when it has finished, and each large table can take an hour.
const TIMEOUT: Duration = Duration::from_secs(24 * 3_600);

pub async fn run(broker: Broker, out: &mut Out) -> CliResult {
    ask(
        out,
        Confirm::OnTerminal,
        "Compact the tables? No data is deleted, but the database has extra load meanwhile.",
    )?;
    out.progress("Compacting…");
    let report = broker.with_response_timeout(TIMEOUT).post("/api/v1/system/compact", &json!({})).await;
    out.progress("");
    let report = report?;
    out.print_result(&report, |out| {
        let [returned, after] =
            ["returnedBytes", "bytesAfter"].map(|key| size::format(report[key].as_i64().unwrap_or(0)));
        items(&report["warnings"]).iter().filter_map(Value::as_str).for_each(note);
        out.line(format!("Returned {returned} to the operating system. The tables and indexes now take {after}."))
    })
}
