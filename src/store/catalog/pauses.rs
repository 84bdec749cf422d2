//! The pause of a group in one partition, as `queen.cursor_wait` returns it. `admin/pauses.rs` writes it.

use chrono::{DateTime, Utc};

#[derive(Clone, Copy, Debug, Default, sqlx::FromRow)]
pub struct Pause {
    pub is_paused: bool,
    /// `None` if there is no pause, or if only a resume ends it.
    pub pause_ends_at: Option<DateTime<Utc>>,
}
