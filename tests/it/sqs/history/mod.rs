//! Random operations on a standard and a FIFO queue, each with a dead-letter queue, between broker kills and crossings.
//! Each request goes to a random broker, and its response must be exactly the model's.

mod concurrent;
mod model;

use std::time::{Duration, Instant};

use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use serde_json::{Value, json};

use super::client::{ARN, Protocol, Sqs, items, merged, outgoing, text};
use crate::harness::crossings::{DELIVERY_LIMIT, Deployment};
use crate::harness::{eventually_some, seeds};
use model::{HOUR, Message, Queue};

const STEPS_BETWEEN_FAULTS: usize = 30;
const FAULTS: usize = 3;
/// A send is repeated only within this time, so that it stays inside the deduplication window even after a clock jump.
const REPEAT_WITHIN: Duration = Duration::from_secs(20);
const SOURCE: usize = 0;
const DEAD: usize = 1;

/// A queue and its dead-letter queue.
#[derive(Clone)]
struct Pair {
    queues: [Queue; 2],
    receives_max: u32,
    /// The body, message id and time of FIFO sends.
    sent: Vec<(String, String, Instant)>,
    was_purged: bool,
}

struct Run<'a> {
    deployment: &'a Deployment,
    rng: StdRng,
    /// The steps work on the first pair, and swap the two at random.
    pairs: Vec<Pair>,
    bodies: usize,
}

impl Run<'_> {
    fn sqs(&mut self) -> Sqs {
        let address = self.deployment.clients().choose(&mut self.rng).unwrap().address;
        println!("  through {address}");
        Sqs::new(address, if self.rng.random() { Protocol::Json } else { Protocol::Query })
    }

    fn queue(&mut self, which: usize) -> &mut Queue {
        &mut self.pairs[0].queues[which]
    }

    async fn call(&mut self, which: usize, action: &str, parameters: Value) -> Value {
        let name = self.queue(which).name.clone();
        println!("{name}: {action} {parameters}");
        self.sqs().on(&name, action, parameters).await.unwrap()
    }

    async fn steps(&mut self, count: usize) {
        for _ in 0..count {
            self.pairs.swap(0, self.rng.random_range(0..2));
            Box::pin(self.step()).await;
            self.compare_counts().await;
        }
    }

    async fn step(&mut self) {
        let which = if self.rng.random_ratio(1, 6) { DEAD } else { SOURCE };
        let size = self.rng.random_range(1..=5);
        match self.rng.random_range(0..100) {
            0..22 => self.send(size).await,
            22..42 => self.receive(which, size, HOUR).await,
            42..54 => self.receive(which, size, 0).await,
            54..68 => self.change(which, size, None).await,
            68..82 => self.change(which, size, Some(0)).await,
            82..88 => self.change(which, size, Some(HOUR)).await,
            88..95 => self.wait_for_a_request().await,
            95..97 => self.wait_for_a_deadline(false).await,
            97..99 => self.move_back().await,
            _ => self.purge().await,
        }
    }

    async fn compare_counts(&mut self) {
        for queue in self.pairs[0].queues.clone() {
            assert_eq!(self.sqs().counts(&queue.name).await, Ok(queue.counts()), "the counts of {}", queue.name);
        }
    }

    fn body(&mut self, group: char) -> String {
        self.bodies += 1;
        format!("{group}{}", self.bodies)
    }

    async fn send(&mut self, count: usize) {
        self.pairs[0].sent.retain(|(_, _, at)| at.elapsed() < REPEAT_WITHIN);
        let mut entries = Vec::new();
        for nth in 0..count {
            let group = self.rng.random_range('a'..='d');
            let repeated = self.pairs[0].sent.iter().rev().nth(self.rng.random_range(0..60)).map(|sent| sent.0.clone());
            let body = repeated.unwrap_or(self.body(group));
            entries.push(merged(outgoing(&self.queue(SOURCE).name, &body), &json!({ "Id": nth.to_string() })));
        }
        let response = self.call(SOURCE, "SendMessageBatch", json!({ "Entries": entries })).await;
        let Pair { queues: [queue, _], sent, .. } = &mut self.pairs[0];
        for (nth, entry) in entries.iter().enumerate() {
            let (body, id) = (text(&entry["MessageBody"]), text(&response["Successful"][nth]["MessageId"]));
            if let Some(first) = sent.iter().find(|first| first.0 == body) {
                assert_eq!(id, first.1, "the repeat of {body}");
                continue;
            }
            queue.add(Message::new(body, Some(id)));
            if queue.is_fifo() {
                sent.push((body.to_owned(), id.to_owned(), Instant::now()));
            }
        }
    }

    /// Sends a message to a group that is otherwise empty. The caller deletes it, so that the group stays unblocked.
    async fn send_probe(&mut self, delay: i64) {
        let body = self.body('p');
        let message = merged(outgoing(&self.queue(SOURCE).name, &body), &json!({ "DelaySeconds": delay }));
        let response = self.call(SOURCE, "SendMessage", message).await;
        self.queue(SOURCE).add(Message::new(&body, response["MessageId"].as_str()));
    }

    /// Deletes the last received message in the model, and returns the parameters that delete it in the broker.
    fn delete_last(&mut self) -> Value {
        let handle = self.queue(SOURCE).handles.last().unwrap().clone();
        assert!(self.queue(SOURCE).change(&handle, None));
        json!({ "ReceiptHandle": handle.0 })
    }

    fn redrive(&mut self) -> bool {
        let Pair { queues: [source, dead], receives_max, .. } = &mut self.pairs[0];
        source.redrive(dead, *receives_max)
    }

    async fn receive(&mut self, which: usize, maximum: usize, visibility: i64) {
        if which == SOURCE && self.redrive() {
            // Only a receive that does not fill its batch is sure to have found every message that is due for a redrive.
            self.take_all(which, maximum).await;
        } else {
            self.receive_once(which, maximum, visibility).await;
        }
    }

    async fn receive_once(&mut self, which: usize, maximum: usize, visibility: i64) -> usize {
        let parameters =
            json!({ "MaxNumberOfMessages": maximum, "VisibilityTimeout": visibility, "AttributeNames": ["All"] });
        let response = self.call(which, "ReceiveMessage", parameters).await;
        let messages = items(&response["Messages"]);
        messages.iter().for_each(|message| println!("  {} {}", message["Body"], message["ReceiptHandle"]));
        self.queue(which).receive(messages, maximum, visibility);
        messages.len()
    }

    async fn take_all(&mut self, which: usize, maximum: usize) {
        if which == SOURCE {
            self.redrive();
        }
        while self.receive_once(which, maximum, HOUR).await == maximum {}
    }

    /// Uses recent handles in any order, including outdated and repeated ones.
    async fn change(&mut self, which: usize, count: usize, visibility: Option<i64>) {
        let recent: Vec<_> = self.queue(which).handles.iter().rev().take(12).cloned().collect();
        let handles: Vec<_> = (0..count).filter_map(|_| recent.choose(&mut self.rng).cloned()).collect();
        if !handles.is_empty() {
            self.change_batch(which, &handles, visibility).await;
        }
    }

    async fn change_batch(&mut self, which: usize, handles: &[(String, u64)], visibility: Option<i64>) {
        let (mut entries, mut expected) = (Vec::new(), Vec::new());
        self.queue(which).tick();
        for (nth, handle) in handles.iter().enumerate() {
            let entry = json!({ "Id": nth.to_string(), "ReceiptHandle": handle.0 });
            entries.push(merged(entry, &json!({ "VisibilityTimeout": visibility })));
            if self.queue(which).change(handle, visibility) {
                expected.push(json!({ "Id": nth.to_string() }));
            }
        }
        let action = if visibility.is_some() { "ChangeMessageVisibilityBatch" } else { "DeleteMessageBatch" };
        let response = self.call(which, action, json!({ "Entries": entries })).await;
        assert_eq!(items(&response["Successful"]), expected, "{response}");
    }

    /// Starts a long poll now. The returned future fails if the poll does not end in time.
    fn poll(&mut self) -> impl Future<Output = Vec<Value>> + use<> {
        let name = self.queue(SOURCE).name.clone();
        println!("{name}: a long poll starts");
        let (sqs, parameters) = (self.sqs(), json!({ "MaxNumberOfMessages": 1, "WaitTimeSeconds": 20 }));
        let poll = tokio::spawn(async move { sqs.receive(&name, parameters).await });
        async move { tokio::time::timeout(DELIVERY_LIMIT, poll).await.expect("the long poll is woken").unwrap().unwrap() }
    }

    async fn finish_poll(&mut self, messages: Vec<Value>) {
        self.queue(SOURCE).receive(&messages, 1, HOUR);
        let parameters = self.delete_last();
        self.call(SOURCE, "DeleteMessage", parameters).await;
        self.take_all(SOURCE, 10).await;
    }

    /// A release, a delete that unblocks a group, or a send must wake a waiting consumer.
    async fn wait_for_a_request(&mut self) {
        self.take_all(SOURCE, 10).await;
        let poll = self.poll();
        self.compare_counts().await;
        let visibility = self.rng.random::<bool>().then_some(0);
        self.change(SOURCE, 1, visibility).await;
        self.redrive();
        if self.queue(SOURCE).available().is_empty() {
            self.send_probe(0).await;
        }
        self.finish_poll(poll.await).await;
    }

    /// The end of a delay or of a visibility timeout must wake a waiting consumer, even if the broker that set it has
    /// died.
    async fn wait_for_a_deadline(&mut self, kills: bool) {
        self.take_all(SOURCE, 10).await;
        if !self.queue(SOURCE).is_fifo() && self.rng.random() {
            self.send_probe(1).await;
        } else {
            self.send_probe(0).await;
            self.receive_once(SOURCE, 1, 1).await;
        }
        if kills {
            self.deployment.kill_broker(self.rng.random_range(0..2)).await;
        }
        let messages = self.poll().await;
        self.finish_poll(messages).await;
    }

    async fn move_back(&mut self) {
        let (sqs, arn) = (self.sqs(), json!({ "SourceArn": format!("{ARN}:{}", self.queue(DEAD).name) }));
        let started = self.call(DEAD, "StartMessageMoveTask", arn.clone()).await;
        let (available, [visible, ..]) = (self.queue(DEAD).available().len(), self.queue(DEAD).counts());
        let task = eventually_some(DELIVERY_LIMIT, async || {
            let task = sqs.call("ListMessageMoveTasks", arn.clone()).await.unwrap()["Results"][0].take();
            // The task would wait an hour for the messages behind a hidden one of their FIFO group.
            if available < visible
                && task["Status"] == "RUNNING"
                && task["ApproximateNumberOfMessagesMoved"] == available
            {
                sqs.call("CancelMessageMoveTask", json!({ "TaskHandle": started["TaskHandle"] })).await.unwrap();
            }
            (task["Status"] != "RUNNING" && task["Status"] != "CANCELLING").then_some(task)
        })
        .await;
        assert_eq!(task["Status"], if available < visible { "CANCELLED" } else { "COMPLETED" }, "{task}");
        let [source, dead] = &mut self.pairs[0].queues;
        assert_eq!(task["ApproximateNumberOfMessagesMoved"], dead.move_back(source), "{task}");
    }

    async fn purge(&mut self) {
        if !std::mem::replace(&mut self.pairs[0].was_purged, true) {
            self.call(SOURCE, "PurgeQueue", json!({})).await;
            self.queue(SOURCE).purge();
            self.pairs[0].sent.clear();
        }
    }

    fn for_all_queues(&mut self, change: fn(&mut Queue)) {
        self.pairs.iter_mut().flat_map(|pair| &mut pair.queues).for_each(change);
    }

    async fn inject(&mut self, fault: Fault) {
        println!("{fault:?} begins");
        let deployment = self.deployment;
        if matches!(fault, Fault::Move | Fault::Restore | Fault::ClockJump) {
            self.for_all_queues(|queue| queue.allows_any_group_order = true);
        }
        match fault {
            Fault::Kill => self.wait_for_a_deadline(true).await,
            Fault::Move => {
                deployment.move_tenant().await;
                self.for_all_queues(Queue::release_all);
            }
            Fault::Restore => {
                let which = self.rng.random_range(SOURCE..=DEAD);
                let queue = self.queue(which);
                deployment.restore(&queue.name, &queue.name).await;
                queue.release_all();
            }
            Fault::Failover => {
                let (standby, replicated) = (deployment.stop_replication().await, self.pairs.clone());
                self.steps(10).await;
                deployment.fail_over(standby).await;
                self.pairs = replicated;
            }
            Fault::ClockJump => {
                self.for_all_queues(|queue| queue.allows_any_order = true);
                deployment.jump_clock(self.rng.random()).await;
                self.steps(10).await;
                deployment.correct_clock().await;
                self.pairs.iter_mut().for_each(|pair| pair.sent.clear());
            }
            Fault::LateCommit => {
                self.take_all(SOURCE, 10).await;
                self.send_probe(0).await;
                self.receive_once(SOURCE, 1, HOUR).await;
                let (sqs, name, parameters) = (self.sqs(), self.queue(SOURCE).name.clone(), self.delete_last());
                deployment.commit_late("deliveries", sqs.on(&name, "DeleteMessage", parameters), async {}).await;
            }
        }
        println!("{fault:?} has ended");
    }

    /// Receives and deletes everything in the first pair.
    async fn drain(&mut self) {
        for which in [SOURCE, DEAD] {
            while self.queue(which).counts() != [0; 3] {
                self.take_all(which, 10).await;
                for handles in std::mem::take(&mut self.queue(which).handles).chunks(10) {
                    self.change_batch(which, handles, None).await;
                }
            }
            self.take_all(which, 10).await;
        }
        self.compare_counts().await;
    }
}

#[derive(Clone, Copy, Debug)]
enum Fault {
    Kill,
    Move,
    Restore,
    Failover,
    ClockJump,
    LateCommit,
}

const ALL_FAULTS: [Fault; 6] =
    [Fault::Kill, Fault::Move, Fault::Restore, Fault::Failover, Fault::ClockJump, Fault::LateCommit];

async fn play(deployment: &Deployment, seed: u64) -> Result<(), String> {
    let mut run = Run { deployment, rng: StdRng::seed_from_u64(seed), pairs: Vec::new(), bodies: 0 };
    for suffix in ["", ".fifo"] {
        let names = ["jobs", "dead"].map(|name| format!("{name}{seed}{suffix}"));
        let receives_max = *[2, 2, 3, 1000].choose(&mut run.rng).unwrap();
        let policy =
            json!({ "deadLetterTargetArn": format!("{ARN}:{}", names[DEAD]), "maxReceiveCount": receives_max });
        println!("{} has {policy}", names[SOURCE]);
        run.sqs().create(&names[DEAD], json!({})).await.unwrap();
        run.sqs().create(&names[SOURCE], json!({ "RedrivePolicy": policy.to_string() })).await.unwrap();
        run.pairs.push(Pair { queues: names.map(Queue::new), receives_max, sent: Vec::new(), was_purged: false });
    }
    run.steps(2 * STEPS_BETWEEN_FAULTS).await;
    for _ in 0..FAULTS {
        let fault = *ALL_FAULTS.choose(&mut run.rng).unwrap();
        Box::pin(run.inject(fault)).await;
        run.steps(STEPS_BETWEEN_FAULTS).await;
    }
    while !run.pairs.is_empty() {
        run.drain().await;
        run.pairs.remove(0);
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn random_histories_with_crossings_match_the_model() {
    Deployment::run_histories(seeds(1), async |deployment, seed| play(deployment, seed).await).await;
}
