//! Imports an export file chunk by chunk. Each chunk is one transaction, which also records the progress.
//!
//! The rows belong to a temporary tenant id, so clients cannot see them yet. The last transaction verifies the record
//! counts and the checksum, and reassigns the rows to the real tenant.

use std::time::Duration;

use uuid::Uuid;

use super::apply::{Origin, apply, bad_data};
use super::format::{Counts, FIRST_VERSION, Header, MESSAGE, Trailer, extend_checksum};
use super::parse::Parser;
use super::payloads::Rekeying;
use super::{Part, Transfers};
use crate::broker::concurrency::long_work;
use crate::broker::error::{BrokerError, BrokerResult};
use crate::ids::{NAME_BYTES_MAX, QueueId, QueueName, TenantId};
use crate::store::StoreError;
use crate::store::transfer::imports::Import;
use crate::store::transfer::kinds::{KEY, LIMITS, QUEUE, STAGED, STREAM_QUERY, TIMER};
use crate::store::transfer::publish::Published;
use crate::store::transfer::writer::{Destination, Writer};

/// After an import, the timer task searches this far into the past, so that overdue imported timers fire.
const TIMERS_OVERDUE: Duration = Duration::from_secs(100 * 365 * 86_400);

#[derive(Clone, Copy, Debug)]
pub struct Progress {
    pub id: Uuid,
    /// The number of lines stored so far.
    pub lines: u64,
    /// The number of messages stored so far.
    pub messages: u64,
    /// Whether the import has finished, which makes its data visible.
    pub is_complete: bool,
    /// Whether this call has completed the import.
    pub has_completed: bool,
    /// Whether this call ignored the tenant limits and quotas in the file, because only an operator may import them.
    pub has_ignored_limits: bool,
}

/// Consecutive lines of a file.
#[derive(Clone, Copy, Debug)]
pub struct Lines<'a> {
    /// The number of lines before `text`.
    pub from: u64,
    /// The checksum of the lines before `text`.
    pub checksum: u64,
    pub text: &'a str,
    /// Whether the text arrived in several requests, whose stored pieces must be deleted afterwards.
    pub is_uploaded: bool,
}

fn counts_of(import: &Import) -> Counts {
    serde_json::from_str(&import.counts).unwrap_or_default()
}

impl From<&Import> for Progress {
    fn from(import: &Import) -> Progress {
        Progress {
            id: import.id,
            lines: import.lines.unsigned_abs(),
            messages: counts_of(import).get(MESSAGE).copied().unwrap_or(0),
            is_complete: import.is_complete,
            has_completed: false,
            has_ignored_limits: false,
        }
    }
}

impl Transfers {
    /// Begins importing the file whose first line is `line`, or finds an earlier import of it. `name` renames the queue
    /// of a single-queue export.
    pub async fn begin_import(&self, tenant: TenantId, line: &str, name: Option<&str>) -> BrokerResult<Progress> {
        let line = line.trim_ascii_end();
        let header = Header::parse(line).map_err(BrokerError::Invalid)?;
        if name.is_some() && header.queue.is_none() {
            return Err(BrokerError::Invalid(
                "the file holds a whole tenant, and only a single queue can be renamed".into(),
            ));
        }
        let queue = name.map(str::to_owned).or(header.queue);
        if queue.as_ref().is_some_and(|queue| queue.len() > NAME_BYTES_MAX || queue.contains('\0')) {
            return Err(BrokerError::Invalid("line 1: the name of the queue is invalid".into()));
        }
        let source = format!("{} {}", header.id, queue.as_deref().unwrap_or_default());
        let new = Import {
            id: Uuid::new_v4(),
            header: line.to_owned(),
            queue,
            lines: 1,
            checksum: extend_checksum(0, line.as_bytes()).cast_signed(),
            counts: String::new(),
            bytes: 0,
            is_complete: false,
        };
        Ok(Progress::from(&self.store.find_or_begin_import(tenant, &source, &new).await?))
    }

    /// The progress of an import of the tenant.
    pub async fn find_import(&self, tenant: TenantId, id: Uuid) -> BrokerResult<Option<Progress>> {
        Ok(self.store.find_import(tenant, id).await?.as_ref().map(Progress::from))
    }

    /// Marks an incomplete import for deletion. Returns whether the tenant had such an import.
    pub async fn discard_import(&self, tenant: TenantId, id: Uuid) -> BrokerResult<bool> {
        Ok(self.store.find_import(tenant, id).await?.is_some() && self.store.discard_import(id).await?)
    }

    /// Stores one piece of an oversized import upload. The caller must have verified that its tenant owns the import.
    pub async fn store_import_part(&self, id: Uuid, part: Part<'_>) -> BrokerResult<()> {
        self.limits.disk().admit(|| part.bytes.len())?;
        match self.store.begin_writing(TenantId(id), id).await? {
            Some(writer) => part.store(writer).await,
            None => Ok(()),
        }
    }

    /// Imports these lines, skipping any that were imported before. The file's final line completes the import, and an
    /// invalid line discards it. Returns `None` if the tenant has no such import.
    pub async fn import(
        &self,
        tenant: TenantId,
        id: Uuid,
        lines: Lines<'_>,
        is_operator: bool,
    ) -> BrokerResult<Option<Progress>> {
        let mut writer = self.store.begin_writing(TenantId(id), id).await?;
        let import = match &mut writer {
            Some(writer) => writer.import(tenant).await?,
            None => self.store.find_import(tenant, id).await?.filter(|import| import.is_complete),
        };
        let Some(import) = import else { return Ok(None) };
        let progress = self.continue_import(writer, tenant, import, lines, is_operator).await;
        if let Err(BrokerError::Invalid(_)) = progress {
            self.store.discard_import(id).await?;
        }
        progress.map(Some)
    }

    async fn continue_import(
        &self,
        writer: Option<Writer>,
        tenant: TenantId,
        mut import: Import,
        lines: Lines<'_>,
        is_operator: bool,
    ) -> BrokerResult<Progress> {
        self.limits.disk().admit(|| lines.text.len())?;
        let (header, queue) = (Header::parse(&import.header).map_err(BrokerError::Invalid)?, import.queue.clone());
        let to = Destination {
            tenant,
            queue: queue.as_deref(),
            is_source_tenant: header.tenant == tenant.0,
            is_renamed: queue != header.queue,
        };
        let rekeying = Rekeying {
            encryption: &self.encryption,
            from: TenantId(header.tenant),
            to: tenant,
            queue: to.queue,
            has_key: header.key_check.is_some_and(|check| self.encryption.has_same_key(&check)),
            is_forbidden: !is_operator && !to.is_source_tenant,
            encrypting: Vec::new(),
        };
        let (mut parser, stored) = (Parser::new(lines.text, rekeying, self.zstd_level), import.lines.unsigned_abs());
        (parser.lines, parser.checksum, parser.counts) = (lines.from, lines.checksum, counts_of(&import));
        long_work::on_bytes(lines.text.len(), || parser.skip_to(stored));
        if parser.lines != stored {
            return Ok(Progress::from(&import));
        }
        if parser.checksum != import.checksum.cast_unsigned() || writer.is_none() && !parser.is_at_end() {
            return Err(BrokerError::Invalid(format!(
                "lines 1 to {stored}: the file differs from the one that an earlier run has read, so one of them was edited"
            )));
        }
        let Some(mut writer) = writer else { return Ok(Progress::from(&import)) };
        let origin = Origin::File { is_of_queue: to.queue.is_some(), is_decrypted: header.decrypted, is_operator };
        let applied = apply(&mut writer, &mut parser, origin).await?;
        (import.lines, import.checksum) = (parser.lines.cast_signed(), parser.checksum.cast_signed());
        import.counts = serde_json::json!(parser.counts).to_string();
        import.bytes += applied.bytes;
        writer.record_progress(&import).await?;
        if lines.is_uploaded {
            writer.delete_parts().await?;
        }
        let mut published = None;
        if let Some((trailer, checksum)) = applied.end {
            verify(trailer, checksum, &parser.counts, to)
                .map_err(|why| BrokerError::Invalid(format!("line {}: {why}", parser.lines)))?;
            if header.version == FIRST_VERSION {
                writer.replace_partition_ids().await?;
            }
            published = Some(self.publish(&mut writer, to, &parser.counts).await?);
        } else {
            let brings_limits = is_operator && parser.counts.contains_key(LIMITS.name);
            self.check_early(&mut writer, to, &import, applied.has_queues, brings_limits).await?;
        }
        let committed = writer.commit().await;
        // Invalidate the caches even if the commit returned an error, because it may still have succeeded.
        self.announce(tenant, published.as_deref().unwrap_or_default());
        committed?;
        let (is_complete, has_ignored_limits) = (published.is_some(), applied.has_ignored_limits);
        if is_complete {
            self.alarm.report_overdue(TIMERS_OVERDUE);
            self.alarm.ring_at(tokio::time::Instant::now());
        }
        Ok(Progress { is_complete, has_completed: is_complete, has_ignored_limits, ..Progress::from(&import) })
    }

    /// Checks for queue conflicts and the storage limit during an import, so that a doomed upload stops early. If the
    /// file brings its own limits, only the last step decides which ones apply.
    async fn check_early(
        &self,
        writer: &mut Writer,
        to: Destination<'_>,
        import: &Import,
        has_queues: bool,
        brings_limits: bool,
    ) -> BrokerResult<()> {
        if has_queues && let Some(conflict) = writer.occupied_queue(to).await? {
            return Err(BrokerError::Invalid(conflict));
        }
        match self.limits.of(to.tenant).and_then(|limited| limited.allowance.stored_bytes) {
            Some(most) if import.bytes > most && !brings_limits => Err(BrokerError::Invalid(format!(
                "line {}: the messages exceed the tenant's limit of {most} stored bytes",
                import.lines
            ))),
            _ => Ok(()),
        }
    }

    async fn publish(&self, writer: &mut Writer, to: Destination<'_>, counts: &Counts) -> BrokerResult<Vec<Published>> {
        let decrypt = |name: &str, payload: &[u8]| self.encryption.open(QueueName { tenant: to.tenant, name }, payload);
        let published = match writer.publish(to, &decrypt).await {
            Err(StoreError::Refused { sqlstate, .. }) if sqlstate == "23505" => {
                let what = "a queue, timer or dead letter of the file has just been created";
                return Err(BrokerError::overloaded(what, 1));
            }
            Err(error) => return Err(bad_data(&error).map_or_else(|| error.into(), BrokerError::Invalid)),
            Ok(published) => published.map_err(BrokerError::Invalid)?,
        };
        let allowance = self.limits.of(to.tenant).map(|limited| limited.allowance).unwrap_or_default();
        let kinds: Vec<&str> = counts.keys().map(String::as_str).collect();
        if let Some(exceeded) = writer.exceeded_limit(to.tenant, allowance, &kinds).await? {
            return Err(BrokerError::Invalid(exceeded));
        }
        writer.adopt_limits(to.tenant).await?;
        let has_state = [KEY.name, TIMER.name, STAGED.name, STREAM_QUERY.name].iter().any(|kind| kinds.contains(kind));
        if has_state && self.needs_quota(to.tenant) && writer.lacks_quota(to.tenant).await? {
            return Err(BrokerError::Invalid(
                "the file holds keys, timers or stream queries, but the tenant has no quota for them".into(),
            ));
        }
        Ok(published)
    }

    /// Invalidates the cached state of the imported queues on all brokers, and wakes the pops that wait for them.
    fn announce(&self, tenant: TenantId, queues: &[Published]) {
        for queue in queues {
            let (id, name) = (QueueId(queue.id), QueueName { tenant, name: queue.name.as_str() });
            self.queues.forget(name);
            if let Some(replaced) = queue.replaced.map(QueueId) {
                self.known.forget_queue(replaced);
                self.peers.deleted(name, replaced);
            }
            self.queues.label_changes().changed();
            self.peers.configured(name, None, false);
            self.known.activity.edited(id);
            self.known.ready.keyed.wake_named(name);
        }
    }
}

fn verify(trailer: Trailer, found_checksum: u64, found: &Counts, to: Destination<'_>) -> Result<(), String> {
    let (counts, checksum) = match trailer {
        Trailer::End { counts, checksum } => (counts, checksum),
        Trailer::Error { error, .. } => return Err(format!("the export that wrote this file has failed: {error}")),
    };
    let count = |counts: &Counts, name: &str| counts.get(name).copied().unwrap_or(0);
    if let Some(name) = counts.keys().chain(found.keys()).find(|name| count(&counts, name) != count(found, name)) {
        let (written, read) = (count(&counts, name), count(found, name));
        return Err(format!("the export wrote {written} records of the type {name}, but the file has {read}"));
    }
    if checksum != format!("{found_checksum:016x}") {
        return Err("the checksum does not match, so the file was edited or damaged".to_owned());
    }
    if to.queue.is_some() && count(found, QUEUE.name) > 1 {
        return Err("the export of a queue cannot hold several queues".to_owned());
    }
    Ok(())
}
