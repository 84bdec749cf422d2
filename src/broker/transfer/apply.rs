//! Writes one uploaded chunk of export lines to the database, for an import or a tenant move.

use super::format::Trailer;
use super::parse::{Deletion, Parser, Step};
use super::{CHUNK_BYTES_MAX, Transfers, key_versions};
use crate::broker::concurrency::long_work;
use crate::broker::concurrency::memory::{Held, Purpose};
use crate::broker::error::{BrokerError, BrokerResult};
use crate::broker::messages::encryption::NO_KEY;
use crate::store::StoreError;
use crate::store::transfer::digests::Filter;
use crate::store::transfer::kinds::{KEY, KEY_VERSIONS, Kind, LIMITS, PARTITION, QUEUE, QUOTA, STAGED};
use crate::store::transfer::log::Span;
use crate::store::transfer::writer::Writer;

const CELLS_DIFFER: &str =
    "the two cells have different encryption keys. Give their brokers the same REGENT_ENCRYPTION_KEY";

/// Whether the imported lines come from an export file or from a tenant move.
#[derive(Clone, Copy, Debug)]
pub(super) enum Origin {
    /// An export file. It is a consistent snapshot, so a record that cannot be written is an error.
    File { is_of_queue: bool, is_decrypted: bool, is_operator: bool },
    /// A tenant move. The source data keeps changing, so a record that cannot be written is skipped and copied later.
    Move { has_other_key: bool },
}

/// The result of writing one chunk of export lines to the database.
#[derive(Debug, Default)]
pub(super) struct Applied {
    /// For the partitions that this chunk wrote, the offset ranges whose messages have yet to be copied.
    pub spans: Vec<Span>,
    /// The stored size in bytes of the messages that were written.
    pub bytes: i64,
    pub has_queues: bool,
    pub has_ignored_limits: bool,
    /// The export's final line, if it was reached, and the checksum of the lines before it.
    pub end: Option<(Trailer, u64)>,
}

fn invalid(first: u64, last: u64, why: &str) -> BrokerError {
    let lines = if first < last { format!("lines {first} to {last}") } else { format!("line {last}") };
    BrokerError::Invalid(format!("{lines}: {why}"))
}

/// Returns the cause if PostgreSQL rejected the data itself: a duplicate (SQLSTATE class 21), a bad value (22, 54) or a
/// violated constraint (23).
pub(super) fn bad_data(error: &StoreError) -> Option<String> {
    let StoreError::Refused { sqlstate, .. } = error else { return None };
    let is_of_data = ["21", "22", "23", "54"].iter().any(|class| sqlstate.starts_with(class));
    is_of_data.then(|| format!("a record is invalid: {}", error.message()))
}

/// Writes the parser's remaining export lines to the database. [`BrokerError::Invalid`] means that a retry cannot help.
pub(super) async fn apply(writer: &mut Writer, parser: &mut Parser<'_>, origin: Origin) -> BrokerResult<Applied> {
    let mut applied = Applied::default();
    parser.validates = matches!(origin, Origin::File { .. });
    if matches!(origin, Origin::File { is_decrypted: true, .. }) {
        parser.rekeying.encrypting = writer.encrypting_queues().await?;
    }
    loop {
        let (first, checksum) = (parser.lines + 1, parser.checksum);
        let step = long_work::run(|| parser.step()).map_err(|why| invalid(parser.lines, parser.lines, &why))?;
        let written = match (step, origin) {
            (None, _) => return Ok(applied),
            (Some(Step::End(trailer)), Origin::File { .. }) if parser.is_at_end() => {
                applied.end = Some((trailer, checksum));
                Ok(Ok(()))
            }
            (Some(Step::End(_)), _) => Ok(Err("this line ends the export, but more lines follow it".to_owned())),
            (Some(Step::Deletion(order)), Origin::Move { .. }) => apply_deletion(writer, order).await,
            (Some(Step::Deletion(_)), _) => Ok(Err("a file cannot hold such a record".to_owned())),
            (Some(Step::Requirement), _) => Ok(Ok(())),
            (Some(Step::Records { kind, json, count }), _) => {
                match records(writer, (kind, &json, count), origin, &mut applied).await {
                    Ok(Ok(())) if *kind == QUEUE => check_key(writer, parser, origin).await,
                    written => written,
                }
            }
            (Some(Step::Log { partitions, runs, lines }), _) => {
                applied.bytes +=
                    runs.iter().flat_map(|run| &run.frames).map(|(_, frames)| frames.len() as i64).sum::<i64>();
                match (writer.append(&partitions, &runs).await, origin) {
                    (Ok(Some(run)), Origin::File { .. }) => {
                        let why =
                            "the offset does not continue its partition, so lines are missing, repeated or edited";
                        return Err(invalid(lines[run], lines[run], why));
                    }
                    (appended, _) => appended.map(|_| Ok(())),
                }
            }
        };
        match written {
            Ok(Ok(())) => {}
            // A tenant move has no file, so line numbers would not help the user.
            Ok(Err(why)) if matches!(origin, Origin::Move { .. }) => return Err(BrokerError::Invalid(why)),
            Ok(Err(why)) => return Err(invalid(first, parser.lines, &why)),
            Err(error) => {
                return Err(bad_data(&error).map_or_else(|| error.into(), |why| invalid(first, parser.lines, &why)));
            }
        }
    }
}

/// The result of writing export lines. The outer error is a database failure, and the inner one says why the lines were
/// rejected.
type Written = Result<Result<(), String>, StoreError>;

async fn apply_deletion(writer: &mut Writer, order: Deletion) -> Written {
    match order {
        Deletion::Reset { queue, partition } => writer.reset(&queue, &partition).await.map(Ok),
        Deletion::Prune { kind, buckets, partitions, keep } => {
            match Kind::named(&kind).filter(|kind| kind.is_compared()) {
                Some(kind) => {
                    let filter = Filter { buckets: Some(&buckets), partitions: partitions.as_ref() };
                    writer.prune(kind, filter, &keep).await.map(Ok)
                }
                None => Ok(Err(format!("the record type {kind:?} is unknown"))),
            }
        }
    }
}

async fn records(
    writer: &mut Writer,
    (kind, json, count): (&Kind, &str, usize),
    origin: Origin,
    applied: &mut Applied,
) -> Written {
    match origin {
        Origin::File { is_of_queue: true, .. } if !kind.is_of_queue() => {
            return Ok(Err(format!("the export of a queue cannot hold a record of the type {}", kind.name)));
        }
        Origin::File { is_operator: false, .. } if *kind == LIMITS || *kind == QUOTA => {
            applied.has_ignored_limits = true;
            return Ok(Ok(()));
        }
        Origin::Move { .. } if *kind == STAGED => return Ok(Err("a move cannot hold staged records".to_owned())),
        _ => applied.has_queues |= *kind == QUEUE,
    }
    if *kind == KEY || *kind == KEY_VERSIONS {
        let most = match origin {
            Origin::File { is_operator, .. } => key_versions::imported_max(is_operator),
            Origin::Move { .. } => key_versions::MOVED_MAX,
        };
        let raised = key_versions::raise(writer, json, most).await?;
        if raised.is_err() || *kind == KEY_VERSIONS {
            return Ok(raised);
        }
    }
    let written = if *kind == PARTITION {
        let spans = writer.write_partitions(json).await?;
        let written = spans.len();
        applied.spans.extend(spans.into_iter().filter(|span| span.first <= span.last));
        written
    } else {
        writer.upsert(kind, json).await?
    };
    if written < count && matches!(origin, Origin::File { .. }) {
        return Ok(Err(format!(
            "a record of the type {} has an invalid value, or refers to a missing record",
            kind.name
        )));
    }
    Ok(Ok(()))
}

/// Fails early if an imported queue has encryption enabled and this broker lacks the right key.
async fn check_key(writer: &mut Writer, parser: &mut Parser<'_>, origin: Origin) -> Written {
    let encrypting = writer.encrypting_queues().await?;
    match (encrypting.first(), origin) {
        (Some(queue), _) if !parser.rekeying.encryption.has_key() => {
            return Ok(Err(format!("queue {queue:?}: {NO_KEY}")));
        }
        (Some(queue), Origin::Move { has_other_key: true }) => {
            return Ok(Err(format!("queue {queue:?}: {CELLS_DIFFER}")));
        }
        (_, Origin::File { is_decrypted: true, .. }) => parser.rekeying.encrypting = encrypting,
        _ => {}
    }
    Ok(Ok(()))
}

impl Transfers {
    /// Joins the parts of an upload of export lines, and reserves memory for the result. `upload` is the checksum that
    /// identifies the upload.
    pub async fn uploaded(&self, owner: uuid::Uuid, upload: u64) -> BrokerResult<(Vec<u8>, Held)> {
        let bytes = self.store.parts_size(owner, upload.cast_signed()).await?;
        let held = self.memory.take(Purpose::Request, 6 * bytes.unsigned_abs() as usize).await?;
        let text = self.store.joined_parts(owner, upload.cast_signed()).await?;
        if super::format::extend_checksum(0, &text) != upload {
            return Err(BrokerError::overloaded("parts of the chunk are missing; send them again", 1));
        }
        Ok((text, held))
    }
}

/// One piece of an import upload that is too large for a single request body.
#[derive(Clone, Copy, Debug)]
pub struct Part<'a> {
    /// The checksum of the complete upload, which identifies the pieces that belong together.
    pub upload: u64,
    /// The position of this piece within the upload.
    pub number: i32,
    pub bytes: &'a [u8],
}

impl Part<'_> {
    pub(super) async fn store(self, mut writer: Writer) -> BrokerResult<()> {
        if writer.store_part(self.upload.cast_signed(), self.number, self.bytes).await? > CHUNK_BYTES_MAX as i64 {
            return Err(BrokerError::Invalid(format!("the parts of a chunk must not exceed {CHUNK_BYTES_MAX} bytes")));
        }
        Ok(writer.commit().await?)
    }
}
