//! `regent compact`: returns unused space in the tables to the operating system.
//!
//! Every step commits on its own, so an interrupted run leaves nothing to repair.

use std::time::Duration;

use crate::broker::catalog::removal;
use crate::broker::error::{BrokerError, BrokerResult};
use crate::store::Store;

/// Smaller tables are not worth a vacuum.
const TABLE_BYTES_MIN: i64 = 1 << 20;
/// How long a compaction first works on the rows of queues that were just deleted.
const REMOVAL_TIME_MAX: Duration = Duration::from_secs(10);

#[derive(Debug, Default)]
pub struct Compacted {
    pub bytes_before: i64,
    pub bytes_after: i64,
    /// The bytes that each table has returned, if any.
    pub tables: Vec<(String, i64)>,
    /// The reasons why a later run may return more.
    pub warnings: Vec<&'static str>,
}

/// `may_move_rows` allows the steps that write much WAL.
pub(super) async fn compact(store: &Store, may_move_rows: bool) -> BrokerResult<Compacted> {
    let before = store.table_sizes().await?;
    if let Some(table) = before.iter().find(|table| !table.is_owned) {
        let why = format!("the broker's database role must own queen.{} to compact it", table.name);
        return Err(BrokerError::Conflict(why));
    }
    let running = || BrokerError::Conflict("another compaction is running".to_owned());
    let mut compaction = store.begin_compaction().await?.ok_or_else(running)?;
    let mut result = Compacted::default();
    if !removal::finish_all(store, REMOVAL_TIME_MAX).await? {
        result.warnings.push("Deleted data is still being removed. Run the command again later.");
    }
    let mut is_blocked = compaction.is_vacuum_blocked().await?;
    for table in &before {
        if table.bytes < TABLE_BYTES_MIN {
            continue;
        }
        compaction.vacuum(table).await?;
        if may_move_rows && !is_blocked && compaction.move_rows(table).await? {
            is_blocked = compaction.is_vacuum_blocked().await?;
            compaction.vacuum(table).await?;
        }
    }
    if is_blocked {
        result.warnings.push("An open transaction or a standby keeps deleted rows. Run regent doctor to find it.");
    }
    for table in store.table_sizes().await? {
        let earlier = before.iter().find(|earlier| earlier.name == table.name).map_or(0, |earlier| earlier.bytes);
        result.bytes_before += earlier;
        result.bytes_after += table.bytes;
        if table.bytes < earlier {
            result.tables.push((table.name, earlier - table.bytes));
        }
    }
    Ok(result)
}
