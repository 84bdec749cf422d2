//! SQL for reading the pause of a group in one partition, which `admin/pauses.rs` writes.

use chrono::{DateTime, Utc};

#[derive(Clone, Copy, Debug, Default, sqlx::FromRow)]
pub struct Pause {
    pub is_paused: bool,
    /// `None` if there is no pause, or if only a resume ends it.
    pub pause_ends_at: Option<DateTime<Utc>>,
}

/// The columns of [`Pause`] for the cursor or position `$cursor`.
macro_rules! pause_columns {
    ($cursor:literal) => {
        concat!(
            "(",
            $cursor,
            ".paused_until > statement_timestamp()) IS TRUE AS is_paused, CASE WHEN ",
            $cursor,
            ".paused_until > statement_timestamp() THEN nullif(",
            $cursor,
            ".paused_until, 'infinity') END AS pause_ends_at "
        )
    };
}

pub(in crate::store) use pause_columns;
