//! `regent seek`, and instants on a command line.

use chrono::{DateTime, SecondsFormat, TimeDelta, Utc};
use clap::Args;
use serde_json::{Value, json};

use super::client::{Broker, escaped};
use super::output::{Failure, Out, count};

#[derive(Debug, Args)]
pub struct Seek {
    /// The group
    group: String,
    /// The queue
    queue: String,
    /// Where to: start, end, an offset (4711), so long ago (90s, 15m, 1h, 2d) or an ISO-8601 time
    #[arg(long, value_name = "PLACE")]
    to: String,
    /// Only this partition
    #[arg(long, value_name = "NAME")]
    partition: Option<String>,
    /// Only say what would happen
    #[arg(long)]
    dry_run: bool,
}

/// A length of time: `90s`, `15m`, `1h`, `2d`.
pub fn length(text: &str) -> Result<TimeDelta, &'static str> {
    let of = |(unit, seconds): (char, i64)| Some(i64::from(text.strip_suffix(unit)?.parse::<u32>().ok()?) * seconds);
    let seconds = [('s', 1), ('m', 60), ('h', 3_600), ('d', 86_400)].into_iter().find_map(of);
    seconds.and_then(TimeDelta::try_seconds).ok_or("write 90s, 15m, 1h or 2d")
}

/// `15m` ago, or an instant.
pub fn instant(text: &str) -> Result<String, Failure> {
    let at = match length(text) {
        Ok(ago) => Utc::now().checked_sub_signed(ago),
        Err(_) => DateTime::parse_from_rfc3339(text).ok().map(|at| at.to_utc()),
    };
    at.map(|at| at.to_rfc3339_opts(SecondsFormat::Millis, true)).ok_or_else(|| unreadable(text))
}

fn unreadable(text: &str) -> Failure {
    Failure::Usage(format!("{text:?} is no time: write 15m, 1h, 2d or 2026-12-17T14:32:00Z"))
}

impl Seek {
    pub async fn run(self, broker: &Broker, out: &mut Out) -> Result<(), Failure> {
        let mut body = match self.to.as_str() {
            "start" => json!({"timestamp": "1970-01-01T00:00:00Z"}),
            "end" => json!({"toEnd": true}),
            place => match place.parse::<u64>() {
                Ok(offset) => json!({ "offset": offset }),
                Err(_) => json!({"timestamp": instant(place)?}),
            },
        };
        let mut path = format!("/api/v1/consumer-groups/{}/queues/{}", escaped(&self.group), escaped(&self.queue));
        if let Some(partition) = &self.partition {
            path.push_str(&format!("/partitions/{}", escaped(partition)));
        }
        path.push_str("/seek");
        body["dryRun"] = true.into();
        let plan = broker.post(&path, &body).await?;
        let told = |key: &str| count(&plan[key]);
        let text = format!(
            "On {} partitions {} messages will be read again, {} unread ones skipped, {} leases ended.",
            told("partitions"),
            told("readAgain"),
            told("skipped"),
            told("leasesEnded"),
        );
        let text =
            if plan["truncated"] == true { format!("{text} More partitions move than were counted.") } else { text };
        if self.dry_run {
            return out.answer(&plan, |out| out.line(text));
        }
        out.ask(&format!("{text} Move {} on {}?", self.group, self.queue))?;
        body["dryRun"] = Value::Null;
        let answer = broker.post(&path, &body).await?;
        out.answer(&answer, |out| out.line(format!("{text} Done.")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn instants_are_read_as_people_write_them() {
        assert!(instant("2026-12-17T14:32:00+01:00").is_ok_and(|at| at == "2026-12-17T13:32:00.000Z"));
        for good in ["90s", "15m", "1h", "2d"] {
            assert!(instant(good).is_ok(), "{good}");
        }
        for bad in ["", "h", "1w", "-1h", "yesterday", "ü"] {
            assert!(matches!(instant(bad), Err(Failure::Usage(_))), "{bad}");
        }
    }
}
