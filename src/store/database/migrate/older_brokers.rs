//! Keeps a broker from migrating or starting beside one that is older than the previous release.

use sqlx::PgConnection;

/// The schema version of the previous release, 0.8.0. Raise it after each release.
const PREVIOUS_SCHEMA: i64 = 165;

/// Old schemas lack the columns `version` and `schema_version`, so the row is read as JSON. A running broker overwrites
/// its heartbeat every second, so one far in the future was left by a broker that died before the clock was set back.
const RUNNING: &str = "SELECT format('%s (%s)', to_json(name), coalesce(to_jsonb(b) ->> 'version', '0.1.0')) \
     FROM queen.brokers b WHERE coalesce((to_jsonb(b) ->> 'schema_version')::bigint, 0) < $1 \
       AND last_seen BETWEEN clock_timestamp() - interval '10 seconds' AND clock_timestamp() + interval '10 seconds' \
     ORDER BY name";

/// The name and version of each running broker that is older than the previous release.
pub(super) async fn running(connection: &mut PgConnection) -> Result<Vec<String>, sqlx::Error> {
    let has_table = "SELECT EXISTS (SELECT FROM pg_tables WHERE schemaname = 'queen' AND tablename = 'brokers')";
    if !sqlx::query_scalar::<_, bool>(has_table).fetch_one(&mut *connection).await? {
        return Ok(Vec::new());
    }
    sqlx::query_scalar(RUNNING).bind(PREVIOUS_SCHEMA).fetch_all(connection).await
}
