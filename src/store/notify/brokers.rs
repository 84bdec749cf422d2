//! The heartbeats of brokers, and the notifications that they send each other through `NOTIFY`.

use std::time::Duration;

use chrono::{DateTime, Utc};
use sqlx::postgres::PgListener;
use uuid::Uuid;

use crate::store::database::migrate::schema_version;
use crate::store::error::{During, StoreError, StoreResult, Timed};
use crate::store::{Generation, Store};

const CHANNEL: &str = "regent";
/// The timeout for opening the listening connection.
const LISTEN_TIMEOUT: Duration = Duration::from_secs(10);

/// Another broker on this database.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerRow {
    /// The id by which the broker identifies itself in notifications.
    pub id: Uuid,
    pub name: String,
    /// Whether the broker has sent a heartbeat in the last ten seconds.
    pub is_alive: bool,
    /// `None` in a row that release 0.1 has left behind.
    pub version: Option<String>,
}

/// A connection that receives the brokers' notifications.
#[derive(Debug)]
pub struct Notifications {
    listener: PgListener,
    /// The process id and start time of the connection's server process.
    backend: (i32, Option<DateTime<Utc>>),
    generation: Generation,
    opened_in: u64,
}

impl Store {
    /// Records this broker's heartbeat, removes brokers that have been silent for an hour, and returns the number of
    /// other live brokers.
    ///
    /// It also deletes old notifications from `queen.broker_words`. That scan starts one minute before the previous
    /// heartbeat, because a long transaction can keep many older, dead rows in the index.
    pub async fn heartbeat(&self, id: Uuid, name: &str) -> StoreResult<i64> {
        sqlx::query_scalar(
            "WITH me AS ( \
               INSERT INTO queen.brokers (id, name, last_seen, version, schema_version) \
               VALUES ($1, $2, clock_timestamp(), $3, $4) \
               ON CONFLICT (id) DO UPDATE SET last_seen = excluded.last_seen), \
             gone AS (DELETE FROM queen.brokers WHERE last_seen < clock_timestamp() - interval '1 hour'), \
             said AS ( \
               DELETE FROM queen.broker_words WHERE said_at < statement_timestamp() - interval '10 seconds' \
                 AND said_at >= coalesce((SELECT last_seen - interval '1 minute' FROM queen.brokers WHERE id = $1), '-infinity')) \
             SELECT count(*) FROM queen.brokers \
             WHERE id <> $1 AND last_seen > clock_timestamp() - interval '10 seconds'",
        )
        .bind(id)
        .bind(name)
        .bind(env!("CARGO_PKG_VERSION"))
        .bind(schema_version())
        .fetch_one(&self.claims)
        .timed("heartbeat")
        .await
    }

    /// Lists the other brokers, sorted by name.
    pub async fn list_brokers(&self, id: Uuid) -> StoreResult<Vec<PeerRow>> {
        let rows: Vec<(Uuid, String, bool, Option<String>)> = sqlx::query_as(
            "SELECT id, name, last_seen > clock_timestamp() - interval '10 seconds', version FROM queen.brokers WHERE id <> $1 \
             ORDER BY name, id LIMIT 1000",
        )
        .bind(id)
        .fetch_all(&self.pool)
        .timed("listing brokers")
        .await?;
        Ok(rows.into_iter().map(|(id, name, is_alive, version)| PeerRow { id, name, is_alive, version }).collect())
    }

    /// Removes this broker from `queen.brokers`.
    pub async fn sign_off(&self, id: Uuid) -> StoreResult<()> {
        sqlx::query("DELETE FROM queen.brokers WHERE id = $1").bind(id).execute(&self.claims).timed("sign-off").await?;
        Ok(())
    }

    /// Broadcasts `payloads` to all brokers, including this one, with `NOTIFY`. Each payload comes with a sequence
    /// number, and must not exceed 7,999 bytes. The payloads are also stored for some seconds, so that a broker can
    /// fetch any that it missed.
    pub async fn notify(&self, from: Uuid, payloads: &[(u64, String)]) -> StoreResult<()> {
        let (numbers, payloads): (Vec<i64>, Vec<&str>) =
            payloads.iter().map(|(number, payload)| (*number as i64, payload.as_str())).unzip();
        sqlx::query(
            "WITH said AS MATERIALIZED ( \
               SELECT * FROM unnest($2::bigint[], $3::text[]) WITH ORDINALITY AS u (number, payload, ord)), \
             kept AS ( \
               INSERT INTO queen.broker_words (broker_id, number, payload) SELECT $4, number, payload FROM said \
               ON CONFLICT DO NOTHING) \
             SELECT pg_notify($1, payload) FROM (SELECT payload FROM said ORDER BY ord) said",
        )
        .bind(CHANNEL)
        .bind(numbers)
        .bind(payloads)
        .bind(from)
        .execute(&self.claims)
        .timed("notify")
        .await?;
        Ok(())
    }

    /// Like [`Store::notify`], but only stores the payloads. This works while `NOTIFY` fails.
    pub async fn store_notifications(&self, from: Uuid, payloads: &[(u64, String)]) -> StoreResult<()> {
        sqlx::query(
            "INSERT INTO queen.broker_words (broker_id, number, payload) \
             SELECT $1, unnest($2::bigint[]), unnest($3::text[]) ON CONFLICT DO NOTHING",
        )
        .bind(from)
        .bind(payloads.iter().map(|(number, _)| *number as i64).collect::<Vec<_>>())
        .bind(payloads.iter().map(|(_, payload)| payload.as_str()).collect::<Vec<_>>())
        .execute(&self.claims)
        .timed("notify")
        .await?;
        Ok(())
    }

    /// Fetches the notifications that this broker has missed, in each sender's order. `received` gives the last
    /// sequence number seen from each sender; an unlisted sender starts at 0. Notifications younger than `age` are left
    /// out.
    ///
    /// Senders without a heartbeat in the last five seconds are skipped. The caller considers them gone, and their last
    /// notifications would make them appear alive again.
    pub async fn notifications_since(
        &self,
        me: Uuid,
        received: &[(Uuid, u64)],
        age: Duration,
    ) -> StoreResult<Vec<String>> {
        let (ids, numbers): (Vec<Uuid>, Vec<i64>) = received.iter().map(|(id, number)| (*id, *number as i64)).unzip();
        // `IS TRUE` rules out the index on `said_at`, through which PostgreSQL would read the whole table once per sender.
        sqlx::query_scalar(
            "SELECT ARRAY (SELECT w.payload FROM queen.brokers b \
             LEFT JOIN unnest($2::uuid[], $3::bigint[]) AS h (id, number) ON h.id = b.id \
             CROSS JOIN LATERAL ( \
               SELECT number, payload FROM queen.broker_words \
               WHERE broker_id = b.id AND number > coalesce(h.number, 0) \
                 AND (said_at <= statement_timestamp() - make_interval(secs => $4)) IS TRUE \
               ORDER BY number LIMIT 1000) w \
             WHERE b.id <> $1 AND b.last_seen > clock_timestamp() - interval '5 seconds' ORDER BY b.id, w.number)",
        )
        .bind(me)
        .bind(ids)
        .bind(numbers)
        .bind(age.as_secs_f64())
        .fetch_one(&self.claims)
        .timed("reading notifications")
        .await
    }

    /// Starts listening on a dedicated connection. It is outside the pools, so that it can be dropped without waiting
    /// if the network has failed.
    pub async fn listen(&self) -> StoreResult<Notifications> {
        let listening = tokio::time::timeout(LISTEN_TIMEOUT, self.begin_to_listen()).await;
        listening.unwrap_or_else(|_| Err(StoreError::no_response("listen")))
    }

    async fn begin_to_listen(&self) -> StoreResult<Notifications> {
        let opened_in = self.generation.current();
        let mut listener = self.pool.connector().listener(self.pool.limits().statement).await.during("listen")?;
        let backend = sqlx::query_as("SELECT pid, backend_start FROM pg_stat_get_activity(pg_backend_pid())")
            .fetch_one(&mut listener)
            .await
            .during("listen")?;
        listener.listen(CHANNEL).await.during("listen")?;
        Ok(Notifications { listener, backend, generation: self.generation.clone(), opened_in })
    }

    /// Terminates the server process of a listening connection that the network has cut off.
    pub async fn hang_up(&self, notifications: Notifications) -> StoreResult<()> {
        // Also matches the start time, because after a failover another session may have the same process id.
        sqlx::query("SELECT pg_terminate_backend(pid) FROM pg_stat_get_activity($1) WHERE backend_start = $2")
            .bind(notifications.backend.0)
            .bind(notifications.backend.1)
            .execute(&self.claims)
            .timed("hanging up")
            .await?;
        Ok(())
    }
}

impl Notifications {
    /// Waits for the next payload. Returns `None` if the connection was lost, in which case notifications may have been
    /// missed.
    pub async fn next(&mut self) -> StoreResult<Option<String>> {
        let notification = tokio::select! {
            received = self.listener.try_recv() => received.during("receiving a notification")?,
            _ = self.generation.changed_from(self.opened_in) => None,
        };
        Ok(notification.map(|n| n.payload().to_owned()))
    }
}
