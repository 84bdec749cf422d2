//! Runs random histories (sequences of operations) against a model that tracks the state of every message (invariants
//! I1, I4 and I5). It compares the deliveries, the ack responses and the rows after each step, on three ack paths.
//! `histories.rs` checks that the paths agree with each other, and this module checks that they are correct.
//!
//! A failure prints its seed and the shortest history that proptest finds. `REGENT_IT_SEED=<seed>` repeats the same
//! histories, and `REGENT_IT_SECONDS=<n>` keeps the test running for that long.
//!
//! To cover another feature, add its steps and options to `ops`, send them in `Run::apply`, and put its rules in a
//! module that `model` calls, as `retries` does. All tests then include it. Add its events to `coverage`, which checks
//! that they occur.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Deref, DerefMut};

use futures_util::future::join_all;
use proptest::prelude::*;
use proptest::test_runner::TestCaseError;
use reqwest::Method;
use serde_json::{Value, json};

use crate::harness::crossings::Deployment;
use crate::harness::{Aged, BrokerProcess, Client, Database, PATIENCE, Road, TestBroker, eventually, tell};
use coverage::Seen;
use delays::Timers;
use model::{Claim, Letter, Model, Options, Said, Status, Told};
use ops::{Consumer, LeaseRef, Op, Pick};
use watched::{GROUPS, PARTITIONS, Watched, name};

mod answers;
mod coverage;
mod crossings;
mod delays;
mod erasure;
mod jobs;
mod liveness;
pub mod model;
mod ops;
mod pauses;
mod replays;
mod retries;
mod seeks;
pub mod watched;

const HISTORIES: u32 = 60;
const HISTORIES_WITH_KILLS: u32 = 5;
/// The queues' retention time, which is longer than a test takes. Hashes are kept for 900 s.
const KEPT_SECONDS: i32 = 3000;

/// The state of one history, which runs on its own queue.
#[derive(Clone)]
struct Run<'a> {
    watched: Watched<'a>,
    /// The partition and offset of every pushed message, in push order.
    pushed: Vec<(usize, usize)>,
    /// The group and items of every ack request, in order.
    acks: Vec<(usize, Vec<Said>)>,
    timers: Timers,
    /// All brokers that serve the steps.
    brokers: Vec<Client>,
    deployment: Option<&'a Deployment>,
    /// The latest copy that was imported beside the queue.
    copy: Option<Box<Run<'a>>>,
    /// While the brokers cannot read acks from SQL: each (partition, group) that has one. Long polls need not find those partitions.
    unread_acks: Option<BTreeSet<(usize, usize)>>,
}

impl<'a> Deref for Run<'a> {
    type Target = Watched<'a>;

    fn deref(&self) -> &Watched<'a> {
        &self.watched
    }
}

impl DerefMut for Run<'_> {
    fn deref_mut(&mut self) -> &mut Self::Target {
        &mut self.watched
    }
}

impl<'a> Run<'a> {
    /// Creates the queue of a history, and its model.
    async fn begin(db: &'a Database, brokers: &[Client], queue: String, options: Options) -> Run<'a> {
        let watched = Watched::new(db, &brokers[0], queue, Model::new(options, PARTITIONS));
        let mut body = json!({ "retryLimit": options.retry_limit, "dedupWindowSeconds": 0, "namespace": watched.queue,
                               "deadLetterQueue": options.dead_letters, "dlqAfterMaxRetries": false,
                               "retentionEnabled": true, "retentionSeconds": KEPT_SECONDS });
        options.retries.add_to(&mut body);
        watched.client.configure(&watched.queue, body).await;
        Run {
            watched,
            pushed: Vec::new(),
            acks: Vec::new(),
            timers: Timers::default(),
            brokers: brokers.to_vec(),
            deployment: None,
            copy: None,
            unread_acks: None,
        }
    }

    /// Ends a history: every delayed message arrives, and every group catches up. Returns the coverage events that
    /// occurred.
    async fn finish(mut self) -> Result<Seen, TestCaseError> {
        self.advance(self.timers.len()).await?;
        self.settle().await?;
        self.compare().await?;
        self.wait_in_every_group().await?;
        self.resume_all().await;
        self.wait_in_every_group().await?;
        self.drain().await?;
        self.compare().await?;
        self.finish_copy().await?;
        Ok(self.watched.model.seen)
    }

    async fn push(&mut self, partition: usize, id: u8, headers: u8) {
        let (id, headers) = (format!("m{id}"), ops::headers(headers, &format!("push {}", self.pushed.len())));
        let mut item = json!({ "queue": self.queue, "partition": name(partition), "transactionId": id, "payload": {} });
        if let Some(headers) = &headers {
            item["headers"] = headers.clone();
        }
        assert_eq!(self.client.push(json!([item])).await[0].status, "queued");
        let offset = self.model.count(partition);
        self.pushed.push((partition, offset));
        self.model.push_with(partition, id, headers);
    }

    async fn expire(&mut self) {
        self.model.expire();
        self.cursors("SET lease_expires_at = now() - interval '1 hour' WHERE c.worker_id IS NOT NULL AND").await;
    }

    async fn release_held(&mut self) {
        self.model.release_held();
        self.cursors("SET not_before = NULL WHERE c.not_before IS NOT NULL AND").await;
    }

    /// Reports the first pending message of a partition with this status.
    async fn nack(&mut self, partition: usize, group: usize, status: Status) -> Result<(), TestCaseError> {
        self.release_held().await;
        let pop = self.pops.len();
        self.pop(partition, group, 2).await?;
        let Some((.., popped)) = self.pops.get(pop) else { return Ok(()) };
        let (id, claim) = (popped.ids()[0].to_owned(), Claim::Of(pop));
        let offset = popped.messages[0].offset.map(|at| at as usize);
        self.send_ack(group, &[Said { partition, id, offset, claim, status, reason: None, delay_ms: None }]).await?;
        self.settle().await?;
        self.compare_rows().await
    }

    async fn step(&mut self, op: &Op) -> Result<(), TestCaseError> {
        Box::pin(self.apply(op)).await?;
        self.settle().await?;
        self.compare().await
    }

    async fn apply(&mut self, op: &Op) -> Result<(), TestCaseError> {
        match op {
            Op::Push { partition, ids, headers } => {
                // Push each message separately, because one request would store a single segment and deduplicate equal
                // ids.
                for id in ids {
                    self.push(*partition, *id, *headers).await;
                }
            }
            Op::Schedule(delay) => self.schedule(*delay).await,
            Op::Cancel { key, commits } => self.cancel(*key, *commits).await,
            Op::Advance { timers } => self.advance(*timers).await?,
            Op::Replay { partition, group, nth, is_for_one, route } => {
                self.replay((*partition, *group), *nth, *is_for_one, *route).await?;
            }
            Op::Pop { partition, group, batch } => self.pop(*partition, *group, *batch).await?,
            Op::Ack { group, leases, picks } => self.ack(*group, leases, picks).await?,
            Op::Resend { nth_last } => {
                if let Some((group, mut said)) = self.acks.iter().rev().nth(*nth_last).cloned() {
                    said.iter_mut().for_each(|item| item.claim = Claim::None);
                    self.send_ack(group, &said).await?;
                }
            }
            Op::Extend { nth_last } => {
                if let Some((.., popped)) = self.pops.iter().rev().nth(*nth_last) {
                    self.client.extend(&popped.lease_id, 7200).await;
                }
            }
            Op::Crash { partition, group, batch, times } => {
                for _ in 0..*times {
                    self.pop(*partition, *group, *batch).await?;
                    self.expire().await;
                }
            }
            Op::Fail { partition, group, times } => {
                for _ in 0..*times {
                    self.nack(*partition, *group, Status::Failed).await?;
                }
            }
            Op::Expire => self.expire().await,
            Op::ReleaseHeld => self.release_held().await,
            Op::Seek { group, partition, to } => self.seek(*group, *partition, *to).await?,
            Op::DeleteGroup { group, keep_registration } => {
                if self.has_group(*group).await {
                    self.model.hide_replays(*group);
                }
                let target = format!(
                    "/api/v1/consumer-groups/{}/queues/{}?deleteMetadata={}",
                    GROUPS[*group], self.queue, !keep_registration
                );
                let reply = self.client.try_send(Method::DELETE, &target, None).await.unwrap().expect(200).json();
                let expected = self.model.delete_group(*group);
                prop_assert_eq!(reply["deletedPartitions"].as_u64(), Some(expected as u64), "cursors deleted");
            }
            Op::Purge { partition, to } => {
                let to = (*to).min(self.model.purge_limit(*partition));
                self.age_out(*partition, Aged::Hashes, to).await;
                self.model.purge(*partition, to);
            }
            Op::Retain { partition, to } => self.retain(*partition, *to).await?,
            Op::Erase(partition) => self.erase(*partition).await,
            Op::Remove { partition, nth_last } => self.remove(*partition, *nth_last).await?,
            Op::ChangeJob { partition, group, gives_up } => self.change_job(*partition, *group, *gives_up).await?,
            Op::Switch { partition, group, is_paused } => self.switch(*partition, *group, *is_paused).await,
            Op::Wait(consumer) => self.wait(*consumer).await?,
            Op::WaitDuring(consumer, op) => {
                let poll = self.begin_waiting(*consumer).await?;
                Box::pin(self.apply(op)).await?;
                self.end_waiting(poll).await?;
            }
            Op::Consume(consumer) => self.consume(*consumer).await?,
            Op::Answer(answer) => self.answer(*answer).await?,
            Op::Work(answer) => {
                self.push(answer.partition, 42, 0).await;
                self.wait(Consumer::of(answer.group)).await?;
                self.answer(*answer).await?;
            }
            Op::Cross(crossing) => Box::pin(self.cross(crossing)).await?,
        }
        Ok(())
    }

    /// Asserts that the cursors, the partitions' offset bounds and the dead letters match the model.
    async fn compare(&mut self) -> Result<(), TestCaseError> {
        self.compare_rows().await?;
        for partition in 0..PARTITIONS {
            let bounds = self.db.log_bounds(&self.queue, &name(partition)).await;
            prop_assert_eq!(
                bounds,
                self.model.bounds(partition),
                "first message, first hash and last offset of partition {}",
                partition
            );
        }
        // A dead letter from SQL is stored when a broker reads its ack.
        if self.unread_acks.is_none() {
            let letters = self.letters().await;
            if self.clock_error > 0.0 {
                self.model.order_letters_like(&letters);
            }
            prop_assert_eq!(&letters, self.model.letters(), "dead letters");
        }
        Ok(())
    }

    async fn ack(&mut self, group: usize, leases: &[LeaseRef], picks: &[Pick]) -> Result<(), TestCaseError> {
        let mine: Vec<usize> = (0..self.pops.len()).filter(|nth| self.pops[*nth].0 == group).collect();
        let mut said: Vec<Said> = Vec::new();
        for LeaseRef { nth_last, naming } in leases {
            let Some(pop) = mine.iter().rev().nth(*nth_last).copied() else { continue };
            let claim = match naming {
                0 => Claim::None,
                1 => Claim::Of(usize::from(*naming) % self.pops.len()),
                _ => Claim::Of(pop),
            };
            let partition = self.pops[pop].1;
            // The broker applies the acks of two leases one after the other, and could skip a message between them.
            let is_second_lease = said.iter().any(|item| item.partition == partition && item.claim != claim);
            if is_second_lease && self.model.has_skips(partition, group) {
                continue;
            }
            let messages = &self.pops[pop].2.messages;
            let mut say = |id: &str, reported: Option<i64>, status, delay_ms| {
                // Most acks repeat the offset that the pop has reported, if any. The others omit it, or send a wrong one.
                let offset = match naming {
                    2 | 3 => None,
                    4 => Some(0),
                    5 => Some(said.len() + pop % 8),
                    _ => reported.map(|at| at as usize),
                };
                let reason = (said.len().is_multiple_of(3)).then(|| format!("reason {}", said.len()));
                said.push(Said { partition, id: id.to_owned(), offset, claim, status, reason, delay_ms });
            };
            for pick in picks {
                match pick {
                    Pick::Whole => {
                        messages.iter().for_each(|m| say(&m.transaction_id, m.offset, Status::Completed, None))
                    }
                    Pick::One(nth, kind) => {
                        let message = &messages[nth % messages.len()];
                        say(&message.transaction_id, message.offset, Status::drawn(*kind, 10), retries::delay_ms(*kind))
                    }
                    Pick::Id(id, kind) => {
                        say(&format!("m{id}"), messages[0].offset, Status::drawn(*kind, 10), retries::delay_ms(*kind))
                    }
                }
            }
        }
        if said.is_empty() {
            return Ok(());
        }
        self.acks.push((group, said.clone()));
        self.send_ack(group, &said).await
    }

    fn ack_items(&self, said: &[Said]) -> Vec<Value> {
        let partition_id =
            |partition: usize| self.pops.iter().find(|(_, p, _)| *p == partition).unwrap().2.partition_id.clone();
        let items = said.iter().map(|item| {
            let lease = match item.claim {
                Claim::None => "",
                Claim::Of(pop) => &self.pops[pop].2.lease_id,
            };
            json!({ "transactionId": item.id, "partitionId": partition_id(item.partition), "leaseId": lease,
                    "offset": item.offset, "status": item.status.word(), "error": item.reason, "delayMs": item.delay_ms })
        });
        items.collect()
    }

    async fn send_ack(&mut self, group: usize, said: &[Said]) -> Result<(), TestCaseError> {
        let results = self.client.ack(GROUPS[group], self.ack_items(said)).await;
        let told: Vec<Told> = results
            .iter()
            .map(|r| {
                let outcome = match &r.error {
                    None => Ok(()),
                    Some(error) => Err(KNOWN.into_iter().find(|known| known == error).unwrap_or("some other error")),
                };
                assert_eq!(r.success, outcome.is_ok(), "{r:?}");
                (outcome, r.lease_released, r.dlq, r.noop)
            })
            .collect();
        let expected = self.model.ack(group, GROUPS[group], said);
        prop_assert_eq!(told, expected, "answers to {:?}", said);
        Ok(())
    }

    /// Ends leases or delays as if time had passed. The brokers are notified, because their own deadlines have not passed.
    async fn cursors(&self, what: &str) {
        let sql = format!(
            "UPDATE queen.log_consumers c {what} c.partition_id IN (SELECT p.id FROM queen.log_partitions p
               JOIN queen.queues q ON q.id = p.queue_id WHERE q.name = $1)"
        );
        let updated = sqlx::query(sqlx::AssertSqlSafe(sql)).bind(&self.queue).execute(&self.db.pool).await.unwrap();
        if updated.rows_affected() > 0 {
            self.db.note_edit();
            for broker in &self.brokers {
                broker.post_json("/internal/api/notify", &json!({ "queue": self.queue })).await.expect(200);
            }
        }
    }

    /// Ages a partition's segments or hashes before the offset `to` beyond their retention time, and waits until the
    /// broker has deleted them. Retention deletes whole segments, which is why every message has its own segment.
    async fn age_out(&self, partition: usize, what: Aged, to: usize) {
        self.db.age_front(&self.queue, &name(partition), what, to as i64, 2 * KEPT_SECONDS).await;
        eventually(PATIENCE, || self.db.is_queue_swept(&self.queue)).await;
    }

    /// Deletes the messages before the offset `to`. Their hashes may go too, except for those that a lease or a retry needs.
    async fn retain(&mut self, partition: usize, to: usize) -> Result<(), TestCaseError> {
        let Some((_, known_from, _)) = self.model.bounds(partition) else { return Ok(()) };
        let (to, needed_from) = (to.min(self.model.count(partition)), self.model.purge_limit(partition));
        // This age lets a hash go with its segment, but not alone.
        let sql = "UPDATE queen.log_txns SET created_at = least(created_at, now() - interval '100 seconds') WHERE base_offset < $3
            AND partition_id = (SELECT p.id FROM queen.log_partitions p JOIN queen.queues q ON q.id = p.queue_id WHERE q.name = $1 AND p.name = $2)";
        sqlx::query(sql).bind(&self.queue).bind(name(partition)).bind(to as i64).execute(&self.db.pool).await.unwrap();
        self.age_out(partition, Aged::Segments, to).await;
        let (_, hashes_from, _) = self.db.log_bounds(&self.queue, &name(partition)).await.unwrap();
        prop_assert!(
            hashes_from <= known_from.max(to.min(needed_from) as i64),
            "hashes deleted before {}",
            hashes_from
        );
        self.model.retain(partition, to);
        self.model.purge(partition, hashes_from as usize);
        Ok(())
    }

    async fn letters(&self) -> BTreeMap<(usize, usize), Vec<Letter>> {
        type Filed = (String, String, i64, String, Option<String>, String, i32);
        let filed: Vec<Filed> = sqlx::query_as(
            "SELECT partition_name, group_name, log_offset, transaction_id, headers, reason, retry_count
               FROM queen.dead_letters WHERE queue_name = $1 ORDER BY failed_at, id",
        )
        .bind(&self.queue)
        .fetch_all(&self.db.pool)
        .await
        .unwrap();
        let mut letters: BTreeMap<_, Vec<Letter>> = BTreeMap::new();
        for (partition, group, offset, id, headers, reason, retries) in filed {
            let partition = (0..PARTITIONS).find(|p| name(*p) == partition).unwrap();
            let group = GROUPS.iter().position(|g| *g == group).unwrap();
            let headers = headers.map(|text| serde_json::from_str(&text).unwrap());
            let letter = Letter { offset: offset as usize, id, headers, reason, retries };
            letters.entry((partition, group)).or_default().push(letter);
        }
        letters
    }
}

const KNOWN: [&str; 5] = [model::NO_CONSUMER, model::STALE, model::PASSED, model::UNRESOLVABLE, model::REJECTED];

const ROADS: [Road; 3] = [Road::Fused, Road::RegistryOnly, Road::ResolutionOnly];

/// A broker that runs retention and polls for due timers often, so that steps hardly wait for either.
async fn sweeping(road: Road, fires_timers: bool) -> TestBroker {
    TestBroker::tuned(road, |config| {
        config.retention.interval_ms = 40;
        config.state.timers.pause_max_ms = 100;
        config.state.timers.sweeper = fires_timers;
    })
    .await
}

/// Runs each history on three ack paths concurrently. If each path matches the model, they also match each other
/// (invariant I6).
#[test]
fn the_story_is_that_of_per_message_receipts_on_every_road() {
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
    let brokers = runtime.block_on(join_all(ROADS.map(|road| sweeping(road, true))));
    let play = |queue: &str, options, ops: &[Op]| -> Result<Seen, TestCaseError> {
        let roads = ROADS.iter().zip(&brokers).map(async |(road, broker)| {
            let played = async {
                let mut run = Run::begin(&broker.db, &[broker.with(&[])], queue.to_owned(), options).await;
                for op in ops {
                    run.step(op).await?;
                }
                run.finish().await
            };
            played.await.map_err(|error| TestCaseError::fail(format!("{road:?}: {error}")))
        });
        let seen: Result<Vec<Seen>, _> = runtime.block_on(join_all(roads)).into_iter().collect();
        Ok(seen?.remove(0))
    };
    let (options, ops) = coverage::tour();
    play("tour", options, &ops).unwrap().assert_complete();
    let seen = RefCell::new(Seen::default());
    tell(HISTORIES, &(ops::options(), prop::collection::vec(ops::op(), 1..44)), |number, (options, ops)| {
        seen.borrow_mut().add(play(&format!("q{number}"), options, &ops)?);
        Ok(())
    });
    println!("in the random histories: {:?}", seen.borrow());
    runtime.block_on(async move { drop(brokers) });
}

/// Each step goes to one of two broker processes, which is sometimes killed and restarted just before. The model
/// ignores the kills, because no result may depend on a broker's memory. A third broker runs retention, but serves no
/// step and fires no timer.
#[test]
fn histories_match_the_model_on_two_brokers_that_are_killed() {
    const VARIABLES: &[(&str, &str)] = &[("QUEEN_SWEEPER_MAX_SLEEP_MS", "100")];
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
    let sweeper = runtime.block_on(sweeping(Road::Fused, false));
    let brokers = join_all([(); 2].map(|()| BrokerProcess::on_with(&sweeper.db.url, VARIABLES)));
    let brokers = RefCell::new(runtime.block_on(brokers));
    let play = |queue: &str, options, steps: Vec<(Op, usize, bool)>| -> Result<Seen, TestCaseError> {
        let mut brokers = brokers.borrow_mut();
        runtime.block_on(async {
            let clients: Vec<Client> = brokers.iter().map(BrokerProcess::client).collect();
            let mut run = Run::begin(&sweeper.db, &clients, queue.to_owned(), options).await;
            for (op, nth, is_killed) in steps {
                if is_killed {
                    brokers[nth].kill();
                    brokers[nth].restart_with(VARIABLES).await;
                    run.brokers[nth] = brokers[nth].client();
                }
                run.client = brokers[nth].client();
                run.step(&op).await?;
            }
            run.finish().await
        })
    };
    // The steps alternate between the brokers, and each broker is killed once.
    let (options, ops) = coverage::tour();
    let steps = ops.into_iter().enumerate().map(|(nth, op)| (op, nth % 2, nth == 10 || nth == 15));
    play("tour", options, steps.collect()).unwrap().assert_complete();
    let seen = RefCell::new(Seen::default());
    let step = (ops::op(), 0usize..2, prop::bool::weighted(0.04));
    tell(HISTORIES_WITH_KILLS, &(ops::options(), prop::collection::vec(step, 20..44)), |number, (options, steps)| {
        seen.borrow_mut().add(play(&format!("q{number}"), options, steps)?);
        Ok(())
    });
    println!("in the random histories: {:?}", seen.borrow());
    runtime.block_on(async move { drop((brokers, sweeper)) });
}
