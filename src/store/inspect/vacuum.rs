//! Finds the transactions, replication slots and standbys that keep vacuum from removing dead rows.

use chrono::{DateTime, Utc};

use crate::store::Store;
use crate::store::error::{StoreResult, Timed};
use crate::store::statement::sql_file;

/// A transaction, replication slot or standby that keeps vacuum from removing old row versions.
#[derive(Clone, Debug, Default, sqlx::FromRow)]
pub struct Blocker {
    /// The kind of vacuum blocker, such as `transaction`. `metrics::VACUUM_BLOCKERS` lists the values.
    pub kind: String,
    /// Names the vacuum blocker for operators, such as "the transaction of process 123".
    pub holder: String,
    /// The oldest transaction id whose row versions vacuum must keep for this blocker.
    pub horizon: String,
    /// How many transactions have started since `horizon`.
    pub transactions: i64,
    /// When the blocking transaction began, if PostgreSQL shows that to this database role.
    pub since: Option<DateTime<Utc>>,
    /// How long the blocking transaction has been running, or 0 if its start time is unknown.
    pub seconds: f64,
    /// True if this blocker delays vacuum only indirectly, so that a high `transactions` count is normal. There are two
    /// cases:
    ///
    /// - A transaction in another database, which only keeps the snapshots in this database old.
    /// - An active logical replication slot, which delays vacuum of the system catalogs only.
    pub is_indirect: bool,
    /// A sentence that introduces `statement` to the operator and says where to run it.
    pub instruction: String,
    /// The SQL that an operator can run to end the transaction, drop the slot or turn off standby feedback.
    pub statement: String,
}

impl Store {
    /// Lists every transaction, slot and standby that holds back vacuum, even briefly, oldest first.
    pub async fn vacuum_blockers(&self) -> StoreResult<Vec<Blocker>> {
        sqlx::query_as(sql_file!("vacuum_blockers")).fetch_all(&self.pool).timed("database report").await
    }
}
