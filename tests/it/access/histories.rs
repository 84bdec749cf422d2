//! Checks tenant isolation (invariant I14). Two tenants use the same names concurrently, and send each step to either
//! of two brokers. Each tenant must get the same responses as from a separate broker and database without tenants. One
//! of the two is the default tenant, which sends no tenant header.

use rand::prelude::*;
use reqwest::Method;
use serde_json::{Value, json};

use crate::harness::crossings::{Deployment, PlainCrossing};
use crate::harness::{Client, PATIENCE, Pop, Popped, Road, TestBroker, eventually_some, seeds};

const STEPS: usize = 150;
/// The response fields that depend only on the history, and can therefore be compared.
const COMPARED: [&str; 19] = [
    "status",
    "offset",
    "success",
    "error",
    "reason",
    "noop",
    "dlq",
    "leaseReleased",
    "data",
    "deliveryAttempt",
    "existed",
    "name",
    "retryLimit",
    "found",
    "value",
    "errorMessage",
    "done",
    "kept",
    "renewed",
];

fn compared(value: &Value, into: &mut Vec<String>) {
    match value {
        Value::Array(items) => items.iter().for_each(|item| compared(item, into)),
        Value::Object(fields) => {
            for (name, value) in fields {
                if COMPARED.contains(&name.as_str()) {
                    into.push(format!("{name}={value}"))
                } else {
                    compared(value, into)
                }
            }
        }
        _ => {}
    }
}

/// One tenant's clients for two brokers, and the batches that it has not acknowledged yet.
#[derive(Clone)]
struct World {
    brokers: [Client; 2],
    leases: Vec<Popped>,
}

impl World {
    /// Runs the step that `seed` selects, and returns the request and the comparable parts of its response. If
    /// `has_messages` is set, a pop is retried until it returns messages, because its broker may not have been notified
    /// yet.
    async fn step(&mut self, history: u64, seed: u64, has_messages: bool) -> (String, Vec<String>) {
        let random = &mut StdRng::seed_from_u64(seed);
        let here = random.random_range(0..2);
        let (client, other) = (&self.brokers[here], &self.brokers[1 - here]);
        // The queue `one` has a single partition, so a pop that names no partition is still deterministic.
        let (kind, partition) = *[("one", "p"), ("two", "p"), ("two", "r")].choose(random).unwrap();
        let (queue, group) = (format!("{kind}-{history}"), *["g", "h"].choose(random).unwrap());
        let item = json!({ "queue": queue, "partition": partition, "transactionId": format!("t{}", random.random_range(0..25)), "payload": seed });
        let post = |target: &str, body: Value| (Method::POST, target.to_owned(), Some(body));
        let draw = random.random_range(0..40);
        let (method, target, body) = match draw {
            0 => (Method::DELETE, format!("resources/queues/{queue}"), None),
            1 => post("configure", json!({ "queue": queue, "options": { "retryLimit": seed % 3 } })),
            2 => post(
                &format!("consumer-groups/{group}/queues/{queue}/seek"),
                json!({ "timestamp": "2020-01-01T00:00:00Z" }),
            ),
            3 => post("dlq/replay", json!({ "queue": queue })),
            4 => post("dlq/delete", json!({ "consumerGroup": group })),
            5 => (Method::GET, "dlq".to_owned(), None),
            6 => (Method::GET, "resources/queues".to_owned(), None),
            7 => (Method::PUT, format!("kv/{queue}/k"), Some(json!({ "value": seed, "ttlSeconds": 7200 }))),
            8 => (Method::GET, format!("kv/{queue}/k"), None),
            9..11 => post("transaction", json!({ "operations": [{ "type": "push", "items": [item] }] })),
            11..21 => post("push", json!({ "items": [item] })),
            21..30 if !self.leases.is_empty() => {
                let lease = self.leases.swap_remove(random.random_range(0..self.leases.len()));
                let items = lease.items(["completed", "completed", "failed", "dlq"].choose(random).unwrap());
                post("ack/batch", json!({ "consumerGroup": lease.consumer_group, "acknowledgments": items }))
            }
            _ => {
                let pop = if kind == "one" { Pop::queue(&queue) } else { Pop::partition(&queue, partition) };
                let pop = pop.group(group).all().lease(7200).batch(random.random_range(1..4));
                let popped = eventually_some(PATIENCE, async || {
                    Some(client.pop(&pop).await).filter(|popped| !has_messages || !popped.is_empty())
                })
                .await;
                let seen = popped
                    .messages
                    .iter()
                    .map(|message| format!("{} {}", message.data, message.delivery_attempt))
                    .collect();
                self.leases.extend((!popped.is_empty()).then_some(popped));
                return (pop.target(), seen);
            }
        };
        let send = async |client: &Client| {
            let body = body.as_ref().map(|body| body.to_string().into());
            client.try_send(method.clone(), &format!("/api/v1/{target}"), body).await.unwrap()
        };
        let mut reply = send(client).await;
        if reply.status == 202 {
            let job = format!("/api/v1/dlq/jobs/{}", reply.json()["id"].as_str().unwrap());
            let ended = async || Some(client.get(&job).await).filter(|job| job.json()["state"] == "done");
            reply = eventually_some(6 * PATIENCE, ended).await;
        }
        if draw < 2 {
            // Repeat the request on the other broker, instead of waiting until that broker is notified.
            send(other).await;
        }
        if draw == 0 {
            // Do not ack the deleted queue's leases. With tenants, the broker reports a missing partition like another
            // tenant's, so the responses would differ.
            self.leases.retain(|lease| lease.queue != queue);
        }
        let mut seen = vec![reply.status.to_string()];
        compared(&reply.json(), &mut seen);
        (format!("{method} {target}"), seen)
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_of_two_tenants_on_two_brokers_sees_what_it_would_see_alone() {
    let by_header = |config: &mut regent::config::Config| {
        super::bind_tenants(config);
        (config.authentication.jwt_enabled, config.authentication.jwt_tenant_claim) = (false, None);
    };
    let first = TestBroker::tuned(Road::Fused, by_header).await;
    let second = first.another_tuned(by_header).await;
    let own = [TestBroker::start().await, TestBroker::start().await];
    let tenants = [Client::clone(&first), first.with(&[("x-queen-tenant", "6a1f7c52-5d0c-4a53-8f0e-0c7c0f6f1a01")])];
    for history in seeds(2) {
        let live = async |nth: usize| {
            let mut alone = World { brokers: [own[nth].clone(), own[nth].clone()], leases: Vec::new() };
            let mut shared =
                World { brokers: [tenants[nth].clone(), tenants[nth].at(second.address)], leases: Vec::new() };
            let seeds = StdRng::seed_from_u64(2 * history + nth as u64).random_iter::<u32>();
            for (step, seed) in seeds.take(STEPS).enumerate() {
                let expected = alone.step(history, seed.into(), false).await;
                let seen = shared.step(history, seed.into(), !expected.1.is_empty()).await;
                assert_eq!(seen, expected, "REGENT_IT_SEED={history}, tenant {nth}, step {step}");
            }
            for client in [&*own[nth], &tenants[nth]] {
                client.delete_queue(&format!("one-{history}")).await;
                client.delete_queue(&format!("two-{history}")).await;
            }
        };
        tokio::join!(live(0), live(1));
    }
}

/// Compares a tenant that goes through every crossing with one that goes through none.
async fn run_with_crossings(deployment: &Deployment, history: u64) -> Result<(), String> {
    let brokers = || [0, 1].map(|nth: usize| deployment.clients()[nth % deployment.clients().len()].clone());
    let own = TestBroker::start().await;
    let mut alone = World { brokers: [Client::clone(&own), Client::clone(&own)], leases: Vec::new() };
    let mut crossed = World { brokers: brokers(), leases: Vec::new() };
    // Crossings create this queue, and some steps list all queues, so both sides need it.
    for world in [&alone, &crossed] {
        world.brokers[0].push_ids("probe", "Default", ["m"]).await;
    }
    let (mut random, one, two) = (StdRng::seed_from_u64(history), format!("one-{history}"), format!("two-{history}"));
    for crossing in PlainCrossing::shuffled(history).map(Some).into_iter().chain([None]) {
        for _ in 0..STEPS / 3 {
            let seed = random.random::<u32>().into();
            let expected = alone.step(history, seed, false).await;
            assert_eq!(crossed.step(history, seed, !expected.1.is_empty()).await, expected);
        }
        let Some(crossing) = crossing else { break };
        for world in [&mut alone, &mut crossed].into_iter().filter(|_| crossing.copies()) {
            for lease in std::mem::take(&mut world.leases) {
                world.brokers[0].ack(&lease.consumer_group, lease.items("completed")).await;
            }
        }
        // Steps with a wrong clock would change the order of dead letters.
        let (mut doomed, lost_steps) = (crossed.clone(), if crossing.loses_steps() { STEPS / 10 } else { 0 });
        let steps = async {
            for _ in 0..lost_steps {
                doomed.step(history, random.random::<u32>().into(), false).await;
            }
        };
        deployment.cross(crossing, &[&one, &two], steps).await;
        crossed.brokers = brokers();
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; .ci/randomized runs it"]
async fn a_tenant_sees_the_same_with_and_without_crossings() {
    Deployment::run_histories(seeds(1), run_with_crossings).await;
}
