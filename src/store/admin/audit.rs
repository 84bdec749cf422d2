//! Writes, trims and searches the audit trail of administrative requests.

use chrono::{DateTime, Utc};
use uuid::Uuid;

use crate::ids::TenantId;
use crate::store::Store;
use crate::store::error::{StoreResult, Timed};
use crate::store::inspect::spellings::text_pattern;

/// Selects one audit trail. Each tenant has its own, and one more covers the whole cell.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Trail {
    /// Changes to one tenant's data.
    Tenant(TenantId),
    /// Changes that affect all tenants.
    Cell,
}

impl Trail {
    fn key(self) -> (Uuid, bool) {
        match self {
            Trail::Tenant(tenant) => (tenant.0, false),
            Trail::Cell => (TenantId::DEFAULT.0, true),
        }
    }
}

/// The audit record of one administrative request. Its text fields must not contain NUL.
#[derive(Clone, Debug, sqlx::FromRow)]
pub struct AuditEntry {
    /// A time-ordered id, by which the entries are sorted.
    pub id: Uuid,
    /// When the broker responded, by its own clock.
    pub at: DateTime<Utc>,
    /// The HTTP status of the response. With 500 or above, the change may or may not have taken effect.
    pub status: i32,
    /// The name of the broker that handled the request.
    pub broker: String,
    /// The `sub` claim of the caller's token.
    pub subject: Option<String>,
    /// A human-readable description of the change.
    pub action: String,
    /// The request's method and path.
    pub request: String,
    /// The request's other parameters and the counts in the response, as JSON.
    pub details: String,
}

impl Store {
    /// Adds an entry to the audit trail. Repeating the call with the same entry id has no effect.
    pub async fn add_audit_entry(&self, trail: Trail, entry: &AuditEntry) -> StoreResult<()> {
        let (tenant, is_cell) = trail.key();
        sqlx::query(
            "INSERT INTO queen.audit_trail (tenant, is_cell, id, at, status, broker, subject, action, request, details) \
             VALUES ($1, $2, $3, $4, $5, $6, $7, $8, $9, $10) ON CONFLICT DO NOTHING",
        )
        .bind(tenant)
        .bind(is_cell)
        .bind(entry.id)
        .bind(entry.at)
        .bind(entry.status)
        .bind(&entry.broker)
        .bind(&entry.subject)
        .bind(&entry.action)
        .bind(&entry.request)
        .bind(&entry.details)
        .execute(&self.pool)
        .timed("writing the audit trail")
        .await?;
        Ok(())
    }

    /// Deletes up to `rows_max` of the oldest audit entries. The newest `kept` entries are never deleted.
    pub async fn trim_audit_trail(&self, trail: Trail, kept: i64, rows_max: i64) -> StoreResult<()> {
        let (tenant, is_cell) = trail.key();
        sqlx::query(
            "DELETE FROM queen.audit_trail WHERE ctid = ANY (ARRAY( \
               SELECT ctid FROM queen.audit_trail WHERE tenant = $1 AND is_cell = $2 AND id <= ( \
                 SELECT id FROM queen.audit_trail WHERE tenant = $1 AND is_cell = $2 ORDER BY id DESC OFFSET $3 LIMIT 1) \
               ORDER BY id LIMIT $4 FOR UPDATE SKIP LOCKED))",
        )
        .bind(tenant)
        .bind(is_cell)
        .bind(kept)
        .bind(rows_max)
        .execute(&self.pool)
        .timed("trimming the audit trail")
        .await?;
        Ok(())
    }

    /// Lists the audit entries that contain `text` and are older than the entry with the id `before`, newest first.
    pub async fn audit_entries(
        &self,
        trail: Trail,
        text: &str,
        before: Uuid,
        limit: i64,
    ) -> StoreResult<Vec<AuditEntry>> {
        let (tenant, is_cell) = trail.key();
        sqlx::query_as(
            "SELECT id, at, status, broker, subject, action, request, details FROM queen.audit_trail \
             WHERE tenant = $1 AND is_cell = $2 AND id < $3 \
               AND ($4::text IS NULL OR concat_ws(' ', subject, action, request, details) ~ $4) \
             ORDER BY id DESC LIMIT $5",
        )
        .bind(tenant)
        .bind(is_cell)
        .bind(before)
        .bind(text_pattern(text))
        .bind(limit)
        .fetch_all(&self.pool)
        .timed("listing the audit trail")
        .await
    }
}
