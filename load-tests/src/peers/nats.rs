//! NATS JetStream through its official client: one stream in files, a subject for each lane, one durable pull consumer that all share.
//!
//! A batch is published without waiting, then its confirmations are awaited. Safe: every write is flushed, messages have ids, and the
//! last ack of a batch is confirmed. Fast: the server's defaults, no ids, and acks are only sent.

use anyhow::{Context, Result, anyhow};
use async_nats::jetstream::consumer::{PullConsumer, pull};
use async_nats::jetstream::{self, message::PublishMessage, stream};
use futures_util::StreamExt;
use futures_util::stream::ReadyChunks;
use tokio::process::Command;

use super::server::Server;
use super::{Batch, Consumer, Mode, Peer, Producer, Tally};
use crate::ports::free_port;

/// The server.
pub struct Nats {
    server: Server,
    port: u16,
    mode: Mode,
    version: String,
}

impl Nats {
    /// Starts it, and makes stream and consumer.
    pub async fn start(program: &str, mode: Mode) -> Result<Nats> {
        let (mut server, port) = (Server::new()?, free_port()?);
        let (dir, file) = (server.dir.path(), server.dir.path().join("nats.conf"));
        let flush = if mode == Mode::Safe { ", sync_interval: always" } else { "" };
        std::fs::write(&file, format!("listen: 127.0.0.1:{port}\njetstream {{ store_dir: {dir:?}{flush} }}\n"))?;
        server.spawn(Command::new(program).arg("-c").arg(file), port).await?;
        let version = async_nats::connect(format!("127.0.0.1:{port}")).await?.server_info().version;
        let nats = Nats { server, port, mode, version };
        let stream = stream::Config { name: "load".into(), subjects: vec!["load.*".into()], ..Default::default() };
        let consumer = pull::Config { durable_name: Some("load".into()), max_ack_pending: -1, ..Default::default() };
        nats.connect().await?.create_stream(stream).await?.create_consumer(consumer).await?;
        Ok(nats)
    }

    /// Ends the server and removes its files.
    pub async fn stop(self) -> Result<()> {
        self.server.stop().await
    }

    async fn connect(&self) -> Result<jetstream::Context> {
        Ok(jetstream::new(async_nats::connect(format!("127.0.0.1:{}", self.port)).await?))
    }
}

impl Peer for Nats {
    async fn producer(&self) -> Result<impl Producer + use<>> {
        Ok(Publisher(self.connect().await?, self.mode))
    }

    async fn consumer(&self, batch: u32) -> Result<impl Consumer + use<>> {
        let consumer: PullConsumer = self.connect().await?.get_consumer_from_stream("load", "load").await?;
        let messages = consumer.stream().max_messages_per_batch(batch as usize).messages().await?;
        Ok(Puller(messages.ready_chunks(batch as usize), self.mode))
    }

    fn cpu_seconds(&self) -> Option<f64> {
        self.server.cpu_seconds()
    }

    fn version(&self) -> &str {
        &self.version
    }
}

struct Publisher(jetstream::Context, Mode);

impl Producer for Publisher {
    async fn push(&mut self, batch: Batch<'_>) -> Result<()> {
        let subject = async_nats::Subject::from(format!("load.{}", batch.part.lane));
        let mut confirmations = Vec::new();
        for (seq, payload) in batch.messages() {
            let mut message = PublishMessage::build().payload(payload.into());
            if self.1 == Mode::Safe {
                message = message.message_id(format!("{}.{seq}", batch.part.lane));
            }
            confirmations.push(self.0.send_publish(subject.clone(), message).await?);
        }
        for confirmation in confirmations {
            confirmation.await?;
        }
        Ok(())
    }
}

struct Puller(ReadyChunks<pull::Stream>, Mode);

impl Consumer for Puller {
    async fn take(&mut self, tally: &Tally) -> Result<usize> {
        let messages = self.0.next().await.context("the consumer has ended")?;
        let messages = messages.into_iter().collect::<Result<Vec<_>, _>>()?;
        tally.delivered(messages.iter().map(|message| &message.payload[..]))?;
        for (nth, message) in (1..).zip(&messages) {
            let is_confirmed = self.1 == Mode::Safe && nth == messages.len();
            let acked = if is_confirmed { message.double_ack().await } else { message.ack().await };
            acked.map_err(|error| anyhow!(error))?;
        }
        Ok(messages.len())
    }
}
