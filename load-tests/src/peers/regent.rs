//! Regent with a PostgreSQL of its own, and nothing set: one queue, a partition for each key, one group.
//! For independent jobs, the queue is unordered and has one partition.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};

use super::driver::Shape;
use super::{Batch, Consumer, Keys, Peer, Producer, Tally};
use crate::broker_process::BrokerProcess;
use crate::client::{Connection, Endpoint, Request};
use crate::sample::proc;
use crate::wire::{self, Acked, Part, Popped, PushStatus, Pushed};

const TIMEOUT: Duration = Duration::from_secs(60);

/// The broker and its database.
pub struct Regent {
    endpoint: Arc<Endpoint>,
    broker: i32,
    postmaster: i32,
    version: String,
    is_ordered: bool,
    /// The maximum number of partitions in one pop.
    pop_partitions: u32,
}

impl Regent {
    /// Describes a broker that is running.
    pub async fn new(process: &BrokerProcess, is_ordered: bool) -> Result<Regent> {
        let broker = process.pid().context("the broker has ended")?;
        let endpoint = process.endpoint();
        let mut connection = Connection::new(endpoint.clone(), 0);
        connection.call(&Request::get(&endpoint, "/health"), TIMEOUT).await?;
        let health: serde_json::Value = serde_json::from_slice(connection.body())?;
        let version = health["version"].as_str().unwrap_or_default().to_owned();
        if !is_ordered {
            let mut configure = Request::default();
            configure.begin_post().extend_from_slice(br#"{"queue":"load","options":{"ordered":false}}"#);
            configure.finish_post(&endpoint, "/api/v1/configure");
            let status = connection.call(&configure, TIMEOUT).await?.status;
            ensure!(status == 200, "configuring the queue returned {status}");
        }
        Ok(Regent { is_ordered, pop_partitions: 10, endpoint, broker, postmaster: process.postmaster()?.pid, version })
    }

    /// Lets a pop take as many partitions as it needs to fill its batch.
    pub fn with_pops_for(self, shape: Shape) -> Regent {
        if shape.keys == Keys::OnePerLane { self } else { Regent { pop_partitions: shape.pop_batch, ..self } }
    }

    fn client(&self, batch: u32) -> Client {
        let connection = Connection::new(self.endpoint.clone(), 0);
        let partitions = batch.min(self.pop_partitions);
        let query = format!("consumerGroup=load&subscriptionMode=all&wait=true&batch={batch}&partitions={partitions}");
        let pop = Request::get(connection.endpoint(), &format!("/api/v1/pop/queue/load?{query}"));
        Client { connection, pop, post: Request::default(), is_ordered: self.is_ordered }
    }
}

impl Peer for Regent {
    async fn producer(&self) -> Result<impl Producer + use<>> {
        Ok(self.client(0))
    }

    async fn consumer(&self, batch: u32) -> Result<impl Consumer + use<>> {
        Ok(self.client(batch))
    }

    fn cpu_seconds(&self) -> Option<f64> {
        Some(proc::cpu_seconds(self.broker)? + proc::family_cpu_seconds(self.postmaster)?)
    }

    fn version(&self) -> &str {
        &self.version
    }
}

struct Client {
    connection: Connection,
    pop: Request,
    post: Request,
    is_ordered: bool,
}

impl Client {
    async fn post<T: serde::de::DeserializeOwned>(&mut self, path: &str) -> Result<Vec<T>> {
        wire::end_items(self.post.body());
        self.post.finish_post(self.connection.endpoint(), path);
        let head = self.connection.call(&self.post, TIMEOUT).await?;
        serde_json::from_slice(self.connection.body()).with_context(|| format!("{path} answered {}", head.status))
    }
}

impl Producer for Client {
    async fn push(&mut self, batch: Batch<'_>) -> Result<()> {
        let body = self.post.begin_post();
        body.extend_from_slice(b"{\"items\":[");
        let Part { lane, first, count } = batch.part;
        let per_partition = if batch.keys == Keys::OnePerLane { count } else { 1 };
        for first in (first..first + count).step_by(per_partition as usize) {
            let partition = if self.is_ordered { batch.key(first) } else { 0 };
            let address = format!("\"queue\":\"load\",\"partition\":\"{partition}\"");
            let part = Part { lane, first, count: per_partition };
            wire::push_items(body, address.as_bytes(), 0, part, batch.due_us, batch.pool);
        }
        let pushed: Vec<Pushed> = self.post("/api/v1/push").await?;
        ensure!(pushed.iter().all(|item| item.status == PushStatus::Queued), "not queued: {pushed:?}");
        Ok(())
    }
}

impl Consumer for Client {
    async fn take(&mut self, tally: &Tally) -> Result<usize> {
        if self.connection.call(&self.pop, TIMEOUT).await?.status == 204 {
            return Ok(0);
        }
        let Popped { messages } = serde_json::from_slice(self.connection.body())?;
        tally.delivered(messages.iter().map(|message| message.data.get().as_bytes()))?;
        wire::begin_acks(self.post.begin_post(), "load");
        messages.iter().for_each(|message| wire::push_ack(self.post.body(), message));
        let acked: Vec<Acked> = self.post("/api/v1/ack/batch").await?;
        ensure!(acked.iter().all(|item| item.success), "not acknowledged: {acked:?}");
        Ok(acked.len())
    }
}
