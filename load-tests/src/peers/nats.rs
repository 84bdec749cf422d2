//! NATS JetStream through its official client: streams in files, a subject for each of Regent's partitions, and durable pull consumers.
//!
//! A batch is published without waiting, then its confirmations are awaited. Safe: every write is flushed, and messages have ids.
//! Fast: writes are asynchronous, and messages have no ids. Acks are only sent, because a confirmation would not mean that one is on disk.
//!
//! All workers share one stream and one consumer, unless the setup splits the lanes among them. Only then can a worker acknowledge a
//! batch with one message (`AckAll`), which on a shared consumer would also acknowledge the other workers' messages.

use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use async_nats::jetstream::consumer::{AckPolicy, PullConsumer, pull};
use async_nats::jetstream::{self, message::PublishMessage, stream};
use async_nats::{HeaderMap, Subject, header};
use futures_util::StreamExt;
use futures_util::stream::ReadyChunks;
use tokio::process::Command;

use super::driver::Shape;
use super::server::Server;
use super::setup::Setup;
use super::{Batch, Consumer, Mode, Peer, Producer, Tally};
use crate::ports::free_port;

/// A consumer also prefetches at least two pops, as RabbitMQ's does.
const PREFETCH_MIN: u32 = 100;

/// The server.
pub struct Nats {
    server: Server,
    port: u16,
    layout: Layout,
    connected_consumers: AtomicU32,
    version: String,
}

/// What the server and its clients must agree on.
#[derive(Clone, Copy)]
struct Layout {
    is_safe: bool,
    is_atomic: bool,
    is_split: bool,
    streams: u32,
    lanes: u32,
}

impl Layout {
    fn subject(self, batch: Batch<'_>, seq: u32) -> Subject {
        format!("load{}.{}", batch.part.lane * self.streams / self.lanes, batch.key(seq)).into()
    }
}

impl Nats {
    /// Starts it, and creates the streams and their consumers. `max_age` is also their deduplication window.
    pub async fn start(
        program: &str,
        mode: Mode,
        setup: Setup,
        shape: Shape,
        max_age: Option<Duration>,
    ) -> Result<Nats> {
        let is_split = matches!(setup, Setup::Split | Setup::SplitAtomic);
        let layout = Layout {
            is_safe: mode == Mode::Safe,
            is_atomic: matches!(setup, Setup::Atomic | Setup::SplitAtomic),
            is_split,
            streams: if is_split { shape.consumers } else { 1 },
            lanes: shape.lanes,
        };
        let (mut server, port) = (Server::new()?, free_port()?);
        let (dir, file) = (server.dir.path(), server.dir.path().join("nats.conf"));
        let flush = if layout.is_safe { ", sync_interval: always" } else { "" };
        // By default, a stream refuses more than 50 unfinished batches.
        let limits = format!("limits {{ batch {{ max_inflight_per_stream: {} }} }}", shape.producers);
        let settings = format!("listen: 127.0.0.1:{port}\njetstream {{ store_dir: {dir:?}, {limits}{flush} }}\n");
        std::fs::write(&file, settings)?;
        server.spawn(Command::new(program).arg("-c").arg(file), port).await?;
        let version = async_nats::connect(format!("127.0.0.1:{port}")).await?.server_info().version;
        let nats = Nats { server, port, layout, connected_consumers: AtomicU32::new(0), version };
        nats.create_streams(max_age.unwrap_or_default()).await?;
        Ok(nats)
    }

    /// Ends the server and removes its files.
    pub async fn stop(self) -> Result<()> {
        self.server.stop().await
    }

    /// The memory of the server.
    pub fn resident_bytes(&self) -> Option<u64> {
        self.server.resident_bytes()
    }

    /// The size of the messages in all streams, as the server reports it.
    pub async fn stored_bytes(&self) -> Result<u64> {
        Ok(self.connect().await?.query_account().await?.storage)
    }

    async fn connect(&self) -> Result<jetstream::Context> {
        Ok(jetstream::new(async_nats::connect(format!("127.0.0.1:{}", self.port)).await?))
    }

    /// A `max_age` of zero means the defaults, which keep all messages.
    async fn create_streams(&self, max_age: Duration) -> Result<()> {
        let context = self.connect().await?;
        for number in 0..self.layout.streams {
            let stream = stream::Config {
                name: format!("load{number}"),
                subjects: vec![format!("load{number}.*")],
                max_age,
                duplicate_window: max_age,
                allow_atomic_publish: self.layout.is_atomic,
                persist_mode: (!self.layout.is_safe).then_some(stream::PersistenceMode::Async),
                ..Default::default()
            };
            let consumer = pull::Config {
                durable_name: Some("load".into()),
                ack_policy: if self.layout.is_split { AckPolicy::All } else { AckPolicy::Explicit },
                max_ack_pending: -1,
                ..Default::default()
            };
            context.create_stream(stream).await?.create_consumer(consumer).await?;
        }
        Ok(())
    }
}

impl Peer for Nats {
    async fn producer(&self) -> Result<impl Producer + use<>> {
        Ok(Publisher { context: self.connect().await?, layout: self.layout })
    }

    async fn consumer(&self, batch: u32) -> Result<impl Consumer + use<>> {
        let stream = format!("load{}", self.connected_consumers.fetch_add(1, Relaxed) % self.layout.streams);
        let consumer: PullConsumer = self.connect().await?.get_consumer_from_stream("load", stream).await?;
        let messages =
            consumer.stream().max_messages_per_batch(PREFETCH_MIN.max(2 * batch) as usize).messages().await?;
        Ok(Puller { chunks: messages.ready_chunks(batch as usize), layout: self.layout })
    }

    fn cpu_seconds(&self) -> Option<f64> {
        self.server.cpu_seconds()
    }

    fn version(&self) -> &str {
        &self.version
    }
}

struct Publisher {
    context: jetstream::Context,
    layout: Layout,
}

impl Publisher {
    async fn push_each(&self, batch: Batch<'_>) -> Result<()> {
        let mut confirmations = Vec::new();
        for (seq, payload) in batch.messages() {
            let mut message = PublishMessage::build().payload(payload.into());
            if self.layout.is_safe {
                message = message.message_id(format!("{}.{seq}", batch.part.lane));
            }
            confirmations.push(self.context.send_publish(self.layout.subject(batch, seq), message).await?);
        }
        for confirmation in confirmations {
            confirmation.await?;
        }
        Ok(())
    }

    /// Only the last message asks for a response, which confirms the whole batch.
    async fn push_atomically(&self, batch: Batch<'_>) -> Result<()> {
        let (part, client) = (batch.part, self.context.client());
        let batch_id = format!("{}-{}", part.lane, part.first);
        for (nth, (seq, payload)) in (1..).zip(batch.messages()) {
            let (subject, mut headers) = (self.layout.subject(batch, seq), HeaderMap::new());
            headers.insert(header::NATS_MESSAGE_ID, format!("{}.{seq}", part.lane));
            headers.insert(header::NATS_BATCH_ID, batch_id.as_str());
            headers.insert(header::NATS_BATCH_SEQUENCE, format!("{nth}"));
            if nth < part.count {
                client.publish_with_headers(subject, headers, payload.into()).await?;
                continue;
            }
            headers.insert(header::NATS_BATCH_COMMIT, header::NATS_BATCH_COMMIT_FINAL);
            let stored = self.context.publish_with_headers(subject, headers, payload.into()).await?.await?;
            ensure!(stored.batch_size == Some(part.count.into()), "not stored as an atomic batch: {stored:?}");
        }
        Ok(())
    }
}

impl Producer for Publisher {
    async fn push(&mut self, batch: Batch<'_>) -> Result<()> {
        if self.layout.is_atomic { self.push_atomically(batch).await } else { self.push_each(batch).await }
    }
}

struct Puller {
    chunks: ReadyChunks<pull::Stream>,
    layout: Layout,
}

impl Consumer for Puller {
    async fn take(&mut self, tally: &Tally) -> Result<usize> {
        let messages = self.chunks.next().await.context("the consumer has ended")?;
        let messages = messages.into_iter().collect::<Result<Vec<_>, _>>()?;
        tally.delivered(messages.iter().map(|message| &message.payload[..]))?;
        let (last, earlier) = messages.split_last().context("an empty chunk")?;
        if !self.layout.is_split {
            for message in earlier {
                message.ack().await.map_err(|error| anyhow!(error))?;
            }
        }
        last.ack().await.map_err(|error| anyhow!(error))?;
        Ok(messages.len())
    }
}
