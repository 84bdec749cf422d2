//! The last step of an import, which moves the imported rows from a temporary tenant id to the real tenant.
//!
//! In the statements here, `$1` is the temporary tenant id, and `$2` the real tenant. `$3` is the new name of a single
//! imported queue, or NULL if queues keep their names. `$4` says whether the import restores the original, with the
//! same tenant and name. Otherwise it creates a copy, which must not share ids with the original.

use sqlx::AssertSqlSafe;

use super::WRITING;
use super::conflicts::Decrypt;
use super::kinds::{DELETE_PARTITIONS, DELETE_QUEUES};
use super::writer::{Destination, Writer};
use crate::store::error::{StoreResult, Timed};
use crate::store::names::lock_all_names;
use crate::store::tenant_states::clear_state;

/// A `FROM` list that pairs each imported queue `n` with the tenant's existing queue `o` of the same name.
const REPLACED: &str = "(SELECT id, name, created_at, encryption_enabled FROM queen.queues WHERE tenant = $1 OFFSET 0) n, \
     LATERAL (SELECT id, name, encryption_enabled FROM queen.queues WHERE tenant = $2 AND name = coalesce($3, n.name) OFFSET 0) o";

/// The statements that move imported rows from the temporary tenant id to the real tenant. On a conflict, the tenant's
/// existing row is kept, unless it is a key-value entry that has expired or has the lower version.
///
/// A restored row gets its original id from the file if that id is unused. A copy always keeps its temporary id, because it may
/// later share a cell with the original.
const HAND_OVER: &[&str] = &[
    // Some consumer groups pop from all queues that have a given `namespace` or `task` option. Subscribe them to the
    // matching imported queues, as if those had just been created.
    "INSERT INTO queen.consumer_groups (queue_id, name, mode, subscribed_at, registered_at, conflation, filter_open) \
     SELECT DISTINCT ON (q.id, s.group_name) q.id, s.group_name, s.mode, \
       CASE WHEN s.mode = 'timestamp' THEN s.subscribed_at ELSE q.created_at - interval '1 minute' END, clock_timestamp(), s.conflation, true \
     FROM queen.queues q, LATERAL (SELECT * FROM queen.label_subscriptions WHERE tenant = $2 AND namespace IN ('', q.namespace) \
       AND task IN ('', q.task) AND seen_at > now() - interval '10 minutes' OFFSET 0) s \
     WHERE q.tenant = $1 ORDER BY q.id, s.group_name, s.seen_at ON CONFLICT (queue_id, name) DO NOTHING",
    // A group in mode `new` skips messages older than its subscription. The exporting database's clock may have been
    // ahead, so move any subscription time that lies in the future back to now.
    "UPDATE queen.consumer_groups SET subscribed_at = now() \
     WHERE queue_id = ANY (ARRAY(SELECT id FROM queen.queues WHERE tenant = $1)) AND (mode = 'new') IS TRUE AND subscribed_at > now()",
    "UPDATE queen.retention_queues SET check_at = now() WHERE queue_id = ANY (ARRAY(SELECT id FROM queen.queues WHERE tenant = $1))",
    "UPDATE queen.dead_letters n SET tenant = $2, queue_name = coalesce($3, queue_name), id = \
           CASE WHEN $4 AND (SELECT 1 FROM queen.dead_letters o WHERE o.id = queen.shifted_id(n.id, $1, -1)) IS NULL \
           THEN queen.shifted_id(n.id, $1, -1) ELSE n.id END \
           WHERE tenant = $1",
    // The no-op assignment to `namespace` fires a trigger, which registers the consumer groups that subscribed before
    // the queue existed.
    "WITH given AS (UPDATE queen.queues SET tenant = $2, name = coalesce($3, name), namespace = namespace, \
       labelled_by = pg_current_xact_id() WHERE tenant = $1 RETURNING id) \
     UPDATE queen.imports SET queue_ids = ARRAY(SELECT id FROM given) WHERE id = $1",
    "DELETE FROM queen.kv WHERE ctid = ANY (ARRAY(SELECT o.ctid FROM queen.kv n, \
       LATERAL (SELECT ctid, expires_at, version FROM queen.kv WHERE tenant = $2 AND ns = n.ns AND key = n.key OFFSET 0) o \
       WHERE n.tenant = $1 AND (o.expires_at <= now() OR o.version < n.version AND coalesce(n.expires_at > now(), true))))",
    "DELETE FROM queen.kv n WHERE tenant = $1 AND (SELECT 1 FROM queen.kv WHERE tenant = $2 AND ns = n.ns AND key = n.key) IS NOT NULL",
    // Give each key a new `row_id`, so that lookups find it. If the tenant deleted the same key during the import,
    // lookups of that key skip all older row ids (`names.rs`).
    "UPDATE queen.kv SET tenant = $2, row_id = DEFAULT WHERE tenant = $1",
    "DELETE FROM queen.timers n WHERE tenant = $1 \
       AND (SELECT 1 FROM queen.timers WHERE tenant = $2 AND queue = coalesce($3, n.queue) AND key = n.key) IS NOT NULL",
    "UPDATE queen.timers SET tenant = $2, queue = coalesce($3, queue), row_id = DEFAULT, message_id = \
           CASE WHEN $4 THEN message_id ELSE queen.shifted_id(message_id, $1, 1) END \
           WHERE tenant = $1",
    // If the tenant already has a stream query of the same name, the imported query replaces it and takes over its id.
    "WITH old AS (DELETE FROM queen.stream_queries WHERE tenant = $2 \
           AND name = ANY (ARRAY(SELECT name FROM queen.stream_queries WHERE tenant = $1)) RETURNING id, name) \
         UPDATE queen.stream_queries n SET tenant = $2, id = coalesce((SELECT id FROM old WHERE old.name = n.name), \
         CASE WHEN $4 AND (SELECT 1 FROM queen.stream_queries o WHERE o.id = queen.shifted_id(n.id, $1, -1)) IS NULL \
           THEN queen.shifted_id(n.id, $1, -1) ELSE n.id END) WHERE tenant = $1",
    "WITH n AS (DELETE FROM queen.queue_subscriptions WHERE tenant = $1 RETURNING *) \
     INSERT INTO queen.queue_subscriptions (tenant, queue_name, group_name, mode, subscribed_at, conflation, seen_at) \
     SELECT $2, queue_name, group_name, mode, subscribed_at, conflation, seen_at FROM n \
     WHERE (SELECT 1 FROM queen.queues WHERE tenant = $2 AND name = n.queue_name) IS NULL ON CONFLICT DO NOTHING",
    "WITH n AS (DELETE FROM queen.label_subscriptions WHERE tenant = $1 RETURNING *) \
     INSERT INTO queen.label_subscriptions (tenant, namespace, task, group_name, mode, subscribed_at, conflation, seen_at) \
     SELECT $2, namespace, task, group_name, mode, subscribed_at, conflation, seen_at FROM n ON CONFLICT DO NOTHING",
    "WITH n AS (DELETE FROM queen.import_staged WHERE owner = $1 AND key IS NULL RETURNING *) \
     INSERT INTO queen.staged_messages (tenant, queue, partition, transaction_id, headers, payload) \
     SELECT $2, coalesce($3, queue), partition, transaction_id, headers, payload FROM n ORDER BY id",
    "WITH n AS (DELETE FROM queen.import_staged WHERE owner = $1 RETURNING *) \
         INSERT INTO queen.staged_timers (tenant, queue, key, deliver_at, message_id, partition, transaction_id, headers, payload, \
           is_absolute, staged_at) \
         SELECT $2, coalesce($3, queue), key, deliver_at, CASE WHEN $4 THEN message_id ELSE queen.shifted_id(message_id, $1, 1) END, partition, transaction_id, headers, payload, delayed_at IS NULL, greatest(delayed_at, clock_timestamp()) FROM n ORDER BY id",
];

/// Removes the `namespace` and `task` of a renamed queue, because the consumers that pop by these labels would process
/// the original's messages again. If the queue replaces an empty one, it gets that queue's labels.
const RELABEL: &str = "UPDATE queen.queues SET (namespace, task) = (SELECT coalesce(min(o.namespace), ''), coalesce(min(o.task), '') \
     FROM queen.queues o WHERE o.tenant = $2 AND o.name = $3) WHERE tenant = $1";

/// A queue that an import has created.
#[derive(Debug, sqlx::FromRow)]
pub struct Published {
    pub id: i32,
    pub name: String,
    /// The id of the empty queue that the imported queue replaces.
    pub replaced: Option<i32>,
}

impl Writer {
    async fn run(&mut self, sql: &str, to: Destination<'_>) -> StoreResult<()> {
        let query = sqlx::query(AssertSqlSafe(sql.to_owned())).bind(self.tenant.0).bind(to.tenant.0).bind(to.queue);
        query.bind(to.is_source_tenant && !to.is_renamed).execute(&mut *self.tx).timed(WRITING).await.map(drop)
    }

    /// Returns an error message if an imported queue would replace an existing queue that is not empty, or would
    /// turn its encryption off.
    pub async fn occupied_queue(&mut self, to: Destination<'_>) -> StoreResult<Option<String>> {
        let sql = format!(
            "SELECT coalesce((SELECT format('the queue %s is encrypted, but the one in the file is not; delete the queue or turn \
                 its encryption off first', to_json(o.name)) FROM {REPLACED} WHERE o.encryption_enabled AND NOT n.encryption_enabled LIMIT 1), \
               (SELECT format('the queue %s already has other messages, dead letters or stream state', to_json(o.name)) \
             FROM {REPLACED} WHERE (SELECT 1 FROM queen.log_partitions p WHERE queue_id = o.id AND (last_offset >= log_start \
                 OR (SELECT 1 FROM queen.stream_shards WHERE partition_id = p.id LIMIT 1) IS NOT NULL) LIMIT 1) IS NOT NULL \
               OR (SELECT 1 FROM queen.dead_letters WHERE queue_id = o.id LIMIT 1) IS NOT NULL LIMIT 1))"
        );
        self.describe(sql, to).await
    }

    /// Returns an error message if replacing an empty queue would end the pause of one of its partitions, or repeat
    /// offsets that a reader may have passed.
    async fn partition_in_the_way(&mut self, to: Destination<'_>) -> StoreResult<Option<String>> {
        let sql = format!(
            "SELECT (SELECT format('the partition %s of the queue %s %s', to_json(p.name), to_json(o.name), p.obstacle) \
             FROM {REPLACED}, LATERAL (SELECT p.name, CASE \
                 WHEN (SELECT 1 FROM queen.log_consumers WHERE partition_id = p.id AND paused_until > now() LIMIT 1) IS NOT NULL \
                   THEN 'is paused; resume it, or pause the whole group instead' \
                 WHEN p.last_offset > (SELECT last_offset FROM queen.log_partitions WHERE queue_id = n.id AND name = p.name LIMIT 1) \
                   THEN 'has had later offsets than those in the file; delete the queue first, or import under another name' \
               END AS obstacle FROM queen.log_partitions p WHERE p.queue_id = o.id OFFSET 0) p WHERE p.obstacle IS NOT NULL LIMIT 1)"
        );
        self.describe(sql, to).await
    }

    /// Completes an import by moving its rows to the real tenant, and returns the imported queues. On a conflict with
    /// existing data it returns an error message, and the transaction must be rolled back.
    pub async fn publish(
        &mut self,
        to: Destination<'_>,
        decrypt: Decrypt<'_>,
    ) -> StoreResult<Result<Vec<Published>, String>> {
        clear_state(&mut self.tx, self.tenant).await?;
        let sql = "SELECT coalesce((SELECT true FROM queen.kv WHERE tenant = $1 LIMIT 1), \
             (SELECT true FROM queen.timers WHERE tenant = $1 LIMIT 1), false)";
        let has_names = sqlx::query_scalar::<_, bool>(sql).bind(self.tenant.0);
        if has_names.fetch_one(&mut *self.tx).timed(WRITING).await? {
            lock_all_names(&mut self.tx, to.tenant).await?;
        }
        // Locks the existing queues that the import replaces, so that no push can add messages to them.
        let replaced = format!("ARRAY(SELECT o.id FROM {REPLACED})");
        self.run(&format!("SELECT FROM queen.queues WHERE id = ANY ({replaced}) ORDER BY id FOR UPDATE"), to).await?;
        self.run(
            &format!("SELECT FROM queen.log_partitions WHERE queue_id = ANY ({replaced}) ORDER BY id + 0 FOR UPDATE"),
            to,
        )
        .await?;
        if let Some(conflict) = self.occupied_queue(to).await? {
            return Ok(Err(conflict));
        }
        if let Some(conflict) = self.partition_in_the_way(to).await? {
            return Ok(Err(conflict));
        }
        if let Some(conflict) = self.conflict(to, decrypt).await? {
            return Ok(Err(conflict));
        }
        if to.is_renamed {
            self.run(RELABEL, to).await?;
        }
        let sql = "SELECT id, coalesce($3, name) AS name, \
               (SELECT id FROM queen.queues WHERE tenant = $2 AND name = coalesce($3, n.name)) AS replaced \
             FROM queen.queues n WHERE tenant = $1";
        let query = sqlx::query_as(sql).bind(self.tenant.0).bind(to.tenant.0).bind(to.queue);
        let queues: Vec<Published> = query.fetch_all(&mut *self.tx).timed(WRITING).await?;
        let old: Vec<i32> = queues.iter().filter_map(|queue| queue.replaced).collect();
        if !old.is_empty() {
            self.replace_empty_queues(&old, to).await?;
        }
        for sql in HAND_OVER {
            self.run(sql, to).await?;
        }
        Ok(Ok(queues))
    }

    /// Deletes the existing empty queues that have the same names as imported queues. Their consumer groups move to the
    /// imported queues, and treat the imported messages as new.
    async fn replace_empty_queues(&mut self, ids: &[i32], to: Destination<'_>) -> StoreResult<()> {
        let keep_groups = format!(
            "INSERT INTO queen.consumer_groups (queue_id, name, mode, subscribed_at, registered_at, conflation, conflation_open, filter, filter_open) \
             SELECT n.id, g.name, g.mode, CASE WHEN g.mode = 'new' THEN n.created_at - interval '1 minute' ELSE g.subscribed_at END, \
               g.registered_at, g.conflation, g.conflation_open, g.filter, g.filter_open \
             FROM {REPLACED}, LATERAL (SELECT * FROM queen.consumer_groups WHERE queue_id + 0 = o.id AND mode IS NOT NULL OFFSET 0) g \
             ON CONFLICT (queue_id, name) DO NOTHING"
        );
        self.run(&keep_groups, to).await?;
        let keep_pauses = format!(
            "UPDATE queen.queues q SET paused_at = coalesce(q.paused_at, e.paused_at), \
               paused_groups = ARRAY (SELECT DISTINCT unnest(q.paused_groups || e.paused_groups)) \
             FROM (SELECT n.id, b.paused_at, b.paused_groups FROM {REPLACED}, \
               LATERAL (SELECT paused_at, paused_groups FROM queen.queues WHERE id = o.id OFFSET 0) b OFFSET 0) e \
             WHERE q.id = ANY (ARRAY[e.id]) AND (e.paused_at IS NOT NULL OR e.paused_groups <> '{{}}')"
        );
        self.run(&keep_pauses, to).await?;
        // The partitions that the import does not bring must not repeat their offsets.
        let keep_offsets = format!(
            "UPDATE queen.queues q SET initial_offset = e.next_offset FROM (SELECT n.id, greatest( \
               (SELECT initial_offset FROM queen.queues WHERE id = o.id), \
               (SELECT max(p.last_offset) + 1 FROM queen.log_partitions p WHERE p.queue_id = o.id AND \
                 (SELECT 1 FROM queen.log_partitions WHERE queue_id = n.id AND name = p.name LIMIT 1) IS NULL)) AS next_offset \
             FROM {REPLACED} OFFSET 0) e WHERE q.id = ANY (ARRAY[e.id]) AND q.initial_offset < e.next_offset"
        );
        self.run(&keep_offsets, to).await?;
        // Delete the partitions first, so that a push waiting for their locks finds them gone. Then move the queues to
        // the temporary tenant before deleting them. Deleting a queue fires triggers that drop the stream queries and
        // spooled messages for its name, and the real tenant must keep those.
        let statements = [
            format!(
                "WITH gone AS (DELETE FROM queen.log_partitions WHERE queue_id = ANY ($2) RETURNING id){DELETE_PARTITIONS} SELECT"
            ),
            "UPDATE queen.queues SET tenant = $1, name = gen_random_uuid()::text WHERE id = ANY ($2)".to_owned(),
            format!("WITH gone AS (DELETE FROM queen.queues WHERE id = ANY ($2) RETURNING id){DELETE_QUEUES} SELECT"),
            "DELETE FROM queen.deleted_queues WHERE tenant = $1".to_owned(),
        ];
        for sql in statements {
            sqlx::query(AssertSqlSafe(sql)).bind(self.tenant.0).bind(ids).execute(&mut *self.tx).timed(WRITING).await?;
        }
        Ok(())
    }
}
