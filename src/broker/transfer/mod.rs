//! Export, import, and the copy passes of a tenant move. All three use the same JSON Lines format
//! (docs/reference/export-format.md).
//!
//! `store/transfer/kinds.rs` describes each type of record. A new column or table for tenant data must be added there,
//! or exports and moves lose that data.

mod apply;
pub mod copy;
mod encode;
pub mod export;
pub mod format;
pub mod import;
mod key_versions;
mod parse;
mod payloads;
mod validate;

use std::sync::Arc;

use tokio::sync::Semaphore;

use crate::broker::catalog::queues::QueueDirectory;
use crate::broker::concurrency::memory::Memory;
use crate::broker::limits::Limits;
use crate::broker::messages::encryption::Encryption;
use crate::broker::notify::group_caches::GroupCaches;
use crate::broker::notify::peers::Peers;
use crate::broker::spool::Spool;
use crate::broker::timers::alarm::Alarm;
use crate::ids::TenantId;
use crate::store::Store;
pub use apply::Part;

/// The maximum number of concurrent exports per broker. Reads for tenant moves have a separate limit of the same size.
/// Each export or read uses one database connection.
const STREAMS_MAX: usize = 4;
/// The size limit of one chunk of an import. A chunk that exceeds the request size limit, for example because of one
/// large encrypted message, is uploaded in several parts.
pub const CHUNK_BYTES_MAX: usize = 512 << 20;

/// The entry point for exporting, importing and moving a tenant's data.
#[derive(Clone, Debug)]
pub struct Transfers {
    pub(super) store: Store,
    pub(super) encryption: Encryption,
    pub(super) memory: Memory,
    pub(super) limits: Limits,
    pub(super) queues: QueueDirectory,
    pub(super) known: GroupCaches,
    pub(super) peers: Peers,
    pub(super) spool: Spool,
    pub(super) alarm: Alarm,
    pub(super) zstd_level: i32,
    pub(super) requires_grant: bool,
    pub(super) slots: Slots,
}

impl Transfers {
    /// Whether the tenant can use keys, timers and stream queries only if it has a quota.
    fn needs_quota(&self, tenant: TenantId) -> bool {
        self.requires_grant && tenant != TenantId::DEFAULT
    }
}

/// Limits concurrent exports. Tenant moves have a separate limit, so that backups cannot delay a move while it has
/// paused the tenant's writes.
#[derive(Clone, Debug)]
pub(super) struct Slots {
    exports: Arc<Semaphore>,
    moves: Arc<Semaphore>,
}

impl Default for Slots {
    fn default() -> Slots {
        Slots { exports: Arc::new(Semaphore::new(STREAMS_MAX)), moves: Arc::new(Semaphore::new(STREAMS_MAX)) }
    }
}
