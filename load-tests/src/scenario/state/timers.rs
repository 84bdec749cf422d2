//! Very many timers on two brokers, of which one is killed half way: each once, none early, and how late.
//!
//! Only a few are consumed while they fire, so that the CPU is that of firing. Those tell the lateness at a waiting consumer; all tell it
//! by when they were stored.

use std::collections::HashMap;
use std::time::Duration;

use anyhow::{Context, Result};
use chrono::{DateTime, Utc};
use serde_json::Value;
use tokio::time::{Instant, sleep_until};

use super::{Client, Site, timer};
use crate::broker_process::BrokerProcess;
use crate::figures::Latency;
use crate::sample::proc;
use crate::scenario::fresh_queue;

/// One of so many goes to the queue that is consumed meanwhile.
const WATCHED_EVERY: u32 = 100;
const SET_AT_ONCE: usize = 250;
/// Time for setting one, before the first is due.
const LEAD_EACH: Duration = Duration::from_micros(80);

/// By the id of its message: when a timer is due, and how often it came.
#[derive(Default)]
struct Book {
    timers: HashMap<String, (DateTime<Utc>, u32)>,
    early: u64,
    strangers: u64,
    stored: Latency,
}

impl Book {
    /// Enters a message; answers when it was due.
    fn came(&mut self, message: &Value) -> Result<Option<DateTime<Utc>>> {
        let Some((due, times)) = message["id"].as_str().and_then(|id| self.timers.get_mut(id)) else {
            self.strangers += 1;
            return Ok(None);
        };
        let stored = instant(&message["createdAt"])?;
        *times += 1;
        self.early += u64::from(stored.timestamp_millis() < due.timestamp_millis());
        self.stored.record((stored - *due).to_std().unwrap_or_default());
        Ok(Some(*due))
    }

    fn faults(&self) -> [(&'static str, u64); 4] {
        let count =
            |is_meant: fn(u32) -> bool| self.timers.values().filter(|(_, times)| is_meant(*times)).count() as u64;
        [
            ("timers that never fired", count(|times| times == 0)),
            ("timers that fired again", count(|times| times > 1)),
            ("timers that fired early", self.early),
            ("messages of no timer", self.strangers),
        ]
    }
}

fn instant(text: &Value) -> Result<DateTime<Utc>> {
    text.as_str().unwrap_or_default().parse().with_context(|| format!("read the instant {text}"))
}

pub async fn campaign(site: &mut Site<'_>) -> Result<()> {
    let mut second = BrokerProcess::prepare(&site.args.broker_cmd, None)?;
    second.start(&[("DATABASE_URL", &site.broker.embedded_url()?)]).await?;
    let (all, within) = (site.args.timers, Duration::from_secs(site.args.within.into()));
    let (queue, watched) = (fresh_queue("timers"), fresh_queue("watched"));
    let first_due = Instant::now() + Duration::from_secs(1) + LEAD_EACH * all;
    let (mut book, mut clients) = (Book::default(), [site.client(), Client::of(&second)]);
    for (turn, some) in (0..all).collect::<Vec<_>>().chunks(SET_AT_ONCE).enumerate() {
        let one = |nth: &u32| {
            let delay = (first_due + within * *nth / all).saturating_duration_since(Instant::now());
            let queue = if nth.is_multiple_of(WATCHED_EVERY) { &watched } else { &queue };
            timer(
                queue,
                nth % site.common.partitions.unwrap_or(100).max(1),
                (*nth).into(),
                delay.as_millis(),
                site.common.payload,
            )
        };
        let body = format!("[{}]", some.iter().map(one).collect::<Vec<_>>().join(","));
        let told: Value = clients[turn % 2].post("timers", &body).await?;
        for set in told["results"].as_array().into_iter().flatten() {
            book.timers
                .insert(set["messageId"].as_str().unwrap_or_default().to_owned(), (instant(&set["deliverAt"])?, 0));
        }
    }
    site.expect("timers that were set", book.timers.len() as u64, all.into());
    if Instant::now() > first_due {
        eprintln!("the first timers were due before the last were set: the figures are not those of firing alone");
    }
    sleep_until(first_due).await;

    let [client, _] = &mut clients;
    let cpu_of = |broker: &BrokerProcess| broker.pid().and_then(proc::cpu_seconds);
    let (from, second_from) = (site.sampler.cpu(), cpu_of(&second).unwrap_or_default());
    let give_up = Instant::now() + within + Duration::from_secs_f64(site.common.drain_timeout);
    let (delivered, mut came, mut second_spent) = (Latency::default(), 0, 0.0);
    while came < all.div_ceil(WATCHED_EVERY) && Instant::now() < give_up {
        for message in client.pop(&watched).await? {
            came += 1;
            if let Some(due) = book.came(&message)? {
                delivered.record((Utc::now() - due).to_std().unwrap_or_default());
            }
        }
        if let Some(cpu) = cpu_of(&second).filter(|_| came * WATCHED_EVERY >= all / 2) {
            second_spent = cpu - second_from;
            second.kill().await?;
        }
    }
    let mut spent = site.spent_since(&from)?;
    spent.broker += second_spent;
    second.finish(false).await?;

    // Until all have come, and then nothing more does.
    for queue in [&queue, &watched] {
        loop {
            let messages = client.pop(queue).await?;
            if messages.is_empty() && (came >= all || Instant::now() > give_up) {
                break;
            }
            came += messages.len() as u32;
            messages.iter().try_for_each(|message| book.came(message).map(drop))?;
        }
    }
    site.tell_cost("fired timer", all.into(), spent);
    for (name, late) in [("late when stored", book.stored.quantiles()), ("late at a consumer", delivered.quantiles())] {
        let ms = |us: u64| us as f64 / 1e3;
        site.tell(
            name,
            &[
                ("timers", late.count as f64),
                ("p50_ms", ms(late.p50_us)),
                ("p99_ms", ms(late.p99_us)),
                ("max_ms", ms(late.max_us)),
            ],
        );
    }
    book.faults().into_iter().for_each(|(what, count)| site.expect(what, count, 0));
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn each_broken_promise_is_found() -> Result<()> {
        let at = |second: u8| json!(format!("2027-01-01T00:00:0{second}Z"));
        let due = instant(&at(5))?;
        let timers = ["fine", "lost", "twice", "early"].map(|id| (id.to_owned(), (due, 0))).into();
        let mut book = Book { timers, ..Book::default() };
        for (id, second) in [("fine", 5), ("twice", 6), ("twice", 7), ("early", 4), ("stranger", 6)] {
            book.came(&json!({"id": id, "createdAt": at(second)}))?;
        }
        assert_eq!(book.faults().map(|(_, count)| count), [1; 4]);
        Ok(())
    }
}
