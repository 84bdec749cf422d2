//! What keys and timers cost while nobody asks for them.

use std::time::Instant;

use anyhow::Result;
use serde::de::IgnoredAny;

use super::{Site, timer};
use crate::figures::Latency;
use crate::sample::postgres;
use crate::scenario::fresh_queue;

/// Straight into the tables: through the broker it takes minutes.
const FILL: [&str; 2] = [
    "INSERT INTO queen.kv (tenant, ns, key, version, expires_at, updated_at, value)
     SELECT queen.default_tenant(), 'resting', lpad(n::text, 10, '0'), n,
            now() + interval '30 days' + n * interval '1 ms', now(), '1' FROM generate_series(1, $1) n",
    "INSERT INTO queen.timers (tenant, queue, key, partition, fire_at, deliver_at, created_at, updated_at, message_id, is_zstd,
            is_encrypted, txn, payload)
     SELECT queen.default_tenant(), 'resting', lpad(n::text, 10, '0'), 'p', due, due, now(), now(), gen_random_uuid(),
            false, false, n, '1' FROM generate_series(1, $1 / 5) n, LATERAL (SELECT now() + interval '30 days' + n * interval '1 ms') d (due)",
];

pub async fn compare(site: &mut Site<'_>) -> Result<()> {
    let mut sql = postgres::connect(&site.broker.embedded_url()?).await?;
    sqlx::query("DELETE FROM queen.kv").execute(&mut sql).await?;
    sqlx::query("DELETE FROM queen.timers").execute(&mut sql).await?;
    for (name, fill) in [("idle, empty", &[][..]), ("idle, filled", &FILL)] {
        for statement in fill {
            sqlx::query(*statement).bind(i64::from(site.args.resting_keys)).execute(&mut sql).await?;
        }
        // What PostgreSQL does once after so much was written is no cost of keeping it.
        for statement in ["VACUUM ANALYZE", "CHECKPOINT"] {
            sqlx::raw_sql(statement).execute(&mut sql).await?;
        }
        let from = site.sampler.cpu();
        tokio::time::sleep(2 * site.window()).await;
        let spent = site.spent_since(&from)?;
        let figures = [
            ("broker_ms_per_s", 1e3 * spent.broker / spent.seconds),
            ("postgres_ms_per_s", 1e3 * spent.postgres / spent.seconds),
            ("due_timer_ms", due_timer_ms(site).await?),
        ];
        site.tell(name, &figures);
    }
    postgres::close(sql).await;
    Ok(())
}

/// From setting a timer that is due to having its message: the median.
async fn due_timer_ms(site: &Site<'_>) -> Result<f64> {
    let (mut client, queue, took) = (site.client(), fresh_queue("due"), Latency::default());
    for key in 0..21 {
        let begun = Instant::now();
        client.post::<IgnoredAny>("timers", &format!("[{}]", timer(&queue, 0, key, 0, site.common.payload))).await?;
        client.first_of(&queue).await?;
        took.record(begun.elapsed());
    }
    Ok(took.quantiles().p50_us as f64 / 1e3)
}
