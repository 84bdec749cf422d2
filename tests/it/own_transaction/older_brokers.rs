//! During a rolling upgrade, an older broker must not deliver what it would deliver wrongly. The statements here end as its own do.

use sqlx::Executor;

use super::code;
use crate::harness::Database;

const FIRE: &str =
    "WITH free AS (DELETE FROM queen.timers WHERE key = $1 RETURNING message_id) SELECT message_id FROM free";
const REPLACE: &str = "WITH put AS (INSERT INTO queen.timers SELECT * FROM queen.timers WHERE key = $1 ON CONFLICT (tenant, queue, key) \
                       DO UPDATE SET payload = excluded.payload, repeat = excluded.repeat) SELECT 1";
const STORE: &str = "DELETE FROM queen.staged_messages s WHERE partition = $1 RETURNING s.writer::text, s.id";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_older_broker_leaves_headers_deduplication_and_staged_changes_to_a_current_one() {
    let db = Database::migrated().await;
    // The table keeps its primary key while an older broker runs.
    let rows = r#"
        ALTER TABLE queen.timers ADD PRIMARY KEY (tenant, queue, key);
        INSERT INTO queen.timers (tenant, queue, key, partition, fire_at, deliver_at, created_at, updated_at, message_id, is_zstd,
            is_encrypted, txn, payload, headers, deduplicates)
        SELECT queen.default_tenant(), 'q', key, 'p', now(), now(), now(), now(), gen_random_uuid(), false, false, 't', '1',
            CASE key WHEN 'headers' THEN '{"a":"b"}' END, key = 'deduplicates'
        FROM unnest('{plain,headers,deduplicates,cancelled}'::text[]) key;
        SELECT queen.cancel_timer('q', 'cancelled');
        SELECT queen.push('q', 'plain', '1', options => '{"headers": {}}');
        SELECT queen.push('q', 'headers', '1', options => '{"headers": {"a": "b"}}')"#;
    db.pool.execute(rows).await.unwrap();
    let refused = || Err("0A000".to_owned());
    for (statement, name, expected) in [
        (STORE, "plain", Ok(1)),
        (STORE, "headers", refused()),
        (FIRE, "plain", Ok(1)),
        (FIRE, "cancelled", refused()),
        (FIRE, "deduplicates", refused()),
        (FIRE, "headers", refused()),
        (REPLACE, "headers", Ok(1)),
        (FIRE, "headers", Ok(1)),
    ] {
        let done = sqlx::query(statement).bind(name).execute(&db.pool).await;
        assert_eq!(done.map(|done| done.rows_affected()).map_err(code), expected, "{name}: {statement}");
    }
}
