//! The operator of a history, which seeks, deletes, reconfigures, switches maintenance mode and queries backlogs.

use rand::RngExt;
use rand::rngs::StdRng;
use reqwest::Method;
use serde_json::{Value, json};

use super::clients::Clients;
use super::plan::{GROUPS, Operation};
use super::story::{Event, Target, What};
use crate::harness::random_pause;

impl Clients<'_> {
    pub async fn operate(&self, mut rng: StdRng) {
        let mut encrypts = vec![false; self.plan.queues];
        for _ in 0..self.plan.operations.len() * 2 {
            random_pause(&mut rng, 0..300).await;
            let broker = rng.random_range(0..self.brokers.len());
            let (nth, queue) = (rng.random_range(0..self.plan.queues), rng.random_range(0..self.plan.groups));
            let (queue, group) = (nth, GROUPS[queue]);
            match self.plan.operations[rng.random_range(0..self.plan.operations.len())] {
                Operation::SeekBack => self.seek(broker, group, queue, Target::Beginning).await,
                Operation::SeekToEnd => self.seek(broker, group, queue, Target::End).await,
                Operation::DeleteGroup => {
                    let target = format!("/api/v1/consumer-groups/{group}/queues/{}", self.plan.queue(queue));
                    self.change(broker, Method::DELETE, &target, None, What::DeleteGroup { group, queue }).await;
                }
                Operation::DeleteQueue => self.delete_queue(broker, queue).await,
                Operation::DeleteSpooledQueue => {
                    self.maintenance(broker, true).await;
                    self.push_through_each_broker(&mut rng, queue).await;
                    self.delete_queue(rng.random_range(0..self.brokers.len()), queue).await;
                    if rng.random_bool(0.5) {
                        self.push_through_each_broker(&mut rng, queue).await;
                    }
                    self.maintenance(broker, false).await;
                }
                Operation::Maintenance => {
                    self.maintenance(broker, true).await;
                    // Outlast a short deduplication window, so that the spool holds repeated keys that are not
                    // duplicates.
                    let least: u64 = if self.plan.window == 1 { 2000 } else { 0 };
                    random_pause(&mut rng, least..least + 400).await;
                    self.maintenance(broker, false).await;
                }
                Operation::Delay => {
                    self.set(broker, queue, json!({ "delayedProcessing": 600 })).await;
                    random_pause(&mut rng, 0..400).await;
                    self.set(broker, queue, json!({})).await;
                }
                // Give retention time to wrongly delete the absent group's messages.
                Operation::Absence => random_pause(&mut rng, 1_200..1_800).await,
                Operation::Encrypt => {
                    // The notification of this change makes `broker` reload the options while the next request changes
                    // them again.
                    let options = json!({ "encryptionEnabled": std::mem::replace(&mut encrypts[queue], true) });
                    if !self.set((broker + 1) % self.brokers.len(), queue, options).await {
                        return; // The change may still take effect, and would undo the next one.
                    }
                    let sent = self.story.now();
                    let is_answered = self.set(broker, queue, json!({ "encryptionEnabled": true })).await;
                    let (ended, what) = (self.story.now(), What::Encrypt { queue });
                    self.story.tell(Event { broker, sent, ended, is_answered, what });
                }
            }
        }
    }

    async fn push_through_each_broker(&self, rng: &mut StdRng, queue: usize) {
        for broker in 0..self.brokers.len() {
            let mut items = self.new_items(rng);
            items.iter_mut().for_each(|item| item.queue = queue);
            self.push(broker, items, None).await;
        }
    }

    async fn delete_queue(&self, broker: usize, queue: usize) {
        let target = format!("/api/v1/resources/queues/{}", self.plan.queue(queue));
        let sent = self.story.now();
        let reply = self.ask(broker, Method::DELETE, &target, None, None).await.filter(|reply| reply.status == 200);
        let ended = self.story.now();
        // Deleting a queue that does not exist changes nothing, and does not affect what is spooled for it.
        if reply.as_ref().is_some_and(|reply| reply.json()["existed"] == false) {
            return self.story.fault(broker, format!("queue {queue} does not exist and is not deleted"));
        }
        self.story.tell(Event { broker, sent, ended, is_answered: reply.is_some(), what: What::DeleteQueue { queue } });
    }

    pub async fn seek(&self, broker: usize, group: &'static str, queue: usize, to: Target) {
        let target = format!("/api/v1/consumer-groups/{group}/queues/{}/seek", self.plan.queue(queue));
        let body = match to {
            Target::Beginning => json!({ "timestamp": "1970-01-01T00:00:00Z" }),
            Target::End => json!({ "toEnd": true }),
        };
        self.change(broker, Method::POST, &target, Some(body), What::Seek { group, queue, to }).await;
    }

    /// Queries and records a group's backlog in a queue.
    pub async fn depth(&self, broker: usize, group: &'static str, queue: usize) {
        let target = format!("/api/v1/resources/queues/{}/depth?group={group}", self.plan.queue(queue));
        let sent = self.story.now();
        let reply = self.ask(broker, Method::GET, &target, None, None).await;
        let ended = self.story.now();
        if let Some(pending) = reply.filter(|r| r.status == 200).and_then(|reply| reply.json()["pending"].as_i64()) {
            let what = What::Depth { group, queue, pending };
            self.story.tell(Event { broker, sent, ended, is_answered: true, what });
        }
    }

    /// Like `depth`, for all queues, from the lag that the consumer group's route reports.
    pub async fn lag(&self, broker: usize, group: &'static str) {
        let sent = self.story.now();
        let reply = self.ask(broker, Method::GET, &format!("/api/v1/consumer-groups/{group}"), None, None).await;
        let ended = self.story.now();
        let Some(reply) = reply.filter(|r| r.status == 200 && !r.text.contains(r#""truncated":true"#)) else { return };
        let listed = reply.json();
        for queue in 0..self.plan.queues {
            let rows = listed[self.plan.queue(queue)]["partitions"].as_array().into_iter().flatten();
            let what = What::Depth { group, queue, pending: rows.filter_map(|row| row["offsetLag"].as_i64()).sum() };
            self.story.tell(Event { broker, sent, ended, is_answered: true, what });
        }
    }

    async fn change(&self, broker: usize, method: Method, target: &str, body: Option<Value>, what: What) {
        let sent = self.story.now();
        let reply = self.ask(broker, method, target, body, None).await;
        let ended = self.story.now();
        // A rejected request has changed nothing. A 404, for example, means that there was nothing to change.
        if reply.as_ref().is_some_and(|reply| (400..500).contains(&reply.status)) {
            return;
        }
        let is_answered = reply.is_some_and(|reply| reply.status == 200);
        self.story.tell(Event { broker, sent, ended, is_answered, what });
    }

    /// Turns maintenance mode for pushes on or off. Returns whether the broker confirmed it.
    pub async fn maintenance(&self, broker: usize, on: bool) -> bool {
        let body = json!({ "enabled": on });
        let reply = self.ask(broker, Method::POST, "/api/v1/system/maintenance", Some(body), None).await;
        self.story.fault(broker, format!("maintenance {on}: {:?}", reply.as_ref().map(|reply| reply.status)));
        reply.is_some_and(|reply| reply.status == 200)
    }
}
