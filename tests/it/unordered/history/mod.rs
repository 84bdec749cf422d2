//! Random histories on an unordered queue, with a limit per partition, pauses, jobs that wait for earlier ones, broker kills and
//! crossings. Deliveries, acks, lag and dead letters must match a model, and a waiting worker must receive a message whenever one is ready. A
//! failure prints its seed and its steps.

mod model;
mod ops;

use futures_util::future::join_all;
use proptest::prelude::{Just, prop_oneof};
use serde_json::{Value, json};

use super::{follow_up, job};
use crate::ack::history::model::Status;
use crate::admin::partition_pause::switch;
use crate::erasure::{delete, path_of};
use crate::harness::crossings::{DELIVERY_LIMIT, Deployment};
use crate::harness::{Client, Message, Pop, Popped, comes_true, draw, eventually, numbered, seeds};
use model::{GROUPS, Model, error_of, seconds};
use ops::{Ack, Crossing, Op, Via};

const HISTORIES: u64 = 1;

struct Run<'a> {
    deployment: &'a Deployment,
    queue: String,
    model: Model,
    /// Every delivery with its group, including those that a crossing has undone.
    pops: Vec<(usize, Popped)>,
    pushed: usize,
    steps: usize,
}

impl<'a> Run<'a> {
    /// The brokers are used round-robin, within a step and from one step to the next.
    fn client(&self, nth: usize) -> &'a Client {
        let clients = self.deployment.clients();
        &clients[(self.steps + nth) % clients.len()]
    }

    async fn run(&mut self, ops: &[Op]) {
        for op in ops {
            self.steps += 1;
            println!("{} on {}: {op:?}", self.queue, self.client(0).address);
            Box::pin(self.apply(op)).await;
            self.compare().await;
        }
    }

    async fn apply(&mut self, op: &Op) {
        match op {
            Op::Push { partition, count, last_waits } => self.push(*partition, *count, *last_waits).await,
            Op::Pop { group, batch, workers } => self.pop(*group, *batch, *workers).await,
            Op::WaitDuring(group, op) => self.wait_during(*group, op).await,
            Op::Ack(ack) => self.ack(ack).await,
            Op::Extend { nth_last } => {
                let Some((group, popped)) = self.pops.iter().rev().nth(*nth_last).cloned() else { return };
                let response = self.client(0).extend(&popped.lease_id, seconds(2)).await;
                let is_live = self.model.extend(group, &popped.lease_id);
                assert_eq!(response["renewed"].as_u64() > Some(0), is_live, "extension: {response}");
            }
            Op::PassHour => self.pass_hour().await,
            Op::Seek { group, to_end } => self.seek(*group, *to_end).await,
            Op::Rewind { nth_last } => {
                let Some((group, popped)) = self.pops.iter().rev().nth(*nth_last) else { return };
                let Some(message) = popped.messages.last() else { return };
                let unreached = self.unreached_before(*group, message).await;
                let Some(partition) = self.model.rewind(*group, &message.transaction_id, unreached) else { return };
                let target = format!(
                    "/api/v1/consumer-groups/{}/queues/{}/partitions/p{partition}/seek",
                    GROUPS[*group], self.queue
                );
                self.client(0)
                    .post_json(&target, &json!({ "offset": message.offset, "rewindOnly": true }))
                    .await
                    .expect(200);
            }
            Op::Replay { nth, is_for_one } => {
                let letters = self.letters().await;
                let Some(nth) = nth.checked_rem(letters.len()) else { return };
                let (id, body) =
                    (&letters[nth].1, if *is_for_one { json!({}) } else { json!({ "onlyFailedGroup": false }) });
                self.client(0).post_json(&format!("/api/v1/dlq/{id}/replay"), &body).await.expect(200);
                self.model.replay(nth, &format!("dlq:{id}"), *is_for_one);
            }
            Op::Erase(partition) => {
                delete(self.client(0), &path_of(&self.queue, partition.map(|nth| format!("p{nth}")))).await.expect(200);
                self.model.erase(*partition);
            }
            Op::Remove(nth) => {
                let Some((partition, id)) = self.model.remove(*nth) else { return };
                delete(self.client(0), &format!("{}/partitions/p{partition}/messages/{id}", self.queue))
                    .await
                    .expect(200);
            }
            Op::ChangeJob { group, nth, gives_up } => {
                let Some((partition, id)) = self.model.change_job(*group, *nth, *gives_up) else { return };
                let target = format!("{}/{}", self.jobs_path(*group), if *gives_up { "dead-letter" } else { "retry" });
                let body = json!({ "partition": format!("p{partition}"), "transactionId": id });
                let mut reply = self.client(0).post_json(&target, &body).await;
                if reply.status == 409 && self.model.has_open_replay(*group, &id) {
                    // An original precedes its replays.
                    let body = json!({ "partition": format!("p{partition}"), "offset": reply.json()["offsets"][0] });
                    reply = self.client(0).post_json(&target, &body).await;
                }
                reply.expect(200);
            }
            Op::Switch { group, partition, is_paused } => self.switch(*group, *partition, *is_paused).await,
            Op::KillBroker(nth) => self.deployment.kill_broker(*nth).await,
            Op::Cross(crossing) => {
                Box::pin(self.cross(crossing)).await;
                self.compare().await;
                for group in 0..GROUPS.len() {
                    self.take_all(group).await;
                }
            }
        }
    }

    async fn cross(&mut self, crossing: &Crossing) {
        let deployment = self.deployment;
        match crossing {
            Crossing::Move => {
                deployment.move_tenant().await;
                self.model.drop_leases();
            }
            Crossing::Restore => {
                deployment.restore(&self.queue, &self.queue).await;
                self.model.drop_leases();
            }
            Crossing::Failover(lost) => {
                let (standby, replicated) = (deployment.stop_replication().await, self.model.clone());
                self.run(lost).await;
                deployment.fail_over(standby).await;
                self.model = replicated;
            }
            Crossing::ClockJump { is_ahead, during } => {
                deployment.jump_clock(*is_ahead).await;
                self.run(during).await;
                deployment.correct_clock().await;
            }
            Crossing::LateCommit(status) => {
                self.make_ready(0, 2).await;
                self.take_all(0).await;
                self.ack(&Ack {
                    nth_last: 0,
                    picks: vec![(0, *status)],
                    delay_hours: None,
                    keeps_lease: false,
                    via: Via::LateCommit,
                })
                .await;
            }
            Crossing::LateSqlAck(ack) => {
                self.make_ready(0, 2).await;
                self.take_all(0).await;
                let stall = deployment.stall_staging().await;
                self.ack(&Ack { nth_last: 0, via: Via::Sql, ..ack.clone() }).await;
                self.seek(0, false).await;
                self.take_all(0).await;
                stall.end().await;
            }
        }
    }

    async fn push(&mut self, partition: usize, count: usize, last_waits: bool) {
        let mut items = Vec::new();
        for (nth, id) in numbered("m", self.pushed..self.pushed + count).iter().enumerate() {
            let waits = last_waits && nth + 1 == count;
            let item = if waits { follow_up } else { job };
            items.push(item(&self.queue, &format!("p{partition}"), id));
            self.model.push(partition, id, waits);
        }
        self.pushed += count;
        let results = self.client(0).push(items.into()).await;
        assert!(results.iter().all(|result| result.status == "queued"), "{results:?}");
    }

    async fn switch(&mut self, group: usize, partition: usize, is_paused: bool) {
        let (names, act) =
            ((GROUPS[group], self.queue.as_str(), ["p0", "p1"][partition]), if is_paused { "pause" } else { "resume" });
        switch(self.client(0), names, act, json!({})).await.expect(200);
        self.model.paused.retain(|cursor| *cursor != (group, partition));
        self.model.paused.extend(is_paused.then_some((group, partition)));
    }

    /// Pushes messages to the first partition, after resuming it, and freeing one of its slots if the group has none there.
    async fn make_ready(&mut self, group: usize, count: usize) {
        if self.model.paused.contains(&(group, 0)) {
            self.switch(group, 0, false).await;
        }
        if self.model.free_slots(group, 0) == 0 {
            let mut delivered = self.pops.iter().flat_map(|(_, popped)| &popped.messages);
            let running = delivered.find(|message| message.partition == "p0" && self.model.is_leased(group, message));
            let running = running.unwrap().clone();
            assert!(self.client(0).ack_one(GROUPS[group], running.item("completed")).await.success);
            self.model.ack(group, &[(running, Status::Completed)], None, false);
        }
        self.push(0, count, false).await;
    }

    fn request(&self, group: usize, batch: usize) -> Pop {
        let pop = Pop::queue(&self.queue).group(GROUPS[group]).all();
        pop.partitions(2).batch(batch as i64).lease(seconds(1)).set("details", true)
    }

    /// Only as many workers wait as are sure to get a message. If none is ready, a pop must return nothing.
    async fn pop(&mut self, group: usize, batch: usize, workers: usize) {
        let (ready, pop) = (self.model.deliverable(group), self.request(group, batch));
        if ready == 0 {
            let popped = self.client(0).pop(&pop).await;
            assert!(popped.is_empty(), "group {group} received {:?}, although nothing is ready", popped.ids());
        }
        let pop = pop.wait_ms(DELIVERY_LIMIT.as_millis() as i64);
        let responses = join_all((0..workers.min(ready.div_ceil(batch))).map(|nth| self.client(nth).pop(&pop))).await;
        for popped in responses {
            assert!(popped.messages.len() <= batch, "{:?} in a batch of {batch}", popped.ids());
            self.receive(group, popped);
        }
    }

    fn receive(&mut self, group: usize, popped: Popped) {
        let ready = self.model.ready(group);
        assert!(!popped.is_empty(), "stall: group {group} received nothing, although {ready:?} are ready");
        popped.messages.iter().for_each(|message| self.model.deliver(group, message, popped.messages.len()));
        self.pops.push((group, popped));
    }

    async fn take_all(&mut self, group: usize) {
        while !self.model.ready(group).is_empty() {
            self.pop(group, 20, 1).await;
        }
        self.pop(group, 1, 1).await;
    }

    async fn wait_during(&mut self, group: usize, op: &Op) {
        self.take_all(group).await;
        let (client, pop) = (self.client(1).clone(), self.request(group, 1).wait_ms(50_000));
        let poll = tokio::spawn(async move { client.pop(&pop).await });
        self.compare().await;
        Box::pin(self.apply(op)).await;
        if self.model.ready(group).is_empty() {
            self.make_ready(group, 1).await;
        }
        let popped = tokio::time::timeout(DELIVERY_LIMIT, poll).await.map(Result::unwrap).unwrap_or_default();
        self.receive(group, popped);
    }

    /// Acknowledges unfinished messages of a pop. If its lease has none left, the request must have no effect.
    async fn ack(&mut self, ack: &Ack) {
        let Some((group, popped)) = self.pops.iter().rev().nth(ack.nth_last).cloned() else { return };
        let mut messages = popped.messages;
        let is_live = messages.iter().any(|message| self.model.is_leased(group, message));
        messages.retain(|message| !is_live || self.model.is_leased(group, message));
        let mut acks: Vec<(Message, Status)> = Vec::new();
        for (nth, status) in &ack.picks {
            if let Some(nth) = nth.checked_rem(messages.len()) {
                acks.push((messages.remove(nth), *status));
            }
        }
        if acks.is_empty() {
            acks.extend(messages.into_iter().map(|message| (message, Status::Completed)));
        }
        let delay_ms = ack.delay_hours.map(|hours| seconds(hours) * 1000);
        let mut items: Vec<Value> = acks.iter().map(|(message, status)| message.item(status.word())).collect();
        items.iter_mut().for_each(|item| item["delayMs"] = json!(delay_ms));
        items.iter_mut().for_each(|item| item["keepLease"] = json!(ack.keeps_lease));
        items.iter_mut().zip(&acks).for_each(|(item, (message, _))| item["error"] = json!(error_of(message)));
        // An offset of another message is ignored.
        let shift = [Some(0), Some(0), Some(1), None][self.steps % 4];
        for (item, (message, _)) in items.iter_mut().zip(&acks) {
            item["offset"] = json!(message.offset.zip(shift).map(|(offset, shift)| offset + shift));
        }
        let client = self.client(0);
        match ack.via {
            Via::Http => {
                let results = client.ack(GROUPS[group], items).await;
                assert!(results.iter().all(|result| (result.success && !result.noop) == is_live), "{results:?}");
            }
            Via::Transaction => self.transact(group, items, is_live).await,
            Via::Sql => {
                let outcome = self.ack_from_sql(&acks, delay_ms, ack.keeps_lease).await;
                assert_eq!(outcome.is_ok(), is_live, "queen.ack: {outcome:?}");
            }
            Via::LateCommit => {
                let pop = self.request(group, 1);
                let poll = async { assert_ne!(client.pop_reply(&pop).await.status, 200, "a pop before the commit") };
                self.deployment.commit_late("deliveries", client.ack(GROUPS[group], items), poll).await;
            }
        }
        if is_live {
            self.model.ack(group, &acks, ack.delay_hours, ack.keeps_lease);
        }
    }

    async fn transact(&mut self, group: usize, mut operations: Vec<Value>, commits: bool) {
        for operation in &mut operations {
            (operation["type"], operation["consumerGroup"]) = (json!("ack"), json!(GROUPS[group]));
        }
        let id = format!("t{}", self.steps);
        let item = json!({ "queue": self.queue, "partition": "p1", "transactionId": id, "payload": 1 });
        operations.push(json!({ "type": "push", "items": [item] }));
        let response = self.client(0).post_json("/api/v1/transaction", &json!({ "operations": operations })).await;
        assert_eq!(response.json()["success"], commits, "transaction: {}", response.text);
        if commits {
            self.model.push(1, &id, false);
        }
    }

    async fn ack_from_sql(
        &self,
        acks: &[(Message, Status)],
        delay_ms: Option<i64>,
        keeps_lease: bool,
    ) -> sqlx::Result<()> {
        let mut tx = self.deployment.db().pool.begin().await?;
        for (message, status) in acks {
            let sql = if keeps_lease {
                "SELECT queen.ack($1, $2, $3, delay_ms => $4, reason => $5, keep_lease => true)"
            } else {
                "SELECT queen.ack($1, $2, $3, delay_ms => $4, reason => $5)"
            };
            let ack = sqlx::query(sql).bind(&message.lease_id);
            ack.bind(&message.transaction_id)
                .bind(status.word())
                .bind(delay_ms)
                .bind(error_of(message))
                .execute(&mut *tx)
                .await?;
        }
        tx.commit().await
    }

    async fn seek(&mut self, group: usize, to_end: bool) {
        let body = if to_end { json!({ "toEnd": true }) } else { json!({ "timestamp": "1970-01-01T00:00:00Z" }) };
        let target = format!("/api/v1/consumer-groups/{}/queues/{}/seek", GROUPS[group], self.queue);
        self.client(0).post_json(&target, &body).await.expect(200);
        self.model.seek(group, to_end);
    }

    /// Moves all stored times by the same amount, so that a wrong `next_due` still shows. The brokers' own deadlines do not move, so
    /// they are notified.
    async fn pass_hour(&mut self) {
        let shift = "LOCK TABLE queen.log_consumers IN EXCLUSIVE MODE;
            UPDATE queen.log_consumers SET next_due = next_due - interval '1 hour', handed_at = handed_at - interval '1 hour'
             WHERE handed_out IS NOT NULL AND group_id IN (SELECT id FROM queen.consumer_groups);
            UPDATE queen.deliveries SET due_at = due_at - interval '1 hour', started_at = started_at - interval '1 hour'
             WHERE due_at > 'epoch' AND group_id IN (SELECT id FROM queen.consumer_groups)";
        self.deployment.db().execute(shift).await;
        self.model.pass_hour();
        for client in self.deployment.clients() {
            client.post_json("/internal/api/notify", &json!({ "queue": self.queue })).await.expect(200);
        }
    }

    /// Counts the messages between the group's position and this message. The model has no offsets.
    async fn unreached_before(&self, group: usize, message: &Message) -> usize {
        let sql = "SELECT greatest(c.committed, c.handed_out, p.log_start - 1) FROM queen.queues q
            JOIN queen.log_partitions p ON p.queue_id = q.id JOIN queen.consumer_groups g ON g.queue_id = q.id
            JOIN queen.log_consumers c ON (c.partition_id, c.group_id) = (p.id, g.id) WHERE (q.name, p.name, g.name) = ($1, $2, $3)";
        let query = sqlx::query_scalar(sql).bind(&self.queue).bind(&message.partition).bind(GROUPS[group]);
        let reached: Option<i64> = query.fetch_optional(&self.deployment.db().pool).await.unwrap();
        reached.zip(message.offset).map_or(0, |(reached, offset)| usize::try_from(offset - 1 - reached).unwrap_or(0))
    }

    /// The listed dead letters in the model's form and order, each with its id.
    async fn letters(&self) -> Vec<((usize, String, i64), String)> {
        let listing = self.client(0).get(&format!("/api/v1/dlq?queue={}&limit=1000", self.queue)).await.json();
        let mut letters = Vec::new();
        for letter in listing["messages"].as_array().unwrap() {
            let text = |field: &str| letter[field].as_str().unwrap().to_owned();
            let group = GROUPS.iter().position(|group| text("consumerGroup") == *group).unwrap();
            letters.push(((group, text("transactionId"), letter["retryCount"].as_i64().unwrap()), text("id")));
        }
        letters.sort();
        letters
    }

    /// Compares lag, leases and dead letters. It waits for them, because a broker finishes an ack from SQL after its commit.
    async fn compare(&self) {
        let is_read = "SELECT NOT EXISTS (SELECT FROM queen.staged_acks UNION ALL SELECT FROM queen.staged_letters)";
        let pool = &self.deployment.db().pool;
        eventually(DELIVERY_LIMIT, async || sqlx::query_scalar(is_read).fetch_one(pool).await.unwrap()).await;
        for (group, name) in GROUPS.iter().enumerate() {
            let target = format!("/api/v1/resources/queues/{}/depth?group={name}", self.queue);
            let (lag, leased, mut depth) = (self.model.lag(group), self.model.leased(group), Value::Null);
            let fits = comes_true(DELIVERY_LIMIT, async || {
                depth = self.client(0).get(&target).await.expect(200).json();
                lag.contains(&(depth["pending"].as_u64().unwrap() as usize)) && depth["processing"] == leased
            })
            .await;
            assert!(fits, "{name} should have {lag:?} pending and {leased} leased: {depth}");
            self.compare_jobs(group).await;
        }
        let letters: Vec<_> = self.letters().await.into_iter().map(|(letter, _)| letter).collect();
        assert_eq!(letters, self.model.letters(), "dead letters");
    }

    fn jobs_path(&self, group: usize) -> String {
        format!("/api/v1/consumer-groups/{}/queues/{}/jobs", GROUPS[group], self.queue)
    }

    async fn compare_jobs(&self, group: usize) {
        let page = self.client(0).get(&format!("{}?limit=500", self.jobs_path(group))).await.expect(200).json();
        let mut listed = std::collections::BTreeMap::new();
        for job in page["jobs"].as_array().unwrap() {
            let (is_running, error) = (job["state"] == "running", job["lastError"].as_str().map(str::to_owned));
            if is_running || error.is_some() {
                listed.insert(job["transactionId"].as_str().unwrap().to_owned(), (is_running, error));
            }
        }
        // A long poll may lease a waiting message for a moment, to read its header.
        listed.retain(|id, _| !self.model.is_waiting(group, id));
        assert_eq!(listed, self.model.listed(group), "the jobs of group {group}");
    }

    /// Lets every lease and delay end, and every group complete its messages.
    async fn finish(&mut self) {
        self.run(&[Op::PassHour, Op::PassHour]).await;
        for (group, partition) in self.model.paused.clone() {
            self.take_all(group).await;
            self.switch(group, partition, false).await;
        }
        for group in 0..GROUPS.len() {
            while !self.model.ready(group).is_empty() {
                self.pop(group, 50, 1).await;
                self.ack(&Ack {
                    nth_last: 0,
                    picks: Vec::new(),
                    delay_hours: None,
                    keeps_lease: false,
                    via: Via::Http,
                })
                .await;
            }
            self.take_all(group).await;
        }
        self.compare().await;
    }
}

async fn play(deployment: &Deployment, seed: u64) -> Result<(), String> {
    let slots = prop_oneof![1 => Just(0usize), 1 => 1usize..6];
    let history = (0i64..3, 0i64..2, slots, proptest::collection::vec(ops::op(), 40..70));
    let (retry_limit, retry_hours, slots, ops) = draw(seed, &history);
    let (queue, model) = (format!("jobs{seed}"), Model::new(retry_limit, retry_hours, slots));
    let options = json!({
        "ordered": false,
        "retryLimit": retry_limit,
        "retryDelay": seconds(retry_hours) * 1000,
        "maxConcurrencyPerPartition": slots,
    });
    println!("{queue} has {options}");
    deployment.clients()[0].configure(&queue, options).await;
    let mut run = Run { deployment, queue, model, pops: Vec::new(), pushed: 0, steps: 0 };
    for group in 0..GROUPS.len() {
        run.take_all(group).await;
    }
    run.push(0, 5, true).await;
    run.push(1, 1, false).await;
    run.run(&ops).await;
    // End with each kind of erasure, so that every seed covers them.
    run.push(0, 2, false).await;
    run.run(&[Op::Remove(0), Op::Erase(Some(1))]).await;
    run.finish().await;
    run.push(1, 2, false).await;
    run.run(&[Op::Erase(None)]).await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn random_histories_with_crossings_match_the_model() {
    Deployment::run_histories(seeds(HISTORIES), async |deployment, seed| play(deployment, seed).await).await;
}
