//! The rows of the audit trail.

use chrono::{DateTime, Utc};
use uuid::Uuid;

use crate::ids::TenantId;
use crate::store::Store;
use crate::store::error::{StoreResult, Timed};

/// Whose trail.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Trail {
    /// What was done to the things of a tenant.
    Tenant(TenantId),
    /// What was done to the whole broker.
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

/// One thing that somebody did. No text of it holds a NUL.
#[derive(Clone, Debug, sqlx::FromRow)]
pub struct AuditEntry {
    /// In the order of time.
    pub id: Uuid,
    /// When it was answered, by the clock of its broker.
    pub at: DateTime<Utc>,
    /// Status of the answer. From 500 on it may have happened or not.
    pub status: i32,
    /// Name of the broker that was asked.
    pub broker: String,
    /// `sub` of the token.
    pub subject: Option<String>,
    /// What was done, in words.
    pub action: String,
    /// Method and path.
    pub request: String,
    /// What else the request said, and the counts of the answer: JSON text.
    pub details: String,
}

impl Store {
    /// Adds an entry, unless an earlier try has.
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

    /// Deletes up to `rows_max` of the entries behind the newest `kept`, the oldest first.
    pub async fn trim_audit_trail(&self, trail: Trail, kept: i64, rows_max: i64) -> StoreResult<()> {
        let (tenant, is_cell) = trail.key();
        sqlx::query(
            "DELETE FROM queen.audit_trail WHERE tenant = $1 AND is_cell = $2 AND id = ANY (ARRAY( \
               SELECT id FROM queen.audit_trail WHERE tenant = $1 AND is_cell = $2 AND id <= ( \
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

    /// Entries before this one that hold the text, the newest first.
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
               AND strpos(lower(concat_ws(' ', subject, action, request, details)), lower($4)) > 0 \
             ORDER BY id DESC LIMIT $5",
        )
        .bind(tenant)
        .bind(is_cell)
        .bind(before)
        .bind(text)
        .bind(limit)
        .fetch_all(&self.pool)
        .timed("listing the audit trail")
        .await
    }
}
