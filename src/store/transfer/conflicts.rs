//! Finds the keys, timers and stream queries of an import that the tenant already has with other content.
//!
//! Applications declare such things whenever they start, so two that differ only in generated ids, versions and times
//! are no conflict. The statements have the same parameters as those in `publish.rs`.

use futures_util::TryStreamExt;

use super::WRITING;
use super::writer::{Destination, Writer};
use crate::store::error::{StoreResult, Timed};
use crate::store::statement::sql_file;

/// Pairs each imported timer with the tenant's timer of the same name, unless one is a copy of the other. A transaction
/// id that is a UUID counts as generated. A timer that fires once needs the same due time or the same delay.
const TIMER_PAIRS: &str = "SELECT o.queue, o.key, o.payload AS existing, o.is_encrypted AS is_existing_encrypted, \
       n.payload AS imported, n.is_encrypted AS is_imported_encrypted, \
       (o.partition, o.repeat, o.headers, o.is_zstd, o.came_encrypted, o.deduplicates) \
           IS NOT DISTINCT FROM (n.partition, n.repeat, n.headers, n.is_zstd, n.came_encrypted, n.deduplicates) \
         AND (o.txn = n.txn OR o.txn || n.txn ~ '^([0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}){2}$') \
         AND (o.repeat IS NOT NULL OR o.deliver_at = n.deliver_at \
           OR abs(extract(epoch FROM (o.deliver_at - o.updated_at) - (n.deliver_at - n.updated_at))) < 1) AS has_same_settings \
     FROM queen.timers n, LATERAL (SELECT * FROM queen.timers WHERE tenant = $2 AND queue = coalesce($3, n.queue) AND key = n.key OFFSET 0) o \
     WHERE n.tenant = $1 AND o.message_id <> n.message_id";

/// Decrypts a payload of the named queue. Equal payloads differ once they are encrypted.
pub(super) type Decrypt<'a> = &'a (dyn Fn(&str, &[u8]) -> Option<Vec<u8>> + Sync);

#[derive(sqlx::FromRow)]
struct TimerPair {
    queue: String,
    key: String,
    existing: Vec<u8>,
    is_existing_encrypted: bool,
    imported: Vec<u8>,
    is_imported_encrypted: bool,
    has_same_settings: bool,
}

impl Writer {
    /// Returns an error message if the imported rows cannot be given to the tenant.
    pub(super) async fn conflict(&mut self, to: Destination<'_>, decrypt: Decrypt<'_>) -> StoreResult<Option<String>> {
        let conflict = self.describe(sql_file!("conflicts").to_owned(), to).await?;
        if conflict.is_some() {
            return Ok(conflict);
        }
        let query = sqlx::query_as::<_, TimerPair>(TIMER_PAIRS).bind(self.tenant.0).bind(to.tenant.0).bind(to.queue);
        let mut pairs = query.fetch(&mut *self.tx);
        while let Some(pair) = pairs.try_next().timed(WRITING).await? {
            let (queue, key) = (pair.queue, pair.key);
            let plain = |payload: Vec<u8>, is_encrypted: bool| {
                is_encrypted.then(|| decrypt(&queue, &payload)).flatten().unwrap_or(payload)
            };
            if !pair.has_same_settings
                || plain(pair.existing, pair.is_existing_encrypted) != plain(pair.imported, pair.is_imported_encrypted)
            {
                return Ok(Some(format!(
                    "the timer {key:?} of the queue {queue:?} already exists with another message or schedule"
                )));
            }
        }
        Ok(None)
    }
}
