//! Two brokers on one database, each behind a wire of its own, and what befalls them.

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use rand::Rng;
use rand::rngs::StdRng;

use super::plan::{Fault, Place, Plan, has_guarded_writes};
use super::story::Story;
use crate::faults::hanging_commits::{hold_commits, prepare_to_hold_commits};
use crate::harness::{Client, Cut, Database, Node, PATIENCE, Server, comes_true, random_pause};

/// Brokers that give up on a database before a test would, and whose background work is always about.
pub const SETTINGS: &[(&str, &str)] = &[
    ("QUEEN_STMT_TIMEOUT_MS", "2000"),
    ("REGENT_POOL_CHECKOUT_TIMEOUT_MS", "2000"),
    ("RETENTION_INTERVAL", "200"),
    ("QUEEN_ENCRYPTION_KEY", "000102030405060708090a0b0c0d0e0f101112131415161718191a1b1c1d1e1f"),
];

/// What makes a process see a clock that is far behind, but by less than the usual window, where the library for it is installed.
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

/// Where histories take place, one after the other.
pub struct Stage {
    pub db: Database,
    /// The server, if it is theirs alone.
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
        for broker in 0..if place == Place::Alone { 1 } else { 2 } {
            let mut settings = SETTINGS.to_vec();
            settings.push(("REGENT_GUARDED_WRITES", if has_guarded_writes(seed, broker) { "true" } else { "false" }));
            nodes.push(Node::start(&db, &settings).await);
        }
        prepare_to_hold_commits(&db).await;
        Stage { db, _server: server, nodes }
    }

    /// Every clock goes right at the beginning of a history.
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
    /// Lets the faults of a plan happen while clients work, and mends what each has broken.
    pub async fn suffer(&mut self, plan: &Plan, story: &Story) {
        let mut rng = plan.chance(4);
        for _ in 0..plan.faults.len() * 2 {
            random_pause(&mut rng, 0..200).await;
            let fault = plan.faults[rng.random_range(0..plan.faults.len())];
            let broker = rng.random_range(0..self.nodes.len());
            story.fault(broker, format!("{fault:?}"));
            self.strike(&mut rng, broker, fault).await;
            story.fault(broker, format!("{fault:?} is over"));
        }
    }

    async fn strike(&mut self, rng: &mut StdRng, broker: usize, fault: Fault) {
        let node = &mut self.nodes[broker];
        let Node { process, proxy: wire, .. } = node;
        match fault {
            Fault::CutBefore | Fault::CutAfter => {
                let cut = if fault == Fault::CutBefore { Cut::Before } else { Cut::After };
                let bytes: &[u8] = if rng.random_bool(0.5) { b"COMMIT" } else { b"" };
                // Several times: few statements are such that a cut matters.
                for _ in 0..8 {
                    if !wire.is_armed() {
                        wire.arm_after(cut, bytes, rng.random_range(0..if bytes.is_empty() { 12 } else { 3 }));
                    }
                    random_pause(rng, 2..125).await;
                }
                wire.disarm();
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
                    // Of an outside server this process is none of ours.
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
                    // The lock may not be had, or the server not be there.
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
                // Sometimes longer than a broker tries to learn the outcome.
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

    /// Does something to a server process that works for a broker: to one that is at it, if there is.
    async fn sessions(&self, what: &str) -> Vec<i32> {
        let sql = format!(
            "SELECT {what} FROM (SELECT pid FROM pg_stat_activity
                WHERE datname = current_database() AND pid <> pg_backend_pid() AND query NOT ILIKE 'LISTEN%'
                ORDER BY state = 'idle', random() LIMIT 1) s"
        );
        sqlx::query_scalar(sqlx::AssertSqlSafe(sql)).fetch_all(&self.db.pool).await.unwrap_or_default()
    }

    /// The end of what each broker wrote.
    pub fn logs(&self) -> String {
        self.nodes.iter().map(|node| node.process.log()).collect::<Vec<_>>().join("\n--\n")
    }
}
