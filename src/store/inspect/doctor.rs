//! Reads the PostgreSQL settings that affect the broker's durability and performance, for the health checks.

use std::time::Duration;

use chrono::{DateTime, Utc};

use crate::store::check::DatabaseCheck;
use crate::store::database::pool::Pool;
use crate::store::error::{StoreError, StoreResult, Timed};
use crate::store::{Store, sequences};

/// The facts that `regent doctor` reports in addition to the [`DatabaseCheck`].
#[derive(Clone, Debug, Default, sqlx::FromRow)]
pub struct ServerSettings {
    pub now: DateTime<Utc>,
    pub shared_buffers: i64,
    pub max_wal_size: i64,
    /// Indexes that an interrupted build has left invalid.
    pub invalid_indexes: Vec<String>,
}

/// The whole pages that the server has written to its WAL since its statistics were reset, and the settings that decide how many.
#[derive(Clone, Debug, Default, sqlx::FromRow)]
pub struct PageImages {
    pub images: i64,
    /// An estimate of the messages that were stored in the same time.
    pub messages: f64,
    pub seconds: f64,
    pub checkpoint_seconds: i32,
    pub is_compressed: bool,
}

const PAGE_IMAGES: &str = "SELECT wal_fpi AS images, pg_stat_get_tuples_inserted('queen.log_segments'::regclass) \
         * (SELECT greatest(sum(segment_messages) / nullif(sum(segments), 0), 1)::float8 FROM queen.stats) AS messages, \
       date_part('epoch', now() - coalesce(stats_reset, pg_postmaster_start_time())) AS seconds, \
       (SELECT setting::int FROM pg_settings WHERE name = 'checkpoint_timeout') AS checkpoint_seconds, \
       current_setting('wal_compression') <> 'off' AS is_compressed \
     FROM pg_stat_wal";

impl Store {
    /// Checks the database. Like [`Store::ping`], it waits only for the checkout timeout.
    pub async fn check(&self) -> StoreResult<DatabaseCheck> {
        self.check_on(&self.pool).await
    }

    pub(in crate::store) async fn check_on(&self, pool: &Pool) -> StoreResult<DatabaseCheck> {
        let read = async {
            match DatabaseCheck::read(pool).await? {
                Some(check) => Ok(check),
                None => DatabaseCheck::read_without_catalogs(pool).await,
            }
        };
        let response = tokio::time::timeout(pool.limits().checkout, read.timed("ping")).await;
        let check = response.unwrap_or_else(|_| Err(StoreError::no_response("ping")))?;
        if check.is_session_read_only != check.is_new_session_read_only {
            // Only new sessions get the changed default of the role or the database.
            self.generation.retire_connections(Duration::ZERO);
        }
        Ok(check)
    }

    /// The names of the sequences that would return values that are in use.
    pub async fn lagging_sequences(&self) -> StoreResult<Vec<String>> {
        let query = sequences::query(&self.pool, false).timed("database report").await?;
        let positions = sequences::positions(&self.pool, query).timed("database report").await?;
        Ok(positions.into_iter().filter(sequences::Position::is_behind).map(|position| position.name).collect())
    }

    pub async fn page_images(&self) -> StoreResult<PageImages> {
        sqlx::query_as(PAGE_IMAGES).fetch_one(&self.pool).timed("database report").await
    }

    pub async fn server_settings(&self) -> StoreResult<ServerSettings> {
        sqlx::query_as(
            "SELECT clock_timestamp() AS now, \
               pg_size_bytes(current_setting('shared_buffers')) AS shared_buffers, \
               pg_size_bytes(current_setting('max_wal_size')) AS max_wal_size, \
               ARRAY(SELECT c.relname::text FROM pg_index i JOIN pg_class c ON c.oid = i.indexrelid \
                 WHERE c.relnamespace = 'queen'::regnamespace AND NOT i.indisvalid \
                   AND NOT EXISTS (SELECT FROM pg_stat_progress_create_index b WHERE b.index_relid = i.indexrelid) \
                 ORDER BY 1) AS invalid_indexes",
        )
        .fetch_one(&self.pool)
        .timed("database report")
        .await
    }
}
