//! Starts brokers inside the test process, through the broker's library API.

use std::ops::Deref;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use regent::app::App;
use regent::config::Config;
use tempfile::TempDir;

use super::postgres::InUse;
use super::warm_sessions::WarmSessions;
use super::{Client, Database, PATIENCE, Proxy, eventually, panics, turns};

/// The code path on which a broker processes acks. All paths must return the same responses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Road {
    /// The default: the fast path, with the lease registry and fusion (group commit).
    Fused,
    /// The fast path without fusion. The lease registry recognises a completed batch, and each ack commits separately.
    RegistryOnly,
    /// The slow path for every ack: the broker finds each offset by the stored hash of the transaction id.
    ResolutionOnly,
    /// The slow path, one ack at a time. The other paths are compared with this one.
    Serial,
}

/// Postpones the background tasks that read the tables to compute statistics.
pub fn without_statistics(config: &mut Config) {
    config.statistics.stats_interval_ms = 3_600_000;
    config.statistics.retained_bytes_interval_ms = 3_600_000;
}

/// A broker in this process. Dropping it stops it gracefully, and fails the test if that takes too long.
pub struct Broker {
    app: Option<App>,
    client: Client,
    sessions: Option<WarmSessions>,
    /// If this is set and stays false, the test fails if a final scan finds messages that no event has reported.
    is_edited: Option<Arc<AtomicBool>>,
    _data_dir: TempDir,
    _database: Option<InUse>,
}

impl Broker {
    /// Starts a broker on the database at `url`.
    pub async fn start(url: &str, road: Road) -> Broker {
        Broker::launch(url, road, |_| {}).await
    }

    /// Starts a broker with short database timeouts, which expire before the test's own timeout.
    pub async fn start_impatient(url: &str, road: Road) -> Broker {
        Broker::launch(url, road, |config| {
            config.postgres.pool_checkout_timeout_ms = 1_500;
            config.postgres.statement_timeout_ms = 1_500;
            // The statistics are flushed every full minute. Their COMMIT could trigger a proxy fault that is meant for
            // the test's request.
            config.statistics.metrics_flush_ms = 3_600_000;
        })
        .await
    }

    /// Starts a broker whose configuration is adjusted by `set`.
    pub async fn tuned(url: &str, set: impl FnOnce(&mut Config)) -> Broker {
        Broker::launch(url, Road::Fused, set).await
    }

    async fn launch(url: &str, road: Road, set: impl FnOnce(&mut Config)) -> Broker {
        Broker::launch_with(url, None, road, set).await
    }

    /// Like [`Broker::launch`], with the database's warm sessions if it has any.
    async fn launch_on(db: &Database, road: Road, set: impl FnOnce(&mut Config)) -> Broker {
        let mut broker = Broker::launch_with(&db.url, db.sessions.clone(), road, set).await;
        broker.is_edited = Some(db.is_edited.clone());
        broker
    }

    async fn launch_with(
        url: &str,
        sessions: Option<WarmSessions>,
        road: Road,
        set: impl FnOnce(&mut Config),
    ) -> Broker {
        turns::take();
        let data_dir = TempDir::with_prefix("regent-it-data-").unwrap();
        let mut config = config(url, road, data_dir.path());
        let usual = session_settings(&config);
        set(&mut config);
        let sessions = sessions.filter(|_| session_settings(&config) == usual);
        Broker::run(config, sessions, data_dir, Some(url)).await.expect("the broker starts")
    }

    /// Starts a broker. If it can boot, this waits until it also listens, because it then drops its caches once.
    async fn run(
        config: Config,
        sessions: Option<WarmSessions>,
        data_dir: TempDir,
        url: Option<&str>,
    ) -> Result<Broker, String> {
        // In the default directory, a test's broker would take over the messages that `make run` has spooled.
        assert!(config.data_dir.is_absolute(), "the broker has no data directory of its own");
        panics::watch();
        let app = match &sessions {
            Some(sessions) => App::start_warm(config, sessions.sources()).await,
            None => App::start(config).await,
        };
        let app = app.map_err(|error| error.to_string())?;
        let (client, has_booted) = (Client::new(app.local_addr()), app.broker().is_some());
        let broker = Broker {
            app: Some(app),
            client,
            sessions,
            is_edited: None,
            _data_dir: data_dir,
            _database: url.map(InUse::new),
        };
        if has_booted {
            broker.wait_until_booted().await;
        }
        Ok(broker)
    }

    /// Starts a broker that is configured by these environment variables. Returns the error message if it cannot start.
    pub async fn from_environment<const N: usize>(variables: [(&str, &str); N]) -> Result<Broker, String> {
        turns::take();
        let data_dir = TempDir::with_prefix("regent-it-data-").unwrap();
        let fixed = ["regent", "--port", "0", "--pool-size", "3", "--claim-pool-size", "1"];
        let mut config = Config::from_parts(fixed, &variables.into()).map_err(|e| e.to_string())?;
        config.data_dir = data_dir.path().to_owned();
        let url = variables.iter().find(|(name, _)| *name == "DATABASE_URL").map(|(_, url)| *url);
        Broker::run(config, None, data_dir, url).await
    }

    /// Waits until the broker has booted and listens. The boot continues in the background if its first attempt fails.
    pub async fn wait_until_booted(&self) {
        let app = self.app.as_ref().unwrap();
        eventually(6 * PATIENCE, async || app.broker().is_some_and(|broker| broker.peers().is_up_to_date())).await;
    }

    /// Runs one whole pass of a periodic background task without waiting for its interval. The pass must succeed.
    pub async fn run_now(&self, task: &str) {
        assert_eq!(self.app.as_ref().unwrap().run_now(task).await, Some(Ok(())), "a pass of {task}");
    }

    /// The broker's components, for a test that waits for a state which no route reports.
    pub fn internals(&self) -> &regent::broker::Broker {
        self.app.as_ref().and_then(|app| app.broker()).expect("the broker has booted")
    }

    /// Makes the broker look for old row versions now, and returns whether it found many.
    pub async fn notices_old_versions(&self) -> bool {
        let store = self.app.as_ref().unwrap().broker().unwrap().store();
        store.read_horizon(None).await.unwrap();
        store.has_old_versions()
    }

    /// The number of long polls that are waiting.
    pub fn parked(&self) -> usize {
        self.app.as_ref().and_then(|app| app.broker()).map_or(0, |broker| broker.gauges().pops_parked)
    }

    /// The number of transaction requests that are waiting for a flush.
    pub fn transactions_waiting(&self) -> usize {
        self.app.as_ref().and_then(|app| app.broker()).map_or(0, |broker| broker.gauges().transactions_waiting)
    }

    /// Stops the broker gracefully.
    pub async fn stop(mut self) {
        if let Some(app) = self.take_app() {
            stop(app).await;
        }
        if let Some(sessions) = &self.sessions {
            sessions.flush_statistics().await;
        }
    }

    /// Closes the client's connections first. A stopping broker would wait a second for their next request.
    fn take_app(&mut self) -> Option<App> {
        let app = self.app.take()?;
        self.client = Client::new(app.local_addr());
        Some(app)
    }
}

impl Deref for Broker {
    type Target = Client;

    fn deref(&self) -> &Client {
        &self.client
    }
}

impl Drop for Broker {
    fn drop(&mut self) {
        if self.app.is_none() || std::thread::panicking() {
            return;
        }
        let is_fault_free = self.is_edited.as_ref().is_some_and(|is_edited| !is_edited.load(Ordering::Relaxed));
        let ending = async {
            let fallbacks = if is_fault_free { self.count_fallbacks().await } else { Ok(0) };
            stop(self.take_app().unwrap()).await;
            fallbacks
        };
        let fallbacks = tokio::task::block_in_place(|| tokio::runtime::Handle::current().block_on(ending));
        panics::expect_none();
        assert_eq!(fallbacks, Ok(0), "the partitions that only a scan found; see `Database::note_edit`");
    }
}

async fn stop(app: App) {
    tokio::time::timeout(Duration::from_secs(20), app.stop()).await.expect("the broker stops within 20 s");
}

/// The settings that a broker must share with the earlier users of its sessions, or that change how it boots.
fn session_settings(config: &Config) -> (Option<String>, u64, bool) {
    let url = config.postgres.database_url.as_ref().map(|url| url.expose().to_owned());
    (url, config.postgres.statement_timeout_ms, config.postgres.apply_schema)
}

/// The default configuration, with connection pools small enough for many concurrent tests.
fn config(url: &str, road: Road, data_dir: &Path) -> Config {
    // Parsing the command line is a tenth of the CPU time of a short test.
    static DEFAULTS: LazyLock<Config> = LazyLock::new(|| Config::with_database("postgres://replaced").unwrap());
    let mut config = DEFAULTS.clone();
    config.postgres.database_url = Some(url.into());
    config.server_id = format!("regent-{:08x}", rand::random::<u32>());
    config.data_dir = data_dir.to_owned();
    config.postgres.pool_size = 6;
    config.postgres.claim_pool_size = 3;
    config.fusion.ack_registry = matches!(road, Road::Fused | Road::RegistryOnly);
    config.fusion.ack_fusion = road == Road::Fused;
    config.push.guarded_writes = config.fusion.ack_registry;
    config.fusion.ack_serial = road == Road::Serial;
    // Free the HTTP buffers of every long poll immediately. By default, that happens only after the poll has waited for
    // some time.
    config.pop.rest_after_ms = 0;
    // Never throttle bad requests. Fuzzers and tests of invalid input would otherwise wait a second for each response.
    config.http.bad_requests_max = 0;
    config
}

/// Applies the schema by starting and stopping a broker.
pub async fn migrate(url: &str) {
    let broker = Broker::start(url, Road::Fused).await;
    broker.wait_until_booted().await;
    broker.stop().await;
}

/// A new broker with its own empty database, which is what most tests need. It usually takes over the PostgreSQL sessions
/// of an earlier test's broker.
pub struct TestBroker {
    broker: Broker,
    pub db: Database,
}

impl TestBroker {
    /// Starts a broker with the default settings.
    pub async fn start() -> TestBroker {
        TestBroker::on(Road::Fused).await
    }

    /// Starts a broker that uses this ack path.
    pub async fn on(road: Road) -> TestBroker {
        TestBroker::tuned(road, |_| {}).await
    }

    /// Like [`TestBroker::tuned`], with new sessions, for tests of how sessions are set up or plan their statements.
    pub async fn cold(set: impl FnOnce(&mut Config)) -> TestBroker {
        let db = Database::migrated().await;
        let broker = Broker::tuned(&db.url, set).await;
        TestBroker { broker, db }
    }

    /// Starts a broker whose configuration is adjusted by `set`.
    pub async fn tuned(road: Road, set: impl FnOnce(&mut Config)) -> TestBroker {
        let db = Database::warm().await;
        let broker = Broker::launch_on(&db, road, set).await;
        TestBroker { broker, db }
    }

    /// Starts a broker that runs retention every 40 ms.
    pub async fn sweeping(road: Road) -> TestBroker {
        TestBroker::tuned(road, |config| config.retention.interval_ms = 40).await
    }

    /// Starts a broker with short database timeouts.
    pub async fn impatient(road: Road) -> TestBroker {
        let db = Database::migrated().await;
        let broker = Broker::start_impatient(&db.url, road).await;
        broker.wait_until_booted().await;
        TestBroker { broker, db }
    }

    /// Starts a broker without a segment cache, for tests that change the tables directly.
    pub async fn forgetful() -> TestBroker {
        TestBroker::tuned(Road::Fused, |config| config.pop.segment_cache_mib_max = 0).await
    }

    /// Starts a broker with short database timeouts, which reaches PostgreSQL through a fault-injecting proxy.
    pub async fn behind_a_proxy(road: Road) -> (TestBroker, Proxy) {
        let db = Database::migrated().await;
        let proxy = Proxy::to(&db).await;
        let broker = Broker::start_impatient(&proxy.url, road).await;
        broker.wait_until_booted().await;
        (TestBroker { broker, db }, proxy)
    }

    /// Starts another broker on the same database.
    pub async fn another(&self) -> Broker {
        self.another_tuned(|_| {}).await
    }

    /// Stops the broker and returns its database.
    pub async fn stop_keeping_the_database(self) -> Database {
        self.broker.stop().await;
        self.db
    }

    /// Starts another broker on the same database, with a configuration that is adjusted by `set`.
    pub async fn another_tuned(&self, set: impl FnOnce(&mut Config)) -> Broker {
        Broker::launch_on(&self.db, Road::Fused, set).await
    }

    /// Stops the broker and starts a new one on the same database.
    pub async fn restart(self) -> TestBroker {
        let TestBroker { broker, db } = self;
        broker.stop().await;
        let broker = Broker::start(&db.url, Road::Fused).await;
        TestBroker { broker, db }
    }
}

impl Deref for TestBroker {
    type Target = Broker;

    fn deref(&self) -> &Broker {
        &self.broker
    }
}
