//! Crossings: disruptions, such as a failover, that any randomized test can inject into its history (its sequence of
//! operations), whatever features it uses.
//!
//! A [`Deployment`] carries them out, independently of the test's model. Most histories need only
//! [`Deployment::cross`]. Otherwise the history updates its own model as follows:
//!
//! | Crossing | Effect on the model |
//! |---|---|
//! | [`Deployment::move_tenant`] | Leases end. Requests go to the new [`Deployment::clients`] and [`Deployment::db`]. |
//! | [`Deployment::restore`] | The imported queue equals the exported one, without its leases. |
//! | [`Deployment::stop_replication`], then [`Deployment::fail_over`] | Everything between the two calls is undone. |
//! | [`Deployment::jump_clock`], then [`Deployment::correct_clock`] | None, except that stored times are off by the jump. |
//! | [`Deployment::commit_late`] | The request takes effect, whatever its response says. |
//! | [`Deployment::stall_staging`] | Brokers learn late of the acks that applications commit from SQL. |

mod bystanders;
mod copied_timers;
mod plain;
mod state;

use std::cell::{Cell, RefCell};
use std::panic::AssertUnwindSafe;
use std::process::Stdio;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::{join_all, maybe_done};
use serde_json::json;
use sqlx::{AssertSqlSafe, Connection, Executor, PgConnection};
use tempfile::TempDir;
use tokio::sync::{Mutex, MutexGuard};
use tokio::task::block_in_place;

use super::{Client, Clock, Database, Node, PATIENCE, Pop, Server, Upstream, comes_true, eventually};
use bystanders::Bystanders;
pub use plain::PlainCrossing;
use state::State;

/// How long a waiting consumer may go without a message that can be delivered. A broker needs five seconds to notice that another
/// has died, and the rest allows for a loaded machine.
pub const DELIVERY_LIMIT: Duration = Duration::from_secs(15);
/// The size of a clock jump. It is far above [`DELIVERY_LIMIT`], so that work which waits for a wrong time shows as a stall. It is far
/// below the leases, delays and retention times of histories, so that none of those ends.
pub const JUMP_SECONDS: i64 = 240;

/// Stops the brokers' processing of staged rows at the next ack, while another session holds the advisory lock 7002. Reads are not blocked.
pub const STALLING_TRIGGER: &str = "
    CREATE OR REPLACE FUNCTION public.stall() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
      PERFORM pg_advisory_xact_lock_shared(7002); RETURN NULL; END $$;
    CREATE OR REPLACE TRIGGER stall BEFORE DELETE ON queen.staged_acks EXECUTE FUNCTION public.stall()";

/// The name of each cell and its number of brokers. A broker that is alone relies on its memory more than one with peers.
const CELLS: [(&str, usize); 2] = [("single", 1), ("pair", 2)];
const SERVER_SETTINGS: &str =
    "wal_level = replica\nmax_wal_senders = 4\nmax_connections = 100\nshared_buffers = 32MB\n";
/// A long run replaces its deployment after this many histories, because the server does not vacuum.
const HISTORIES_PER_DEPLOYMENT: usize = 25;

/// Two cells on a PostgreSQL server whose clock the test can set. One of the cells serves the default tenant.
pub struct Deployment {
    cells: Vec<TestCell>,
    serving: Cell<usize>,
    primary: RefCell<Server>,
    clock: Clock,
    /// The directory for the command line's saved connections and export files.
    home: TempDir,
}

struct TestCell {
    db: Database,
    nodes: Mutex<Vec<Node>>,
    clients: Vec<Client>,
}

/// A standby that no longer receives commits.
pub struct Standby(Server, Bystanders);

/// A database lock that is held until [`Stall::end`].
struct Stall(PgConnection);

impl Stall {
    async fn begin(db: &Database, lock: &'static str) -> Stall {
        let mut session = db.pool.acquire().await.unwrap().detach();
        session.execute("BEGIN").await.unwrap();
        session.execute(lock).await.unwrap();
        Stall(session)
    }

    async fn end(mut self) {
        self.0.execute("ROLLBACK").await.unwrap();
        self.0.close().await.unwrap();
    }
}

/// Brokers cannot read what applications commit from SQL until [`StagingStall::end`].
pub struct StagingStall<'a>(Stall, State, &'a [Client]);

impl StagingStall<'_> {
    pub async fn end(self) {
        let StagingStall(stall, state, clients) = self;
        stall.end().await;
        state.check(clients, "a late ack from SQL").await;
    }
}

/// The environment of a cell's first or second broker.
fn variables(clock: &Clock, nth: usize) -> Vec<(&str, &str)> {
    let mut variables =
        vec![("RUST_LOG", "warn"), ("REGENT_RETENTION_INTERVAL_MS", "200"), ("REGENT_TIMERS_PAUSE_MAX_MS", "200")];
    if nth == 0 {
        variables.extend(clock.variables());
    } else {
        // This broker keeps the true time. It fires one timer at a time, so its batches partly overlap those of the
        // first broker, as they would with a backlog of timers.
        variables.push(("REGENT_TIMERS_FIRE_BATCH", "1"));
    }
    variables
}

impl TestCell {
    async fn start(
        server: &Server,
        clock: &Clock,
        (name, count): (&str, usize),
        settings: &[(&str, &str)],
    ) -> TestCell {
        let db = Database::of(server, name).await;
        let mut nodes = Vec::new();
        for nth in 0..count {
            nodes.push(Node::start(&db, &[variables(clock, nth).as_slice(), settings].concat()).await);
        }
        let clients = nodes.iter().map(|node| node.process.client()).collect();
        TestCell { db, nodes: Mutex::new(nodes), clients }
    }
}

impl Deployment {
    async fn start(settings: &[(&str, &str)]) -> Deployment {
        let clock = Clock::new();
        let server = block_in_place(|| Server::with_clock(&clock, SERVER_SETTINGS));
        let cells = join_all(CELLS.map(|cell| TestCell::start(&server, &clock, cell, settings))).await;
        let (home, mut contexts) = (TempDir::new().unwrap(), json!({}));
        for ((name, _), cell) in CELLS.into_iter().zip(&cells) {
            contexts[name] = json!({ "url": format!("http://{}", cell.clients[0].address) });
        }
        std::fs::create_dir(home.path().join("regent")).unwrap();
        std::fs::write(home.path().join("regent/contexts.json"), json!({ "contexts": contexts }).to_string()).unwrap();
        Deployment { cells, serving: Cell::new(0), primary: RefCell::new(server), clock, home }
    }

    /// Runs one history for each seed, and then fails with the seeds and errors of all that failed. A history starts without queues, on
    /// one broker if its seed is even and on two otherwise.
    pub async fn run_histories(
        seeds: impl IntoIterator<Item = u64>,
        history: impl AsyncFn(&Deployment, u64) -> Result<(), String>,
    ) {
        Deployment::run_histories_with(&[], seeds, history).await;
    }

    /// Like [`Deployment::run_histories`], with these environment variables for every broker.
    pub async fn run_histories_with(
        settings: &[(&str, &str)],
        seeds: impl IntoIterator<Item = u64>,
        history: impl AsyncFn(&Deployment, u64) -> Result<(), String>,
    ) {
        let (mut reusable, mut failures) = (None, Vec::new());
        for (nth, seed) in seeds.into_iter().enumerate() {
            let deployment = match reusable.take().filter(|_| nth % HISTORIES_PER_DEPLOYMENT > 0) {
                Some(deployment) => deployment,
                None => Deployment::start(settings).await,
            };
            let run = AssertUnwindSafe(async {
                deployment.reset(seed as usize % CELLS.len()).await;
                history(&deployment, seed).await
            });
            let outcome = Box::pin(run).catch_unwind().await.unwrap_or_else(|panic| {
                Err(panic.downcast_ref::<String>().cloned().unwrap_or_else(|| "a panic".to_owned()))
            });
            match outcome {
                Ok(()) => reusable = Some(deployment),
                Err(error) => {
                    println!("REGENT_IT_SEED={seed}: {error}");
                    deployment.nodes().await.iter().for_each(|node| println!("broker log:\n{}", node.process.log()));
                    failures.push(format!("REGENT_IT_SEED={seed}: {error}"));
                }
            }
        }
        assert!(failures.is_empty(), "{failures:#?}");
    }

    async fn reset(&self, cell: usize) {
        for queue in self.db().queue_names().await {
            self.clients()[0].delete_queue(&queue).await;
        }
        // Retention would take the rows that the next history backdates for rows from the time of a wrong clock.
        for TestCell { db, .. } in &self.cells {
            db.execute("DELETE FROM queen.clock_corrections").await;
        }
        if self.serving.get() != cell {
            self.switch_cells().await;
        }
    }

    fn cell(&self) -> &TestCell {
        &self.cells[self.serving.get()]
    }

    /// The tenant's database. Use its pool, because its URLs do not follow a failover.
    pub fn db(&self) -> &Database {
        &self.cell().db
    }

    /// The URL of the tenant's database on the current primary.
    pub fn url(&self) -> String {
        self.primary.borrow().url(CELLS[self.serving.get()].0)
    }

    /// A client for each broker that serves the tenant.
    pub fn clients(&self) -> &[Client] {
        &self.cell().clients
    }

    /// The tenant's brokers, for a history that injects faults. Before a crossing begins or ends, drop the guard, end the faults and
    /// call [`Deployment::wait_until_served`].
    pub async fn nodes(&self) -> MutexGuard<'_, Vec<Node>> {
        self.cell().nodes.lock().await
    }

    /// Kills one of the tenant's brokers, and starts it again at the same address.
    pub async fn kill_broker(&self, nth: usize) {
        let mut nodes = self.nodes().await;
        let nth = nth % nodes.len();
        nodes[nth].process.kill();
        nodes[nth].restart().await;
    }

    /// Moves the tenant to the other cell with `regent move`.
    pub async fn move_tenant(&self) {
        let bystanders = Bystanders::begin(&self.clients()[0]).await;
        self.switch_cells().await;
        bystanders.check(self.clients(), "a move").await;
    }

    async fn switch_cells(&self) {
        let target = 1 - self.serving.get();
        let (to, _) = CELLS[target];
        self.command(&format!("move --tenant default --to {to} --max-hold 2m --route-command true --yes")).await;
        self.serving.set(target);
        self.wait_until_served().await;
    }

    /// Exports a queue and imports it as `name`. If that is its own name, the queue is deleted in between.
    pub async fn restore(&self, queue: &str, name: &str) {
        let state = State::store(&self.clients()[0]).await;
        self.export_and_import(queue, name).await;
        Box::pin(copied_timers::check(self, &state)).await;
        state.check(self.clients(), "an import").await;
    }

    async fn export_and_import(&self, queue: &str, name: &str) {
        self.command(&format!("export {queue} --output queue.jsonl")).await;
        if name == queue {
            // Deleting through each broker avoids a wait for their notifications.
            for client in self.clients() {
                client.delete_queue(queue).await;
            }
            self.command("import queue.jsonl").await;
        } else {
            self.command(&format!("import queue.jsonl --as {name}")).await;
        }
    }

    async fn command(&self, line: &str) {
        let binary = std::env::var_os("REGENT_IT_BROKER").unwrap_or_else(|| env!("CARGO_BIN_EXE_regent").into());
        let mut command = tokio::process::Command::new(binary);
        command.args(line.split(' ')).args(["--context", CELLS[self.serving.get()].0]).env_remove("REGENT_URL");
        command.current_dir(self.home.path()).env("XDG_CONFIG_HOME", self.home.path());
        let output = command.stdin(Stdio::null()).kill_on_drop(true).output().await.unwrap();
        assert!(output.status.success(), "regent {line}: {}", String::from_utf8_lossy(&output.stderr));
    }

    /// Returns a standby that has all commits so far, and gets no later one. Do not move the tenant before the failover.
    pub async fn stop_replication(&self) -> Standby {
        let mut bystanders = Bystanders::begin(&self.clients()[0]).await;
        let standby = block_in_place(|| self.primary.borrow().standby());
        let mut session = PgConnection::connect(&standby.url("postgres")).await.unwrap();
        let is_promoted: bool = sqlx::query_scalar("SELECT pg_promote()").fetch_one(&mut session).await.unwrap();
        assert!(is_promoted, "{}", standby.log());
        bystanders.state.write_unreplicated(&self.clients()[0]).await;
        Standby(standby, bystanders)
    }

    /// Stops the primary and routes all connections to the standby. The brokers keep running.
    pub async fn fail_over(&self, Standby(standby, bystanders): Standby) {
        let urls = CELLS.map(|(name, _)| standby.url(name));
        drop(self.primary.replace(standby));
        for (cell, url) in self.cells.iter().zip(urls) {
            // The server removes its socket after its last session has ended.
            let Upstream::Socket(socket) = cell.db.upstream() else { unreachable!("the server has no port") };
            eventually(3 * PATIENCE, async || !socket.exists()).await;
            cell.db.pool.set_connect_options(url.parse().unwrap());
            cell.nodes.lock().await.iter().for_each(|node| node.proxy.redirect(cell.db.upstream()));
        }
        self.wait_until_served().await;
        bystanders.check(self.clients(), "a failover").await;
        self.drop_restored_spools().await;
    }

    /// A broker replaces only the spool registration of its previous run, so a failover that loses two restarts brings
    /// back an older one. An operator would pass it to `regent move --ignore-spool`. Running brokers register again.
    async fn drop_restored_spools(&self) {
        let is_one_per_broker = async || {
            let count = sqlx::query_scalar::<_, i64>("SELECT count(*) FROM queen.spools").fetch_one(&self.db().pool);
            count.await.unwrap() == self.clients().len() as i64
        };
        self.db().execute("DELETE FROM queen.spools").await;
        eventually(3 * PATIENCE, is_one_per_broker).await;
    }

    /// Waits until every broker stores pushes without its spool, and serves pops.
    pub async fn wait_until_served(&self) {
        let push = json!({ "items": [{ "queue": "probe", "payload": 1 }] });
        for client in self.clients() {
            eventually(3 * PATIENCE, async || {
                client.pop_reply(&Pop::partition("probe", "Default")).await.status < 300
                    && client.get("/api/v1/status/buffers").await.json()["pending"] == 0
                    && client.post_json("/api/v1/push", &push).await.json()[0]["status"] == "queued"
            })
            .await;
        }
    }

    /// Sets the clock of the database, and of each cell's first broker, ahead or back by [`JUMP_SECONDS`].
    pub async fn jump_clock(&self, is_ahead: bool) {
        self.set_clock(if is_ahead { JUMP_SECONDS } else { -JUMP_SECONDS }, "a clock jump").await;
    }

    pub async fn correct_clock(&self) {
        self.set_clock(0, "a clock correction").await;
    }

    async fn set_clock(&self, seconds_ahead: i64, crossing: &str) {
        self.wait_for_clock_samples().await;
        // A clock that falls behind prolongs the running waits, so only later ones can be checked.
        if seconds_ahead < 0 {
            self.clock.set_ahead(seconds_ahead);
            self.wait_for_clock_samples().await;
        }
        let bystanders = Bystanders::begin(&self.clients()[0]).await;
        self.clock.set_ahead(seconds_ahead);
        // Until its next measurement, a broker dates spooled pushes by the old clock.
        let offsets = self.clients().iter().map(|client| client.wait_for_clock_offset(3 * PATIENCE));
        tokio::join!(bystanders.check(self.clients(), crossing), futures_util::future::join_all(offsets));
        self.wait_for_clock_samples().await;
    }

    /// Waits until the brokers have recorded the current time, because they can measure a jump only if it lasts until
    /// they read the clock.
    async fn wait_for_clock_samples(&self) {
        let is_current = "SELECT seen_at BETWEEN $1::timestamptz AND now() FROM queen.clock";
        for TestCell { db, .. } in &self.cells {
            let start: String = sqlx::query_scalar("SELECT now()::text").fetch_one(&db.pool).await.unwrap();
            let read = async || sqlx::query_scalar(is_current).bind(&start).fetch_optional(&db.pool).await.unwrap();
            let is_read = async || read().await == Some(true);
            eventually(3 * PATIENCE, is_read).await;
        }
    }

    /// Runs a request that writes to `table`. Its commit hangs, its broker loses the connection, `meanwhile` runs, and then the commit
    /// takes effect.
    pub async fn commit_late(&self, table: &str, request: impl Future, meanwhile: impl Future) {
        let db = self.db();
        let state = State::store(&self.clients()[0]).await;
        let trigger = format!(
            "CREATE FUNCTION hang() RETURNS trigger LANGUAGE plpgsql SET lock_timeout = 0 AS $$ BEGIN
               PERFORM pg_advisory_xact_lock_shared(7001); RETURN NULL; END $$;
             CREATE CONSTRAINT TRIGGER hang AFTER INSERT OR UPDATE OR DELETE ON queen.{table}
               DEFERRABLE INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION hang()"
        );
        db.pool.execute(AssertSqlSafe(trigger)).await.unwrap();
        let stall = Stall::begin(db, "SELECT pg_advisory_xact_lock(7001)").await;
        let hangs = "SELECT EXISTS (SELECT FROM pg_locks WHERE locktype = 'advisory' AND objid = 7001 AND NOT granted)";
        let mut request = Box::pin(maybe_done(request));
        tokio::select! {
            () = &mut request => panic!("the request committed nothing to {table}"),
            () = eventually(3 * PATIENCE, async || sqlx::query_scalar(hangs).fetch_one(&db.pool).await.unwrap()) => {}
        }
        self.nodes().await.iter().for_each(|node| node.proxy.cut_busy_connections());
        // A broker may wait for the outcome instead of giving up.
        let _ = tokio::time::timeout(Duration::from_secs(2), &mut request).await;
        meanwhile.await;
        stall.end().await;
        request.await;
        // This also waits for the commit, which holds a lock on the table.
        db.execute("DROP FUNCTION hang CASCADE").await;
        state.check(self.clients(), "a late commit").await;
    }

    /// Keeps the brokers from reading the acks that applications commit from SQL, as a large `queen.push_many` does. `queen.ack` still works.
    pub async fn stall_staging(&self) -> StagingStall<'_> {
        let state = State::store(&self.clients()[0]).await;
        self.db().execute(STALLING_TRIGGER).await;
        StagingStall(Stall::begin(self.db(), "SELECT pg_advisory_xact_lock(7002)").await, state, self.clients())
    }

    /// Blocks writes of messages while `cause` makes background work due, so that all brokers attempt that work concurrently.
    pub async fn race_brokers(&self, cause: impl Future) {
        let stall = Stall::begin(self.db(), "LOCK TABLE queen.log_partitions IN EXCLUSIVE MODE").await;
        cause.await;
        let brokers = self.clients().len() as i64;
        comes_true(Duration::from_secs(1), async || self.db().lock_waits("%").await >= brokers).await;
        stall.end().await;
    }
}
