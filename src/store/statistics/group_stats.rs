//! What the readers of `queen.group_stats` share. It has the result of each group's last census.

/// A group's partitions that have a backlog or are paused, by what they wait for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, sqlx::FromRow)]
pub struct PartitionStates {
    pub ready: i64,
    pub leased: i64,
    /// For a retry or a delay.
    pub waiting: i64,
    pub limited: i64,
    pub paused: i64,
}

impl PartitionStates {
    pub fn by_name(self) -> [(&'static str, i64); 5] {
        let PartitionStates { ready, leased, waiting, limited, paused } = self;
        [("ready", ready), ("leased", leased), ("waiting", waiting), ("limited", limited), ("paused", paused)]
    }
}
