//! Passes a broker's PostgreSQL sessions on to the broker of a later test.
//!
//! A new session must load the catalogs and plan every statement, which costs far more than the requests of a short test.
//! The broker itself is always new, so no test sees the caches or counters of another.

use std::sync::{Arc, LazyLock, Mutex};
use std::time::Duration;

use futures_util::future::{BoxFuture, join_all};
use regent::app::SessionSources;
use regent::store::database::connector::Connector;
use regent::store::database::session_source::SessionSource;
use sqlx::{Connection, Error, PgConnection};
use tokio::runtime::{Builder, Runtime};

/// A socket works only as long as the runtime that opened it, and every test has its own runtime.
static LASTING: LazyLock<Runtime> =
    LazyLock::new(|| Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap());

/// Whether brokers may start warm. With `REGENT_IT_COLD=1`, each opens its own sessions and creates its own embedded cluster.
pub(super) fn is_enabled() -> bool {
    std::env::var("REGENT_IT_COLD").map_or(true, |value| ["", "0"].contains(&value.as_str()))
}

/// Opens a connection that outlives the test.
pub(super) async fn connect(url: &str) -> PgConnection {
    let url = url.to_owned();
    LASTING.spawn(async move { PgConnection::connect(&url).await }).await.unwrap().unwrap()
}

/// The sessions that stopped brokers have left in one database.
#[derive(Clone, Default)]
pub(super) struct WarmSessions {
    main: Arc<Kept>,
    claims: Arc<Kept>,
}

#[derive(Default)]
struct Kept(Mutex<Vec<PgConnection>>);

impl WarmSessions {
    pub(super) fn sources(&self) -> SessionSources {
        SessionSources { main: self.main.clone(), claims: self.claims.clone() }
    }

    /// Makes the sessions report their statistics, as they would if they ended, and returns their process ids.
    pub(super) async fn flush_statistics(&self) -> Vec<i32> {
        join_all([&self.main, &self.claims].map(|kept| kept.flush_statistics())).await.concat()
    }
}

impl Kept {
    async fn flush_statistics(&self) -> Vec<i32> {
        let sessions = std::mem::take(&mut *self.0.lock().unwrap());
        let flushes = sessions.into_iter().map(|mut session| async move {
            let flush = sqlx::query_scalar::<_, i32>("SELECT pg_backend_pid() FROM pg_stat_force_next_flush()");
            // The test may have ended this session.
            Some((flush.fetch_one(&mut session).await.ok()?, session))
        });
        let (processes, alive) = join_all(flushes).await.into_iter().flatten().unzip();
        self.keep(alive);
        processes
    }

    fn take(&self) -> Option<PgConnection> {
        self.0.lock().unwrap().pop()
    }
}

impl SessionSource for Kept {
    fn open<'a>(&'a self, connector: &'a Connector, timeout: Duration) -> BoxFuture<'a, Result<PgConnection, Error>> {
        Box::pin(async move {
            while let Some(mut session) = self.take() {
                if session.ping().await.is_ok() {
                    return Ok(session);
                }
            }
            let connector = connector.clone();
            LASTING.spawn(async move { connector.connect(timeout).await }).await.unwrap()
        })
    }

    fn keep(&self, sessions: Vec<PgConnection>) {
        self.0.lock().unwrap().extend(sessions);
    }
}
