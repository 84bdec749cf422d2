//! `regent seek`: moves a consumer group's position, after showing the effect with a dry run.

use chrono::{DateTime, Datelike, Utc};
use clap::Args;
use serde_json::{Value, json};

use super::client::{Broker, escaped};
use super::confirm::{Confirm, DryRun, ask};
use super::names;
use super::output::{CliResult, Failure, Out, count, counted, note, shell_word};
use super::values::{Position, instant, timestamp};
use crate::broker::reports::problems::group_argument;
use crate::input::unquoted;

/// A number in `--to` can be an offset or a Unix time. It counts as a time only from this year on, because users type
/// values such as 1000000000 (September 2001) to mean a very large offset.
const UNIX_YEAR_MIN: i32 = 2002;

#[derive(Debug, Args)]
pub struct Seek {
    /// Consumer group to move
    #[arg(value_parser = super::values::group())]
    group: String,
    /// Queue in which to move the consumer group
    queue: String,
    /// Where the consumer group should continue reading: "start", "end", the offset of the next message to deliver, an
    /// age such as 15m or 2d, or a time such as "2030-01-31 14:00" (UTC unless it names a zone). Write a Unix time with
    /// an @, as in @1798232400. A plain number is normally an offset. If it is beyond the end of every partition and
    /// looks like a past Unix time, it is read as that time
    #[arg(long, value_name = "POSITION", allow_hyphen_values = true)]
    to: String,
    /// Move the consumer group's position in this partition only, instead of in all partitions
    #[arg(long, short, value_name = "NAME")]
    partition: Option<String>,
    /// Also move forwards, and skip the unread messages before the position. Without this option, the group only moves
    /// backwards, unless the position is "end"
    #[arg(long)]
    skip: bool,
    /// Create the consumer group at this position if the queue does not have it
    #[arg(long)]
    create: bool,
    #[command(flatten)]
    dry_run: DryRun,
}

impl Seek {
    pub async fn run(self, broker: &Broker, out: &mut Out) -> CliResult {
        let mut body = self.destination(broker, out).await?;
        let mut path = format!("/api/v1/consumer-groups/{}/queues/{}", escaped(&self.group), escaped(&self.queue));
        if let Some(partition) = &self.partition {
            path.push_str(&format!("/partitions/{}", escaped(partition)));
        }
        path.push_str("/seek");
        let is_new = self.create && names::new_group(broker, &self.group, &self.queue).await.is_some();
        let only_rewinds = !(self.skip || is_new || body["toEnd"] == true);
        (body["rewindOnly"], body["dryRun"]) = (only_rewinds.into(), true.into());
        let mut plan = match broker.post(&path, &body).await {
            Err(failure) if failure.is_not_found() => return Err(self.explain_not_found(broker, failure).await),
            plan => plan?,
        };
        let creates_group = plan["createsGroup"] == true;
        if creates_group && !self.create {
            return Err(self.group_not_found(broker).await);
        }
        if only_rewinds && !self.dry_run.is_set && body.get("offset").is_some() {
            check_rewind(&plan)?;
        }
        let text = summary(&plan);
        if self.dry_run.is_set {
            return out.print_result(&plan, |out| out.line(text));
        }
        let verb = if creates_group { "Create" } else { "Move" };
        ask(
            out,
            Confirm::Always,
            &format!("{text} {verb} consumer group {} in queue {}?", group_argument(&self.group), self.queue),
        )?;
        body["dryRun"] = Value::Null;
        let mut response = broker.post(&path, &body).await?;
        response["createsGroup"] = creates_group.into();
        for key in ["skipped", "deadLettersRemoved"] {
            plan[key] = response[key].clone();
        }
        out.print_result(&response, |out| out.line(format!("{} Done.", summary(&plan))))
    }

    async fn explain_not_found(&self, broker: &Broker, failure: Failure) -> Failure {
        if let Some(text) = names::missing_queue(broker, &self.queue).await {
            Failure::Failed(text)
        } else if !self.create && names::new_group(broker, &self.group, &self.queue).await.is_some() {
            self.group_not_found(broker).await
        } else {
            failure
        }
    }

    async fn group_not_found(&self, broker: &Broker) -> Failure {
        let groups = names::groups(broker, Some(&self.queue)).await.unwrap_or_default();
        let (name, near) = (shell_word(group_argument(&self.group)), names::group_suggestion(&self.group, &groups));
        Failure::Failed(format!(
            "Consumer group not found: {name}.{near} To create it at this position, pass --create."
        ))
    }

    /// Converts `--to` into the fields of the seek request that specify the new position.
    async fn destination(&self, broker: &Broker, out: &Out) -> CliResult<Value> {
        let at = match (Position::named(&self.to), unquoted(&self.to).parse::<u64>()) {
            (Some(Position::Start), _) => return Ok(json!({"timestamp": timestamp(DateTime::UNIX_EPOCH)})),
            (Some(Position::End), _) => return Ok(json!({"toEnd": true})),
            (None, Err(_)) => instant(&self.to)?,
            (None, Ok(offset)) => {
                match instant(&self.to).ok().filter(|at| at.year() >= UNIX_YEAR_MIN && *at <= Utc::now()) {
                    Some(at) if !self.has_reached(broker, offset).await? => {
                        note(&format!("No partition has reached offset {offset}, so the number is read as a time."));
                        at
                    }
                    _ => return Ok(json!({ "offset": offset })),
                }
            }
        };
        if !out.is_json {
            note(&format!("The position is the first message at or after {}.", timestamp(at)));
        }
        Ok(json!({"timestamp": timestamp(at)}))
    }

    /// Whether any partition affected by this seek has enough messages for `offset` to be a valid position.
    async fn has_reached(&self, broker: &Broker, offset: u64) -> CliResult<bool> {
        let reaches = |partition: &Value| {
            self.partition.as_deref().is_none_or(|name| partition["name"] == name)
                && partition["lastOffset"].as_u64().is_some_and(|last| last + 1 >= offset)
        };
        let mut after = Value::Null;
        loop {
            let request = json!({"entries": [{"queue": self.queue, "after": after}]});
            let response = broker.post("/api/v1/partitions/changed", &request).await?;
            let page = &response["entries"][0];
            if page["partitions"].as_array().is_some_and(|partitions| partitions.iter().any(reaches)) {
                return Ok(true);
            }
            after = page["next"].clone();
            if after.is_null() {
                return Ok(false);
            }
        }
    }
}

/// Refuses a rewind whose position lies ahead of the group everywhere, because the user has then meant to skip.
fn check_rewind(plan: &Value) -> CliResult {
    let is_positive = |key: &str| plan[key].as_u64() > Some(0);
    if is_positive("unreadKept") && !is_positive("readAgain") && plan["truncated"] != true {
        let why = "This offset lies ahead of the consumer group. To skip the unread messages before it, pass --skip.";
        return Err(Failure::Failed(format!("{why} Nothing was changed.")));
    }
    Ok(())
}

fn summary(plan: &Value) -> String {
    let [partitions, again, skipped, leases] =
        ["partitions", "readAgain", "skipped", "leasesEnded"].map(|key| count(&plan[key]));
    let mut text = format!(
        "Partitions affected: {partitions}. Messages to redeliver: {again}. Unread messages to skip: {skipped}. Leases to release: {leases}."
    );
    if plan["deadLettersRemoved"].as_u64() > Some(0) {
        let letters = count(&plan["deadLettersRemoved"]);
        text.push_str(&format!(" Dead letters to remove, because their messages are redelivered: {letters}."));
    }
    if let Some(kept) = plan["unreadKept"].as_u64().filter(|kept| *kept > 0) {
        let kept = counted(kept, "unread message");
        text.push_str(&format!(" The group keeps {kept} before this position, unless you pass --skip."));
    }
    if plan["truncated"] == true {
        text.push_str(" The real numbers are higher, because not all partitions were counted.");
    }
    text
}
