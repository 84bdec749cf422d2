//! From the pools to a broker that works. What passes by itself (a server that is away or only reads, another broker that
//! migrates) keeps nobody from serving: requests are answered 503, pushes are spooled, and it is tried again. Anything else ends
//! the process.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::timeout;

use super::{Pools, StartError, migrated};
use crate::broker::Broker;
use crate::broker::concurrency::memory::Memory;
use crate::broker::spool::Spool;
use crate::config::Config;
use crate::shutdown::Shutdown;
use crate::store::database::migrate::SchemaError;
use crate::supervisor::Supervisor;

/// Pause between two tries.
const AGAIN_AFTER: Duration = Duration::from_millis(500);
/// How long the first try may take before requests are answered without it: a migration, this broker's or another's, may have much to do.
const FIRST_TRY_MAX: Duration = Duration::from_secs(20);
/// How long a boot waits for its first heartbeat.
const REGISTRATION_MAX: Duration = Duration::from_secs(5);

/// What a boot works with.
#[derive(Clone)]
pub(super) struct Boot {
    pub(super) pools: Pools,
    pub(super) config: Config,
    pub(super) spool: Spool,
    pub(super) memory: Memory,
    pub(super) shutdown: Shutdown,
    pub(super) supervisor: Supervisor,
    /// Set when it is done.
    pub(super) broker: Arc<OnceLock<Broker>>,
}

/// Why the database cannot be used, once that is known.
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

/// How a try ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum End {
    /// It works, or never will.
    Known,
    /// Not now.
    Passing,
    /// Another broker migrates the database: that is soon over, as a rule.
    Locked,
}

impl Boot {
    /// Begins, and waits for the first try: a database that cannot be used is told before anybody is served. One that turns out
    /// so later begins the shutdown, and is left in what this answers.
    pub(super) async fn begin(self) -> Result<Failure, StartError> {
        let failure = Failure::default();
        let (tried, mut first) = watch::channel(false);
        let (supervisor, told) = (self.supervisor.clone(), failure.clone());
        supervisor.spawn("finish_boot", move |stop| {
            let (boot, tried, told) = (self.clone(), tried.clone(), told.clone());
            async move {
                while let Some(end) = stop.run_until_cancelled(boot.attempt(&told, &tried)).await {
                    if end != End::Locked {
                        tried.send_replace(true);
                    }
                    if end == End::Known || stop.run_until_cancelled(tokio::time::sleep(AGAIN_AFTER)).await.is_none() {
                        break;
                    }
                }
                Ok::<(), StartError>(())
            }
        });
        if timeout(FIRST_TRY_MAX, first.wait_for(|tried| *tried)).await.is_err() {
            tracing::warn!("the database is not ready yet; serving 503 until it is");
        }
        drop(first);
        failure.take().map_or(Ok(failure), Err)
    }

    async fn attempt(&self, failure: &Failure, tried: &watch::Sender<bool>) -> End {
        match self.open().await {
            Ok(broker) => {
                let _ = self.broker.set(broker);
                tracing::info!("the database is ready and the broker has booted");
                End::Known
            }
            Err(error @ StartError::Schema(SchemaError::Locked(_))) => {
                tracing::info!(%error, "waiting for the schema migration to finish");
                End::Locked
            }
            Err(error) if passes(&error) => {
                tracing::warn!(%error, "serving 503 until the database is available");
                End::Passing
            }
            Err(error) => {
                tracing::error!(%error, "FATAL: this database cannot be used");
                failure.set(error);
                // Else the start itself fails.
                if tried.is_closed() {
                    self.shutdown.begin();
                }
                End::Known
            }
        }
    }

    async fn open(&self) -> Result<Broker, StartError> {
        let store = migrated(&self.pools).await?;
        let stop = self.shutdown.soft().clone();
        let broker = Broker::start(store, &self.config, self.spool.clone(), self.memory.clone(), stop);
        // A mode that was on before this start is on from its first request.
        broker.maintenance().refresh().await?;
        broker.limits().read().await?;
        broker.maintenance().tenants().refresh().await?;
        // This comes after all steps that can fail, so that a failed boot leaves no registration.
        register(&broker).await;
        broker.work(&self.supervisor);
        Ok(broker)
    }
}

/// Sends the first heartbeat, because a change of mode waits only for registered brokers. Then reads the modes again, in case one has
/// changed before that. The background tasks repeat both steps, so a failure does not stop the boot.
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

fn passes(error: &StartError) -> bool {
    match error {
        StartError::Schema(SchemaError::NotNow(_) | SchemaError::ReadOnly(_)) => true,
        StartError::Store(error) => error.may_pass() || error.is_timeout(),
        _ => false,
    }
}
