//! Assembles a broker from its connection pools, broker layer and HTTP server, and orders startup and shutdown.

mod boot;
pub mod database_kind;

use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use metrics_exporter_prometheus::{Matcher, PrometheusBuilder, PrometheusHandle};
use thiserror::Error;
use tokio::net::TcpListener;
use tokio::task::JoinHandle;

use crate::broker::Broker;
use crate::broker::concurrency::memory::Memory;
use crate::broker::reports::problems::database_unavailable;
use crate::broker::spool::Spool;
use crate::config::{Config, PostgresConfig};
use crate::http::authentication::Guard;
use crate::http::connection::tls::{Tls, TlsError};
use crate::http::server::health;
use crate::http::state::connection_slots::ConnectionSlots;
use crate::http::state::{ClientTimeouts, Shared};
use crate::metrics::Kind;
use crate::shutdown::Shutdown;
use crate::store::database::connector::{Connector, SettingError, Source};
use crate::store::database::migrate::{self, SchemaError};
use crate::store::database::pool::{self, Limits, Pool};
use crate::store::database::session_source::SessionSource;
use crate::store::database::tls::TlsSettings;
use crate::store::{Generation, Store, StoreError};
use crate::supervisor::Supervisor;
use crate::{http, process};
use boot::{Boot, Failure};

/// How often histogram samples are merged into their buckets to free memory. A Prometheus scrape also merges them, but
/// the broker may never be scraped.
const METRICS_UPKEEP_EVERY: Duration = Duration::from_secs(5);
/// How long background tasks may take to stop after the last request has finished.
const TASK_STOP_TIMEOUT: Duration = Duration::from_secs(5);

/// File descriptors reserved for the disk spool, the log and DNS lookups.
const RESERVED_FILES: usize = 64;

#[derive(Debug, Error)]
pub enum StartError {
    #[error("no database is configured: set --database-url")]
    NoDatabase,
    #[error("invalid database connection setting (DATABASE_URL or PG variables): {0}")]
    DatabaseUrl(#[from] SettingError),
    #[error(transparent)]
    Schema(#[from] SchemaError),
    /// The migrations succeeded, but a later query failed.
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error("cannot open the disk spool: {0}")]
    Spool(#[source] std::io::Error),
    #[error("cannot listen on {address}: {source}")]
    Bind {
        address: String,
        #[source]
        source: std::io::Error,
    },
    #[error(
        "refusing to listen on {0} without authentication, because other machines would have full access. Set \
         REGENT_JWT_SECRET or REGENT_TLS_CLIENT_CA, or set REGENT_JWT_ENABLED=false if only trusted clients can reach the port"
    )]
    Unprotected(SocketAddr),
    #[error("cannot set up TLS: {0}")]
    Tls(#[from] TlsError),
    /// Another metrics recorder is already installed in this process.
    #[error("cannot install the metrics recorder: {0}")]
    Metrics(String),
}

/// A running broker with its HTTP server.
#[derive(Debug)]
pub struct App {
    address: SocketAddr,
    is_encrypted: bool,
    shutdown: Shutdown,
    supervisor: Supervisor,
    server: JoinHandle<()>,
    pools: Pools,
    spool: Spool,
    broker: Arc<OnceLock<Broker>>,
    failure: Failure,
}

#[derive(Clone, Debug)]
struct Pools {
    main: Pool,
    claims: Pool,
    generation: Generation,
    schema: SchemaStep,
}

/// What a starting broker does about the database's schema.
#[derive(Clone, Copy, Debug)]
enum SchemaStep {
    Apply,
    Verify,
    /// The caller has migrated the database.
    Skip,
}

/// The sources of the sessions in a broker's two pools.
#[derive(Clone)]
pub struct SessionSources {
    pub main: Arc<dyn SessionSource>,
    pub claims: Arc<dyn SessionSource>,
}

impl App {
    /// Starts a broker that runs until [`App::stop`] is called.
    pub async fn start(config: Config) -> Result<App, StartError> {
        App::start_with(config, Shutdown::new()).await
    }

    /// Starts a broker that runs until `shutdown` begins. If the database is temporarily unavailable, the HTTP server
    /// starts anyway and the broker keeps trying to connect. Returns an error if the database is permanently unusable.
    pub async fn start_with(config: Config, shutdown: Shutdown) -> Result<App, StartError> {
        App::launch(config, shutdown, None).await
    }

    /// Like [`App::start`], with sessions that earlier brokers may have used. The database must be migrated, and must
    /// not be behind a pooler.
    pub async fn start_warm(config: Config, sessions: SessionSources) -> Result<App, StartError> {
        App::launch(config, Shutdown::new(), Some(sessions)).await
    }

    async fn launch(config: Config, shutdown: Shutdown, sessions: Option<SessionSources>) -> Result<App, StartError> {
        // This comes first, so that a broker that must not serve also migrates nothing.
        let addresses = listening_addresses(&config).await?;
        let metrics = install_metrics()?;
        let pools = open_pools(&config, sessions)?;
        let supervisor = Supervisor::new(&shutdown);
        spawn_metrics_upkeep(&supervisor, &metrics);
        let broker = Arc::new(OnceLock::new());
        let spool =
            Spool::open(&config.spool_dir(), &config.spool, config.security.key_bytes()).map_err(StartError::Spool)?;
        let memory = Memory::new(config.limits.request_bytes_max());
        let boot_obstacle =
            Arc::new(parking_lot::Mutex::new(database_unavailable("it is still connecting or migrating")));
        let boot = Boot {
            obstacle: boot_obstacle.clone(),
            pools: pools.clone(),
            config: config.clone(),
            spool: spool.clone(),
            memory: memory.clone(),
            shutdown: shutdown.clone(),
            supervisor: supervisor.clone(),
            broker: broker.clone(),
        };
        let tls = Tls::load(&config.tls).await?;
        if let Some(tls) = &tls {
            tls.spawn_reload(&supervisor);
        }
        let access_rules: Arc<[_]> = http::table::all().map(|route| route.access_rule()).collect();
        let guard = Guard::new(&config.authentication, broker.clone(), &access_rules);
        if let Some(guard) = &guard {
            guard.spawn_key_refresh(&supervisor);
        }
        let failure = boot.begin().await?;
        let bind = |source| bind_error(&config, source);
        let listener = TcpListener::bind(addresses.as_slice()).await.map_err(bind)?;
        let local = listener.local_addr().map_err(bind)?;
        let is_encrypted = tls.is_some();
        let is_open = is_open(&config, local);
        if is_open {
            tracing::warn!(address = %local, "NO AUTHENTICATION: {}", health::OPEN);
        }
        let state = Shared {
            waiting: Memory::new(memory.bytes_max() / 4),
            broker: broker.clone(),
            spool: spool.clone(),
            memory,
            metrics,
            db_connections_max: pools.main.limits().connections + pools.claims.limits().connections,
            body_bytes_max: config.http.body_bytes_max,
            state_limits: config.state,
            sqs: config.sqs.clone(),
            connection_slots: ConnectionSlots::new(connections_max(&config)),
            bad_requests_max: config.http.bad_requests_max,
            access_rules,
            timeouts: ClientTimeouts {
                busy: Duration::from_millis(config.http.client_timeout_ms),
                idle: Duration::from_millis(config.http.idle_timeout_ms),
            },
            boot_obstacle,
            is_open,
            is_encrypted,
            guard,
            cors_origins: config.http.cors_origins,
            allowed_hosts: config.http.allowed_hosts.into(),
            detach_after: Duration::from_millis(config.pop.rest_after_ms.max(1)),
            drain_max: Duration::from_millis(config.http.drain_ms_max),
            shutdown: shutdown.clone(),
        };
        let server = http::connection::server::spawn(listener, tls, state.into());
        Ok(App { address: local, is_encrypted, shutdown, supervisor, server, pools, spool, broker, failure })
    }

    pub fn is_encrypted(&self) -> bool {
        self.is_encrypted
    }

    pub fn local_addr(&self) -> SocketAddr {
        self.address
    }

    /// Returns the broker, or `None` if the database has not been reached since startup.
    pub fn broker(&self) -> Option<&Broker> {
        self.broker.get()
    }

    /// Runs a periodic background task now; see [`Supervisor::run_now`].
    pub async fn run_now(&self, task: &str) -> Option<Result<(), String>> {
        self.supervisor.run_now(task).await
    }

    /// Waits for the shutdown signal, then stops the broker gracefully. Returns an error if the shutdown began because
    /// the database, unreachable at startup, turned out to be unusable.
    pub async fn run(self) -> Result<(), StartError> {
        self.shutdown.soft().cancelled().await;
        let failure = self.failure.clone();
        self.drain().await;
        failure.take().map_or(Ok(()), Err)
    }

    /// Stops accepting connections, ends long polls, finishes the requests in progress and closes the pools.
    pub async fn stop(self) {
        self.shutdown.begin();
        self.drain().await;
    }

    /// Stops the HTTP server first, as requests in progress still need the background tasks and database pools.
    async fn drain(self) {
        if let Err(error) = self.server.await {
            tracing::error!(%error, "the HTTP server stopped unexpectedly");
        }
        if let Some(broker) = self.broker.get() {
            broker.shutdown().await;
        }
        let have_tasks_ended = self.supervisor.stop(TASK_STOP_TIMEOUT).await.is_empty();
        self.spool.report_left_over();
        if let Some(broker) = self.broker.get() {
            broker.maintenance().tenants().sign_off().await;
        }
        let is_quiet = self.pools.main.close().await && have_tasks_ended;
        if let Some(broker) = self.broker.get().filter(|_| is_quiet) {
            broker.peers().announce_stop().await;
        }
        self.pools.claims.close().await;
    }
}

/// Resolves `--host`. Fails if other machines could connect without authentication, unless that is explicitly off.
async fn listening_addresses(config: &Config) -> Result<Vec<SocketAddr>, StartError> {
    let found = tokio::net::lookup_host((config.http.host.as_str(), config.http.port)).await;
    let addresses: Vec<SocketAddr> = found.map_err(|source| bind_error(config, source))?.collect();
    match addresses.iter().copied().find(|address| is_open(config, *address)) {
        Some(address) if !config.authentication.is_explicitly_off => Err(StartError::Unprotected(address)),
        _ => Ok(addresses),
    }
}

/// Whether other machines can use this address with neither a token nor a client certificate.
fn is_open(config: &Config, address: SocketAddr) -> bool {
    let authenticates = config.authentication.jwt_enabled || config.tls.client_authorities.is_some();
    !authenticates && !address.ip().to_canonical().is_loopback()
}

fn bind_error(config: &Config, source: std::io::Error) -> StartError {
    StartError::Bind { address: format!("{}:{}", config.http.host, config.http.port), source }
}

async fn migrated(pools: &Pools) -> Result<Store, StartError> {
    match pools.schema {
        SchemaStep::Apply => migrate::apply(&pools.main).await?,
        SchemaStep::Verify => {
            migrate::verify(&pools.main).await?;
            tracing::info!("schema: apply skipped (--apply-schema is off); the schema is up to date");
        }
        SchemaStep::Skip => {}
    }
    Ok(Store::open(pools.main.clone(), pools.claims.clone(), pools.generation.clone()).await?)
}

/// Connects to the configured database and applies or verifies its migrations, without starting a broker.
pub async fn open_store(config: &Config) -> Result<Store, StartError> {
    migrated(&open_pools(config, None)?).await
}

/// Merges histogram samples into their buckets periodically, because they would otherwise accumulate in memory.
fn spawn_metrics_upkeep(supervisor: &Supervisor, metrics: &PrometheusHandle) {
    supervisor.repeat("metrics_upkeep", METRICS_UPKEEP_EVERY, metrics, |metrics| async move {
        metrics.run_upkeep();
        Ok::<(), StartError>(())
    });
}

/// Returns the limit on client connections: the open-file limit minus the descriptors for the database and spool.
fn connections_max(config: &Config) -> usize {
    let files = usize::try_from(process::open_files_max()).unwrap_or(usize::MAX);
    // Database connections count twice, because a broken one may still be open while its replacement connects.
    let reserved = RESERVED_FILES + 2 * config.postgres.connections_max() as usize;
    let available = files.saturating_sub(reserved).max(files / 2);
    if config.http.connections_max == 0 { available } else { config.http.connections_max.min(available) }
}

fn open_pools(config: &Config, sessions: Option<SessionSources>) -> Result<Pools, StartError> {
    let statement = Duration::from_millis(config.postgres.statement_timeout_ms);
    let options = pool::with_startup_parameters(connector(&config.postgres)?);
    if sessions.is_some() {
        options.assume_no_pooler();
    }
    let checkout = Duration::from_millis(config.postgres.pool_checkout_timeout_ms);
    let generation = Generation::default();
    let open = |connections: u32, options: Connector, source| {
        Pool::with_source(options, Limits { connections, checkout, statement }, generation.clone(), source)
    };
    let schema = match sessions {
        Some(_) => SchemaStep::Skip,
        None if config.postgres.apply_schema => SchemaStep::Apply,
        None => SchemaStep::Verify,
    };
    let (of_main, of_claims) = sessions.map(|sessions| (sessions.main, sessions.claims)).unzip();
    let main = open(config.postgres.pool_size, options.clone(), of_main);
    let claims = open(config.postgres.claim_pool_size, options.options([("synchronous_commit", "off")]), of_claims);
    Ok(Pools { main, claims, generation, schema })
}

fn connector(postgres: &PostgresConfig) -> Result<Connector, StartError> {
    let url = postgres.database_url.as_ref().ok_or(StartError::NoDatabase)?;
    let source = match (&postgres.embedded_dir, postgres.is_url_generated) {
        (Some(_), _) => Source::Embedded,
        (None, true) => Source::Generated,
        (None, false) => Source::User,
    };
    let tls = TlsSettings {
        required: postgres.pg_use_ssl,
        root_cert_pem: postgres.root_cert_pem(),
        accept_any: !postgres.pg_ssl_reject_unauthorized,
        must_verify: postgres.is_verification_requested,
    };
    if tls.root_cert_pem.is_some() && tls.accept_any {
        tracing::warn!("REGENT_PG_SSL_REJECT_UNAUTHORIZED=false is ignored because REGENT_PG_SSL_ROOT_CERT is set");
    }
    Ok(Connector::new(url.expose(), source, tls)?)
}

/// Installs the process-wide metrics recorder. All brokers in one process share it.
fn install_metrics() -> Result<PrometheusHandle, StartError> {
    static HANDLE: OnceLock<Result<PrometheusHandle, String>> = OnceLock::new();
    let handle = HANDLE.get_or_init(|| {
        let mut builder = PrometheusBuilder::new();
        for metric in crate::metrics::ALL.iter().filter(|metric| metric.kind == Kind::Histogram) {
            let name = Matcher::Full(metric.name.to_owned());
            builder = builder.set_buckets_for_metric(name, metric.buckets).map_err(|error| error.to_string())?;
        }
        let handle = builder.install_recorder().map_err(|error| error.to_string())?;
        process::started();
        crate::metrics::register();
        Ok(handle)
    });
    handle.clone().map_err(StartError::Metrics)
}
