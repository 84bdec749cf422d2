//! `regent doctor`.

use chrono::{DateTime, Utc};
use serde_json::{Value, json};

use super::client::Broker;
use super::output::{Failure, Out, shown};

/// Clocks of hosts that are kept in time differ by less.
const CLOCKS_SECONDS: f64 = 2.0;

pub async fn run(broker: &Broker, out: &mut Out) -> Result<(), Failure> {
    let asked = Utc::now();
    let mut report = broker.get("/api/v1/system/doctor").await?;
    let there = report["now"].as_str().and_then(|at| at.parse::<DateTime<Utc>>().ok());
    if let (Some(there), Value::Array(findings)) = (there, &mut report["findings"]) {
        let apart = (there - asked).as_seconds_f64().abs();
        let is_good = apart < CLOCKS_SECONDS;
        let advice =
            if is_good { "" } else { "Synchronize the clocks of this machine and the broker, for example with NTP." };
        let verdict = if is_good { "good" } else { "doubtful" };
        findings.push(json!({"what": "local clock", "verdict": verdict, "found": format!("differs from the broker's clock by {apart:.1} s"), "advice": advice}));
    }
    let findings = report["findings"].as_array().cloned().unwrap_or_default();
    out.answer(&report, |out| {
        for finding in &findings {
            let text = |key: &str| shown(finding[key].as_str().unwrap_or_default());
            let mark = match finding["verdict"].as_str() {
                Some("good") => "ok  ",
                Some("bad") => "BAD ",
                _ => "WARN",
            };
            out.line(format!("{mark} {:<18} {}", text("what"), text("found")))?;
            if !text("advice").is_empty() {
                out.line(format!("     {:<18} {}", "", text("advice")))?;
            }
        }
        Ok(())
    })?;
    if findings.iter().any(|finding| finding["verdict"] == "bad") { Err(Failure::NotWell) } else { Ok(()) }
}
