//! Reads and writes a tenant's data as records, for exports, imports and moves between cells (docs/operate/export.md).
//!
//! `kinds.rs` describes each kind of record once, and `statements.rs` derives the SQL from that description. Messages
//! are the exception: they are stored in segments, which only the broker layer can unpack.
//!
//! All writes go to a tenant in the state `importing`. Each transaction first locks the tenant's state row, which makes
//! it the only writer of the tenant's data.

pub mod changes;
mod conflicts;
pub mod digests;
pub mod imports;
pub mod kinds;
mod limits;
pub mod log;
pub mod publish;
pub mod snapshot;
mod statements;
mod stream_state;
pub mod writer;

use std::time::Duration;

use super::error::{StoreResult, Timed};
use super::{Store, Transaction};

const READING: &str = "exporting";
const WRITING: &str = "importing";
/// The statement timeout. Some statements visit all rows of a tenant.
const STATEMENT_MAX: Duration = Duration::from_secs(600);

impl Store {
    /// Begins a transaction for an export or import, with long timeouts for statements and for pauses between them.
    async fn begin_transfer(&self, during: &'static str) -> StoreResult<Transaction> {
        let mut tx = self.pool.begin().timed(during).await?;
        tx.set_statement_timeout(STATEMENT_MAX).timed(during).await?;
        let settings = "SELECT set_config('idle_in_transaction_session_timeout', '30s', true), \
             set_config('work_mem', '64MB', true), set_config('enable_memoize', 'off', true)";
        sqlx::query(settings).execute(&mut *tx).timed(during).await?;
        Ok(tx)
    }
}
