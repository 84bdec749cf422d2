//! Regent with a PostgreSQL of its own, and nothing set: one queue, a partition for each lane, one group.

use std::time::Duration;

use anyhow::{Context, Result, ensure};

use super::drive::{Batch, Consumer, Peer, Producer, Tally};
use crate::broker_process::BrokerProcess;
use crate::client::{Connection, Request};
use crate::sample::proc::{self, PostmasterFile};
use crate::wire::{self, Acked, Popped, PushStatus, Pushed};

const TIMEOUT: Duration = Duration::from_secs(60);

/// The broker and its database.
pub struct Regent {
    pub process: BrokerProcess,
    pub postmaster: PostmasterFile,
}

impl Regent {
    /// Starts both.
    pub async fn start(command: &str) -> Result<Regent> {
        let mut process = BrokerProcess::prepare(command, None)?;
        process.start(&[]).await?;
        let postmaster = process.pg_data_dir().and_then(|dir| proc::read_postmaster_file(&dir));
        Ok(Regent { process, postmaster: postmaster.context("the broker must run a PostgreSQL of its own")? })
    }

    fn client(&self, batch: u32) -> Client {
        let connection = Connection::new(self.process.endpoint(), 0);
        let query =
            format!("consumerGroup=load&subscriptionMode=all&wait=true&batch={batch}&partitions={}", batch.min(10));
        let pop = Request::get(connection.endpoint(), &format!("/api/v1/pop/queue/load?{query}"));
        Client { connection, pop, post: Request::default() }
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
        Some(proc::cpu_seconds(self.process.pid()?)? + proc::family_cpu_seconds(self.postmaster.pid)?)
    }

    async fn stop(mut self) -> Result<()> {
        self.process.finish(false).await
    }
}

struct Client {
    connection: Connection,
    pop: Request,
    post: Request,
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
        let address = format!("\"queue\":\"load\",\"partition\":\"{}\"", batch.part.lane);
        wire::push_items(body, address.as_bytes(), 0, batch.part, batch.due_us, batch.pool);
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
