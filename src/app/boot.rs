//! Migrates the database and starts the broker, with retries.
//!
//! A transient problem (PostgreSQL is unreachable or read-only, another broker is migrating, or one that is too old is
//! running) does not stop the HTTP server: requests get a 503 and pushes are spooled until an attempt succeeds. Any
//! other error ends the process.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::timeout;

use super::{Pools, StartError, migrated};
use crate::broker::Broker;
use crate::broker::concurrency::memory::Memory;
use crate::broker::reports::problems::{Problem, database_unavailable, older_brokers};
use crate::broker::spool::Spool;
use crate::config::Config;
use crate::shutdown::Shutdown;
use crate::store::database::migrate::SchemaError;
use crate::supervisor::Supervisor;

const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// How long startup waits for the first attempt to open the database. Then the HTTP server starts anyway, as migrations
/// can be slow.
const FIRST_TRY_MAX: Duration = Duration::from_secs(20);
/// How long startup waits for this broker's first heartbeat to be written to the database.
const REGISTRATION_MAX: Duration = Duration::from_secs(5);

#[derive(Clone)]
pub(super) struct Boot {
    pub(super) pools: Pools,
    pub(super) config: Config,
    pub(super) spool: Spool,
    pub(super) memory: Memory,
    pub(super) shutdown: Shutdown,
    pub(super) supervisor: Supervisor,
    /// Empty until the database has been opened and the broker has started.
    pub(super) broker: Arc<OnceLock<Broker>>,
    /// Why the last attempt failed, for `regent doctor`.
    pub(super) obstacle: Arc<Mutex<Problem>>,
}

/// Holds the error that startup ran into, if the database turned out to be permanently unusable.
#[derive(Clone, Debug, Default)]
pub(super) struct Failure(Arc<Mutex<Option<StartError>>>);

impl Failure {
    pub(super) fn take(&self) -> Option<StartError> {
        self.0.lock().take()
    }

    fn set(&self, error: StartError) {
        *self.0.lock() = Some(error);
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum AttemptOutcome {
    /// The broker has started, or the error is permanent. No further attempt follows.
    Final,
    Transient,
    /// Another broker is migrating the database, which usually ends soon.
    Locked,
}

impl Boot {
    /// Spawns a task that opens the database and starts the broker, with retries. Waits for the first attempt, so that
    /// an unusable database is reported before any request is served. If a later attempt fails permanently, the task
    /// begins the shutdown and stores the error in the returned [`Failure`].
    pub(super) async fn begin(self) -> Result<Failure, StartError> {
        if let Some(url) = &self.config.postgres.database_url {
            self.spool.identity().recall(url.expose());
        }
        let failure = Failure::default();
        let (tried, mut first) = watch::channel(false);
        self.spawn_attempts(tried, failure.clone());
        if timeout(FIRST_TRY_MAX, first.wait_for(|tried| *tried)).await.is_err() {
            tracing::warn!("the database is not ready yet; serving 503 until it is");
        }
        drop(first);
        failure.take().map_or(Ok(failure), Err)
    }

    /// Not `async`, because the binary would then compile the whole boot sequence a second time.
    fn spawn_attempts(self, tried: watch::Sender<bool>, reported: Failure) {
        self.supervisor.clone().spawn("finish_boot", move |stop| {
            let (boot, tried, reported) = (self.clone(), tried.clone(), reported.clone());
            async move {
                while let Some(end) = stop.run_until_cancelled(boot.attempt(&reported, &tried)).await {
                    if end != AttemptOutcome::Locked {
                        tried.send_replace(true);
                    }
                    if end == AttemptOutcome::Final
                        || stop.run_until_cancelled(tokio::time::sleep(RETRY_INTERVAL)).await.is_none()
                    {
                        break;
                    }
                }
                Ok::<(), StartError>(())
            }
        });
    }

    async fn attempt(&self, failure: &Failure, tried: &watch::Sender<bool>) -> AttemptOutcome {
        let opened = self.open().await;
        let is_new_obstacle = opened.as_ref().is_err_and(|error| self.record_obstacle(error));
        match opened {
            Ok(broker) => {
                let _ = self.broker.set(broker);
                tracing::info!("the database is ready and the broker has booted");
                AttemptOutcome::Final
            }
            Err(error @ StartError::Schema(SchemaError::Locked(_))) => {
                tracing::info!(%error, "waiting for the schema migration to finish");
                AttemptOutcome::Locked
            }
            Err(StartError::Schema(error @ SchemaError::OlderBrokers(_))) => {
                // This wait can last for hours, so it is not logged at every attempt.
                if is_new_obstacle {
                    tracing::warn!(%error, "serving 503 until the older brokers have stopped");
                }
                AttemptOutcome::Transient
            }
            Err(error) if is_transient(&error) => {
                tracing::warn!(%error, "serving 503 until the database is available");
                AttemptOutcome::Transient
            }
            Err(error) => {
                tracing::error!(%error, "FATAL: this database cannot be used");
                failure.set(error);
                // If `Boot::begin` has already returned, it cannot report this error, so shut down from here.
                if tried.is_closed() {
                    self.shutdown.begin();
                }
                AttemptOutcome::Final
            }
        }
    }

    /// Returns whether the obstacle differs from the one before.
    fn record_obstacle(&self, error: &StartError) -> bool {
        let problem = match error {
            StartError::Schema(error @ SchemaError::OlderBrokers(_)) => older_brokers(&error.to_string()),
            error => database_unavailable(&error.to_string()),
        };
        let mut obstacle = self.obstacle.lock();
        std::mem::replace(&mut *obstacle, problem).found != obstacle.found
    }

    async fn open(&self) -> Result<Broker, StartError> {
        let store = migrated(&self.pools).await?;
        // The broker derives some of its limits from the pool sizes.
        store.fit_pools_at_boot().await?;
        self.spool.identify_database(&store, &mut *self.spool.files().await).await?;
        let stop = self.shutdown.soft().clone();
        let broker = Broker::start(store, &self.config, self.spool.clone(), self.memory.clone(), stop);
        // Load the maintenance switches (such as paused pops) now, so that they apply to the first request.
        broker.maintenance().refresh().await?;
        broker.key_record().compare().await?;
        broker.limits().read().await?;
        broker.limits().queue_sizes().exchange().await?;
        broker.maintenance().tenants().refresh().await?;
        // Announce this broker to its peers last, so that a failed start is never listed as a live broker.
        register(&broker).await;
        broker.work(&self.supervisor);
        Ok(broker)
    }
}

/// Writes this broker's first heartbeat, because a change of maintenance mode waits only for brokers that have one.
/// Then reloads the modes, which may have changed just before. Background tasks repeat both steps, so a failure is only
/// logged.
async fn register(broker: &Broker) {
    let steps = async {
        broker.peers().heartbeat().await?;
        broker.maintenance().refresh().await
    };
    match timeout(REGISTRATION_MAX, steps).await {
        Ok(Ok(())) => {}
        Ok(Err(error)) => tracing::warn!(%error, "could not register this broker; will retry"),
        Err(_) => tracing::warn!("registering this broker timed out; will retry"),
    }
}

fn is_transient(error: &StartError) -> bool {
    match error {
        StartError::Schema(SchemaError::Unavailable(_) | SchemaError::ReadOnly(_)) => true,
        StartError::Store(error) => error.may_succeed_later() || error.is_timeout(),
        _ => false,
    }
}
