//! Finds or creates a consumer group on many queues in one statement, for pops that read from several queues.

use sqlx::{FromRow, Row};

use crate::ids::QueueId;
use crate::store::Store;
use crate::store::catalog::filters::StoredGroup;
use crate::store::catalog::groups::{Registration, StartAt};
use crate::store::error::{During, StoreResult, Timed};
use crate::store::statement::sql_file;

impl Store {
    /// Finds the group with this name on each of the queues that has one.
    pub async fn find_groups(&self, queues: &[QueueId], name: &str) -> StoreResult<Vec<(QueueId, StoredGroup)>> {
        let rows = sqlx::query(
            "SELECT g.queue_id, g.id, g.mode IS NOT NULL AS registered, g.conflation, g.conflation_open, \
               g.filter, queen.filter_key(g.filter), g.filter_open \
             FROM unnest($1::int[]) AS u (id), \
               LATERAL (SELECT * FROM queen.consumer_groups WHERE queue_id = u.id AND name = $2 OFFSET 0) g",
        )
        .bind(ids(queues))
        .bind(name)
        .fetch_all(&self.pool)
        .timed("finding groups")
        .await?;
        rows.iter().map(decode_group).collect::<Result<_, _>>().during("finding groups")
    }

    /// Creates the consumer group on each queue, and stores where it starts reading. If the group already has a start
    /// position, conflation setting or filter, it keeps them. A start time in the future is treated as now. Deleted queues are
    /// missing from the result.
    ///
    /// The group's row also records the current MVCC snapshot. If the group wants only new messages, it skips exactly
    /// those that are visible in this snapshot, including staged ones (`staged/new_groups.rs`).
    ///
    /// `queues` must be sorted. The statement locks the queues and then their existing groups in id order, as a
    /// deletion does.
    pub async fn register_groups(
        &self,
        queues: &[QueueId],
        name: &str,
        wanted: Registration,
        filter: Option<&str>,
    ) -> StoreResult<Vec<(QueueId, StoredGroup)>> {
        let (mode, at) = wanted.start.columns();
        let rows = sqlx::query(sql_file!("register_groups"))
            .bind(ids(queues))
            .bind(name)
            .bind(mode)
            .bind(at)
            .bind(if filter.is_some() { Some(false) } else { wanted.conflation })
            .bind(filter)
            .fetch_all(&self.pool)
            .timed("registering groups")
            .await?;
        log_new_groups(rows.iter().filter_map(|row| {
            let [tenant, queue] = row.try_get::<Option<[String; 2]>, _>("created_on").ok()??;
            let uses_start: bool = row.try_get("uses_start").ok()?;
            Some((tenant, queue, name, uses_start.then_some(wanted.start)))
        }));
        rows.iter().map(decode_group).collect::<Result<_, _>>().during("registering groups")
    }
}

/// Logs the tenant, queue, name and start of new groups, because a mistyped name silently repeats or skips work. The
/// start is `None` if a seek has come before the group's first pop.
pub(super) fn log_new_groups<'a>(mut groups: impl Iterator<Item = (String, String, &'a str, Option<StartAt>)>) {
    /// One pop by namespace can create its group on thousands of queues.
    const LINES_MAX: usize = 20;
    for (tenant, queue, group, start) in groups.by_ref().take(LINES_MAX) {
        let start = match start {
            Some(StartAt::Beginning) => "the oldest stored message".to_owned(),
            Some(StartAt::End) => "the next new message".to_owned(),
            Some(StartAt::Timestamp(at)) => format!("the first message since {at:?}"),
            None => "the position that an earlier seek has set".to_owned(),
        };
        tracing::info!(target: "regent::groups", %tenant, queue, group, "created a consumer group, which starts at {start}");
    }
    let omitted = groups.count();
    if omitted > 0 {
        tracing::info!(target: "regent::groups", omitted, "created consumer groups on further queues");
    }
}

fn ids(queues: &[QueueId]) -> Vec<i32> {
    queues.iter().map(|queue| queue.0).collect()
}

fn decode_group(row: &sqlx::postgres::PgRow) -> Result<(QueueId, StoredGroup), sqlx::Error> {
    Ok((QueueId(row.try_get("queue_id")?), StoredGroup::from_row(row)?))
}
