//! Stores the check value of the key that encrypts the database's data (`broker/messages/key_record.rs`).

use crate::store::Store;
use crate::store::error::{StoreResult, Timed};

impl Store {
    pub async fn key_check(&self) -> StoreResult<Option<String>> {
        let sql = "SELECT value #>> '{}' FROM queen.system_state WHERE key = 'encryption_key'";
        sqlx::query_scalar(sql).fetch_optional(&self.pool).timed("switches").await
    }

    /// Does nothing if there is a check value already.
    pub async fn record_key_check(&self, check: &str) -> StoreResult<()> {
        let sql = "INSERT INTO queen.system_state (key, value) VALUES ('encryption_key', to_jsonb($1::text)) ON CONFLICT DO NOTHING";
        sqlx::query(sql).bind(check).execute(&self.pool).timed("switches").await.map(drop)
    }
}
