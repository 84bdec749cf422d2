//! `regent seek`, and instants on a command line.

use chrono::{DateTime, SecondsFormat, SubsecRound, TimeDelta, Utc};
use clap::Args;
use serde_json::{Value, json};

use super::client::{Broker, escaped};
use super::output::{Failure, Out, count};

#[derive(Debug, Args)]
pub struct Seek {
    /// Consumer group to move
    group: String,
    /// Queue in which to move the consumer group
    queue: String,
    /// Where the consumer group should continue reading: "start", "end", the offset of the next message to deliver, an
    /// age such as 15m or 2d, or a timestamp such as 2030-01-31T14:00:00Z
    #[arg(long, value_name = "POSITION")]
    to: String,
    /// Move the consumer group's position in this partition only, instead of in all partitions
    #[arg(long, value_name = "NAME")]
    partition: Option<String>,
    /// Show how many messages would be replayed or skipped, without changing anything
    #[arg(long)]
    dry_run: bool,
}

/// A length of time: `90s`, `15m`, `1h`, `2d`.
pub fn length(text: &str) -> Result<TimeDelta, &'static str> {
    let of = |(unit, seconds): (char, i64)| Some(i64::from(text.strip_suffix(unit)?.parse::<u32>().ok()?) * seconds);
    let seconds = [('s', 1), ('m', 60), ('h', 3_600), ('d', 86_400)].into_iter().find_map(of);
    seconds.and_then(TimeDelta::try_seconds).ok_or("expected a duration such as 90s, 15m, 1h or 2d")
}

/// `15m` ago, or an instant.
pub fn instant(text: &str) -> Result<String, Failure> {
    let at = match length(text) {
        Ok(ago) => Utc::now().trunc_subsecs(3).checked_sub_signed(ago),
        Err(_) => DateTime::parse_from_rfc3339(text).ok().map(|at| at.to_utc()),
    };
    let at = at.ok_or_else(|| unreadable(text))?;
    // A timestamp that was typed with more than milliseconds keeps its digits.
    let digits = if at == at.trunc_subsecs(3) { SecondsFormat::Millis } else { SecondsFormat::AutoSi };
    Ok(at.to_rfc3339_opts(digits, true))
}

fn unreadable(text: &str) -> Failure {
    Failure::Usage(format!(
        "{text:?} is not a valid time; use an age such as 15m or 2d, or a timestamp such as 2030-01-31T14:00:00Z"
    ))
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
            "Partitions affected: {}. Messages to redeliver: {}. Unread messages to skip: {}. Leases to release: {}.",
            told("partitions"),
            told("readAgain"),
            told("skipped"),
            told("leasesEnded"),
        );
        let text = if plan["truncated"] == true {
            format!("{text} The real numbers are higher, because not all partitions were counted.")
        } else {
            text
        };
        if self.dry_run {
            return out.answer(&plan, |out| out.line(text));
        }
        out.ask(&format!("{text} Move consumer group {} in queue {}?", self.group, self.queue))?;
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
        assert!(instant("2026-12-17T14:32:00.123456Z").is_ok_and(|at| at == "2026-12-17T14:32:00.123456Z"));
        for good in ["90s", "15m", "1h", "2d"] {
            assert!(instant(good).is_ok(), "{good}");
        }
        for bad in ["", "h", "1w", "-1h", "yesterday", "ü"] {
            assert!(matches!(instant(bad), Err(Failure::Usage(_))), "{bad}");
        }
    }
}
