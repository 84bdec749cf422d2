//! The brokers and database of a history, and the injection of faults. Each broker reaches the database through its own
//! proxy.

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use rand::RngExt;
use rand::rngs::StdRng;

use super::plan::{Fault, Place, Plan, has_guarded_writes};
use super::story::Story;
use crate::faults::hanging_commits::{hold_commits, prepare_to_hold_commits};
use crate::harness::{Client, Cut, Database, Node, PATIENCE, Server, comes_true, eventually, random_pause};

/// Broker settings: database timeouts that expire before the test's own, frequent retention runs, and an encryption
/// key.
pub const SETTINGS: &[(&str, &str)] = &[
    ("QUEEN_STMT_TIMEOUT_MS", "2000"),
    ("REGENT_POOL_CHECKOUT_TIMEOUT_MS", "2000"),
    ("RETENTION_INTERVAL", "200"),
    ("QUEEN_ENCRYPTION_KEY", "000102030405060708090a0b0c0d0e0f101112131415161718191a1b1c1d1e1f"),
];

/// Environment variables that set a process's clock back by 50 minutes, which is less than the default deduplication
/// window. They are empty if libfaketime is not installed.
fn far_behind() -> Vec<(String, String)> {
    let found = std::fs::read_dir("/usr/lib").into_iter().flatten().flatten().map(|entry| entry.path());
    let library = found.map(|dir| dir.join("faketime/libfaketime.so.1")).find(|library| library.exists());
    let settings = |library: std::path::PathBuf| {
        let preload = ("LD_PRELOAD".to_owned(), library.display().to_string());
        vec![
            preload,
            ("FAKETIME".to_owned(), "-50m".to_owned()),
            ("FAKETIME_DONT_FAKE_MONOTONIC".to_owned(), "1".to_owned()),
        ]
    };
    library.map(settings).unwrap_or_default()
}

/// A database and its brokers, on which histories run one after another.
pub struct Stage {
    pub db: Database,
    /// The PostgreSQL server, unless the database is on the shared one.
    _server: Option<Server>,
    nodes: Vec<Node>,
}

impl Stage {
    pub async fn set(seed: u64) -> Stage {
        let place = Place::of(seed);
        let (db, server) = match place {
            Place::Crashing => {
                let settings = "synchronous_commit = on\nmax_connections = 60\nshared_buffers = 32MB\n";
                let server = tokio::task::spawn_blocking(|| Server::configured(settings)).await.unwrap();
                (Database::of(&server, "crashing").await, Some(server))
            }
            _ => (Database::migrated().await, None),
        };
        let mut nodes = Vec::new();
        let brokers = match place {
            Place::Alone => 1,
            Place::Crashing | Place::Usual => 2,
            Place::Three => 3,
        };
        for broker in 0..brokers {
            let mut settings = SETTINGS.to_vec();
            settings.push(("REGENT_GUARDED_WRITES", if has_guarded_writes(seed, broker) { "true" } else { "false" }));
            nodes.push(Node::start(&db, &settings).await);
        }
        prepare_to_hold_commits(&db).await;
        Stage { db, _server: server, nodes }
    }

    /// Restarts any broker whose clock was set back, so that each history begins with correct clocks.
    pub async fn set_clocks(&mut self) {
        for node in self.nodes.iter_mut().filter(|node| !node.overrides.is_empty()) {
            node.process.terminate();
            node.overrides.clear();
            node.restart().await;
        }
    }

    pub fn clients(&self) -> Vec<Client> {
        self.nodes.iter().map(|node| node.process.client()).collect()
    }

    pub fn cell(&mut self) -> FaultyCell<'_> {
        FaultyCell { db: &self.db, nodes: &mut self.nodes }
    }
}

/// The database and brokers that faults are injected into.
pub struct FaultyCell<'a> {
    pub db: &'a Database,
    pub nodes: &'a mut [Node],
}

impl FaultyCell<'_> {
    /// Injects the faults of a plan one at a time while the clients work, and ends each fault before the next.
    pub async fn suffer(&mut self, plan: &Plan, story: &Story) {
        let mut rng = plan.chance(4);
        let is_lossy = Place::of(plan.seed) == Place::Three;
        for nth in 0..plan.faults.len() * 2 {
            if is_lossy {
                self.nodes.iter().for_each(|node| node.proxy.swallow(20));
            }
            random_pause(&mut rng, 0..200).await;
            let fault = plan.faults[if is_lossy && nth == 0 { 0 } else { rng.random_range(0..plan.faults.len()) }];
            let broker = rng.random_range(0..self.nodes.len());
            story.fault(broker, format!("{fault:?}"));
            let before = self.nodes[broker].proxy.faults_fired();
            self.strike(&mut rng, broker, fault).await;
            story.fault(
                broker,
                match self.nodes[broker].proxy.faults_fired() - before {
                    0 => format!("{fault:?} is over"),
                    cuts => format!("{fault:?} is over after {cuts} cuts"),
                },
            );
        }
    }

    async fn strike(&mut self, rng: &mut StdRng, broker: usize, fault: Fault) {
        let node = &mut self.nodes[broker];
        let Node { process, proxy: wire, .. } = node;
        match fault {
            Fault::CutBefore | Fault::CutAfter => {
                let cut = if fault == Fault::CutBefore { Cut::Before } else { Cut::After };
                let bytes: &[u8] = if rng.random_bool(0.5) { b"COMMIT" } else { b"" };
                let before = wire.faults_fired();
                // Cut several times, because a cut matters for only a few statements.
                for _ in 0..8 {
                    if !wire.is_armed() {
                        wire.arm_after(cut, bytes, rng.random_range(0..if bytes.is_empty() { 12 } else { 3 }));
                    }
                    random_pause(rng, 2..125).await;
                }
                if wire.disarm() && wire.faults_fired() == before {
                    // The broker has sent few statements. Its background tasks soon send another.
                    wire.arm(cut, b"");
                    eventually(3 * PATIENCE, async || !wire.is_armed()).await;
                }
            }
            Fault::Outage => {
                wire.go_down();
                random_pause(rng, 10..500).await;
                wire.come_back();
            }
            Fault::Standstill => {
                wire.hold();
                random_pause(rng, 20..1_000).await;
                wire.flow();
            }
            Fault::Cancel => self.at_sessions("pg_cancel_backend(pid)").await,
            Fault::EndSession => self.at_sessions("pg_terminate_backend(pid)").await,
            Fault::PauseSession => {
                for pid in self.sessions("pid").await {
                    // With an external server, this id does not belong to a process that the tests started.
                    let pid = Pid::from_raw(pid);
                    if kill(pid, Signal::SIGSTOP).is_ok() {
                        random_pause(rng, 10..500).await;
                        let _ = kill(pid, Signal::SIGCONT);
                    }
                }
            }
            Fault::PauseBroker => {
                process.signal(Signal::SIGSTOP);
                random_pause(rng, 30..1_500).await;
                process.signal(Signal::SIGCONT);
            }
            Fault::KillBroker => {
                process.kill();
                random_pause(rng, 10..500).await;
                node.restart().await;
            }
            Fault::RestartBroker | Fault::ClockBack => {
                process.terminate();
                if fault == Fault::ClockBack {
                    node.overrides = far_behind();
                }
                node.restart().await;
            }
            Fault::CrashServer => {
                for pid in self.sessions("pid").await {
                    let _ = kill(Pid::from_raw(pid), Signal::SIGKILL);
                }
                let is_back = || async { sqlx::query("SELECT 1").execute(&self.db.pool).await.is_ok() };
                comes_true(PATIENCE, is_back).await;
            }
            Fault::Lag => {
                wire.lag(true);
                random_pause(rng, 40..2_000).await;
                wire.lag(false);
            }
            Fault::FailAtTables => {
                for table in ["log_txns", "log_segments", "log_consumers"] {
                    // The lock may time out, or the server may be unavailable.
                    let _ = self.fail_at(table, rng).await;
                }
            }
            Fault::HangCommits => {
                // The server may be recovering from a crash.
                let Ok(holder) = hold_commits(self.db).await else { return };
                random_pause(rng, 10..500).await;
                wire.go_down();
                random_pause(rng, 40..2_000).await;
                wire.come_back();
                // Sometimes hold the commits for longer than a broker tries to find out their outcome.
                let length = if rng.random_ratio(1, 3) { 5_500..6_500 } else { 10..500 };
                random_pause(rng, length).await;
                let _ = holder.rollback().await;
            }
            Fault::Deafness => {
                wire.swallow(60);
                random_pause(rng, 20..1_000).await;
                wire.swallow(0);
            }
        }
    }

    async fn fail_at(&self, table: &str, rng: &mut StdRng) -> sqlx::Result<()> {
        let mut lock = self.db.pool.begin().await?;
        sqlx::query("SET LOCAL lock_timeout = '500ms'").execute(&mut *lock).await?;
        sqlx::query(sqlx::AssertSqlSafe(format!("LOCK TABLE queen.{table}"))).execute(&mut *lock).await?;
        random_pause(rng, 5..250).await;
        let end = "SELECT pg_terminate_backend(pid) FROM pg_stat_activity
                    WHERE pg_backend_pid() = ANY (pg_blocking_pids(pid))";
        sqlx::query(end).execute(&mut *lock).await?;
        lock.rollback().await
    }

    async fn at_sessions(&self, what: &str) {
        self.sessions(&format!("CASE WHEN {what} THEN pid END")).await;
    }

    /// Evaluates the SQL expression `what` for one random backend of this database, preferring one that is not idle.
    /// `LISTEN` sessions are left out.
    async fn sessions(&self, what: &str) -> Vec<i32> {
        let sql = format!(
            "SELECT {what} FROM (SELECT pid FROM pg_stat_activity
                WHERE datname = current_database() AND pid <> pg_backend_pid() AND query NOT ILIKE 'LISTEN%'
                ORDER BY state = 'idle', random() LIMIT 1) s"
        );
        sqlx::query_scalar(sqlx::AssertSqlSafe(sql)).fetch_all(&self.db.pool).await.unwrap_or_default()
    }

    /// The last lines of each broker's log.
    pub fn logs(&self) -> String {
        self.nodes.iter().map(|node| node.process.log()).collect::<Vec<_>>().join("\n--\n")
    }
}
