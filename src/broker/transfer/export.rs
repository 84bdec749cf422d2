//! Streams one read-only database snapshot as JSON lines, for an export or a tenant move.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use chrono::{SecondsFormat, Utc};
use futures_util::StreamExt;
use futures_util::stream::BoxStream;
use serde_json::json;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::time::{sleep, timeout};
use uuid::Uuid;

use super::Transfers;
use super::encode::Encoder;
use super::format::{FORMAT, Header, Trailer, VERSION};
use crate::broker::concurrency::long_work;
use crate::broker::concurrency::memory::{Held, Memory, Purpose};
use crate::broker::error::{BrokerError, BrokerResult};
use crate::ids::{ESCAPED_MAX, TenantId};
use crate::store::transfer::digests::{Filter, PartitionNames};
use crate::store::transfer::kinds::{KINDS, Kind};
use crate::store::transfer::log::Span;
use crate::store::transfer::snapshot::{LogRow, Snapshot};
use crate::store::{StoreError, StoreResult};

/// An export is sent in pieces of about this many bytes. A row that is larger than this must reserve memory before it
/// is decompressed.
const PIECE_BYTES: usize = 256 << 10;
/// An export fails if it waits this long for the client, for memory, or for the next database row.
const STALL_MAX: Duration = Duration::from_secs(600);
/// How long an export waits for a broker to store the dead letters that were created from SQL with `queen.ack`.
const STAGED_WAIT_MAX: Duration = Duration::from_secs(20);

/// The JSON lines of an export, in pieces. The last line is a [`Trailer`].
pub type Lines = mpsc::Receiver<Bytes>;

/// Selects the data to stream.
#[derive(Debug)]
pub(super) enum Selection {
    /// A complete export file, which starts with this header.
    File(Header),
    /// Part of a tenant move, which divides the records of each `kind` into buckets by hash. This selects the records
    /// in `buckets`. Before sending them, it tells the target cell to delete the records in the buckets `prune` that
    /// the source does not have. If `partitions` is set, both steps cover only those partitions.
    Buckets { kind: &'static Kind, buckets: Vec<u32>, prune: Vec<u32>, partitions: Option<PartitionNames> },
    /// The messages and deduplication hashes in these offset ranges.
    Spans(Vec<Span>),
}

struct Stream {
    encoder: Encoder,
    memory: Memory,
    pieces: mpsc::Sender<Bytes>,
}

/// Takes a permit to run one export, or fails immediately if too many are running.
pub(super) fn slot(slots: &Arc<Semaphore>) -> BrokerResult<OwnedSemaphorePermit> {
    slots.clone().try_acquire_owned().map_err(|_| BrokerError::overloaded("too many exports are running", 5))
}

impl Transfers {
    /// Fails while confirmed pushes are known to be in a spool, because an export would lack them.
    pub async fn check_spools(&self) -> BrokerResult<()> {
        // Other brokers report their spools only every few seconds, and fill them throughout push maintenance.
        let (own, _) = self.spool.fences().spool();
        if self.spool.maintenance() || self.spool.backlog().records() > 0 || self.store.has_other_spooled(own).await? {
            let why = "the export would lack pushes that wait in a disk spool, or push maintenance is on; see regent doctor, \
                       or export without them (--ignore-spools, or ignoreSpools=true)";
            return Err(BrokerError::overloaded(why, 2));
        }
        Ok(())
    }

    /// Begins the export of a tenant, or of one of its queues. Returns `None` if that queue does not exist.
    pub async fn export(&self, tenant: TenantId, queue: Option<&str>, decrypts: bool) -> BrokerResult<Option<Lines>> {
        let slot = slot(&self.slots.exports)?;
        let (mut snapshot, begun) = (self.store.snapshot(tenant, queue).await?, Instant::now());
        // `queen.ack` moves the cursor immediately, but a broker stores the resulting dead letter later. Wait for that,
        // or the export would lose the message.
        loop {
            match snapshot.state().await? {
                (false, _) => return Ok(snapshot.close().await.map(|()| None)?),
                (true, false) => break,
                _ if begun.elapsed() > STAGED_WAIT_MAX => {
                    return Err(BrokerError::overloaded("dead letters from queen.ack are waiting to be stored", 5));
                }
                _ => sleep(Duration::from_millis(20)).await,
            }
            snapshot.renew().await?;
        }
        let header = Header {
            format: FORMAT.to_owned(),
            version: VERSION,
            id: Uuid::now_v7(),
            exported_at: Utc::now().to_rfc3339_opts(SecondsFormat::Micros, true),
            broker_version: env!("CARGO_PKG_VERSION").to_owned(),
            tenant: tenant.0,
            queue: queue.map(str::to_owned),
            decrypted: decrypts,
            key_check: self.encryption.key_check().filter(|_| !decrypts),
        };
        Ok(Some(self.stream(snapshot, tenant, Selection::File(header), slot)))
    }

    /// Spawns a task that writes the selected data as JSON lines. The task stops if the returned receiver is dropped.
    pub(super) fn stream(
        &self,
        mut snapshot: Snapshot,
        tenant: TenantId,
        selection: Selection,
        slot: OwnedSemaphorePermit,
    ) -> Lines {
        let decrypts = matches!(&selection, Selection::File(header) if header.decrypted);
        let (pieces, lines) = mpsc::channel(2);
        let encoder = Encoder::new(self.encryption.clone(), tenant, decrypts);
        let mut stream = Stream { encoder, memory: self.memory.clone(), pieces: pieces.clone() };
        tokio::spawn(async move {
            let written = tokio::select! {
                written = stream.write(&mut snapshot, selection) => written,
                () = pieces.closed() => return,
            };
            match written {
                Ok(()) => drop((slot, snapshot.close().await)),
                Err(_) if pieces.is_closed() => {}
                Err(error) => {
                    drop((slot, snapshot));
                    tracing::warn!(%error, "an export has failed");
                    let transient = !matches!(error, BrokerError::Invalid(_) | BrokerError::Failed(_));
                    let line = format!("{}\n", json!(Trailer::Error { error: error.to_string(), transient }));
                    let _ = pieces.send_timeout(line.into(), STALL_MAX).await;
                }
            }
        });
        lines
    }
}

async fn next_row<T>(rows: &mut BoxStream<'_, StoreResult<T>>) -> BrokerResult<Option<T>> {
    let row = timeout(STALL_MAX, rows.next()).await.map_err(|_| StoreError::no_response("exporting"))?;
    Ok(row.transpose()?)
}

impl Stream {
    async fn write(&mut self, snapshot: &mut Snapshot, selection: Selection) -> BrokerResult<()> {
        match selection {
            Selection::File(header) => {
                self.encoder.line(&json!(header).to_string());
                for kind in KINDS.into_iter().filter(|kind| header.queue.is_none() || kind.is_of_queue()) {
                    self.records(snapshot, kind, Filter::default()).await?;
                }
                self.log(snapshot.log()).await?;
            }
            Selection::Buckets { kind, buckets, prune, partitions } => {
                let partitions = partitions.as_ref();
                if !prune.is_empty() {
                    let keep = snapshot.keys(kind, Filter { buckets: Some(&prune), partitions }).await?;
                    let line = json!({"type": "prune", "kind": kind.name, "buckets": prune, "partitions": partitions, "keep": keep});
                    self.encoder.line(&line.to_string());
                }
                self.records(snapshot, kind, Filter { buckets: Some(&buckets), partitions }).await?;
            }
            Selection::Spans(spans) => self.log(snapshot.spans(&spans)).await?,
        }
        self.encoder.finish()?;
        self.send(None).await
    }

    async fn records(&mut self, snapshot: &mut Snapshot, kind: &Kind, filter: Filter<'_>) -> BrokerResult<()> {
        let mut rows = snapshot.records(kind, filter);
        while let Some(record) = next_row(&mut rows).await? {
            let cost = 4 * record.1.as_ref().map_or(0, Vec::len);
            let held = self.reserve_if_large(cost).await?;
            long_work::on_bytes(cost, || self.encoder.record(kind, &record))?;
            self.send_if_full(held).await?;
        }
        Ok(())
    }

    async fn log(&mut self, mut rows: BoxStream<'_, StoreResult<LogRow>>) -> BrokerResult<()> {
        while let Some(row) = next_row(&mut rows).await? {
            let line_bytes = 256 + ESCAPED_MAX * (row.queue.len() + row.partition.len());
            let unpacked = row.payload_bytes.map_or(row.bytes.len(), |bytes| bytes.unsigned_abs() as usize);
            let cost = 4 * unpacked + row.message_count.unsigned_abs() as usize * line_bytes;
            let held = self.reserve_if_large(cost).await?;
            long_work::on_bytes(unpacked, || self.encoder.log_row(&row))?;
            self.send_if_full(held).await?;
        }
        Ok(())
    }

    async fn reserve(&self, bytes: usize) -> BrokerResult<Held> {
        let begun = Instant::now();
        loop {
            match self.memory.take(Purpose::Request, bytes).await {
                Err(_) if begun.elapsed() < STALL_MAX => sleep(Duration::from_millis(100)).await,
                taken => return taken,
            }
        }
    }

    async fn reserve_if_large(&self, cost: usize) -> BrokerResult<Option<Held>> {
        if cost > PIECE_BYTES { self.reserve(cost + PIECE_BYTES).await.map(Some) } else { Ok(None) }
    }

    async fn send_if_full(&mut self, held: Option<Held>) -> BrokerResult<()> {
        if self.encoder.out.len() >= PIECE_BYTES { self.send(held).await } else { Ok(()) }
    }

    async fn send(&mut self, held: Option<Held>) -> BrokerResult<()> {
        let mut piece = std::mem::take(&mut self.encoder.out);
        piece.shrink_to_fit();
        let mut held = match held {
            Some(held) => held,
            None => self.reserve(piece.len()).await?,
        };
        held.shrink(piece.len());
        let sent = self.pieces.send_timeout(held.keep(piece), STALL_MAX).await;
        sent.map_err(|_| BrokerError::overloaded("the reader of the export has stalled", 1))
    }
}
