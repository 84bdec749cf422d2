//! Whether a set-up is safe and quick, and what to do where it is not.

mod moves;
pub mod vacuum;

use std::time::{Duration, Instant};

use chrono::{TimeDelta, Utc};

use super::Console;
use crate::broker::error::BrokerResult;
use crate::broker::notify::peers::Peers;
use crate::process;
use crate::store::inspect::doctor::ServerSettings;

const MIB: i64 = 1 << 20;
/// Clocks of hosts that are kept in time differ by less.
const CLOCKS_MAX: TimeDelta = TimeDelta::seconds(1);
/// Each consumer that waits is an open file.
const FILES_MIN: u64 = 10_000;
/// Every commit waits for at least one round trip.
const ROUND_TRIP_MAX: Duration = Duration::from_millis(5);

/// How good something is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Severity {
    /// As it should be.
    Good,
    /// It works, but not as well as it could.
    Doubtful,
    /// Messages may be lost, or the broker may stop serving.
    Bad,
}

impl Severity {
    /// As it is written.
    pub fn name(self) -> &'static str {
        match self {
            Severity::Good => "good",
            Severity::Doubtful => "doubtful",
            Severity::Bad => "bad",
        }
    }
}

/// One thing that was looked at.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Finding {
    /// What.
    pub what: &'static str,
    /// How good it is.
    pub verdict: Severity,
    /// What was found.
    pub found: String,
    /// What to do; nothing if it is good.
    pub advice: String,
}

/// What is known besides the settings of the server.
struct Around {
    round_trip: Duration,
    clocks_differ: TimeDelta,
    connections_max: u32,
    files_max: u64,
    peers_alive: usize,
    peers_silent: Vec<String>,
}

impl Console {
    /// Looks at the database, at the other brokers and at this process.
    pub async fn examine(&self, peers: &Peers) -> BrokerResult<Vec<Finding>> {
        // The first may have to open a connection.
        self.store.ping().await?;
        let asked = Instant::now();
        self.store.ping().await?;
        let round_trip = asked.elapsed();
        let asked = Utc::now();
        let server = self.store.server_settings().await?;
        let answered = Utc::now();
        // The server read its clock some time between.
        let clocks_differ = if server.now < asked {
            asked - server.now
        } else if server.now > answered {
            server.now - answered
        } else {
            TimeDelta::zero()
        };
        let (alive, silent): (Vec<_>, Vec<_>) = peers.rows().await?.into_iter().partition(|peer| peer.is_alive);
        let around = Around {
            round_trip,
            clocks_differ,
            // Beside the pools one listens, and one looks for staged messages.
            connections_max: self.store.pool_max() + 2,
            files_max: process::open_files_max(),
            peers_alive: alive.len(),
            peers_silent: silent.into_iter().map(|peer| peer.name).collect(),
        };
        let mut findings = judge(&server, &around);
        findings.extend(vacuum::findings(&self.vacuum.look().await?));
        findings.extend(self.store.all_tenant_states().await?.iter().filter_map(moves::finding));
        Ok(findings)
    }

    /// Whether the database responds and is a primary server.
    pub async fn reaches_primary(&self) -> bool {
        matches!(self.store.is_standby().await, Ok(false))
    }

    /// What keeps vacuum from removing dead rows.
    pub fn vacuum(&self) -> &vacuum::VacuumWatch {
        &self.vacuum
    }
}

fn judge(server: &ServerSettings, around: &Around) -> Vec<Finding> {
    use Severity::{Bad, Doubtful, Good};
    let on = |is_on: bool| if is_on { "on" } else { "off" }.to_owned();
    let unless = |is_good: bool, otherwise: Severity| if is_good { Good } else { otherwise };
    let brokers = around.peers_alive as i64 + 1;
    let wanted = i64::from(around.connections_max) * brokers;
    let room = i64::from(server.max_connections) - wanted;
    let finding = |what, verdict, found, advice: &str| Finding {
        what,
        verdict,
        found,
        advice: if verdict == Good { String::new() } else { advice.to_owned() },
    };
    vec![
        finding(
            "PostgreSQL",
            unless(server.version >= 150_000 && !server.is_standby, Bad),
            format!(
                "{}.{}{}",
                server.version / 10_000,
                server.version % 10_000,
                if server.is_standby { " (standby server)" } else { "" }
            ),
            "Regent needs PostgreSQL 15 or newer and cannot run on a standby. Point DATABASE_URL at a primary server of a supported version.",
        ),
        finding(
            "encoding",
            unless(server.encoding == "UTF8", Doubtful),
            server.encoding.clone(),
            "Requests fail if a name, key or error message has a character outside this encoding. Dump the database and restore it into one with the encoding UTF8.",
        ),
        finding(
            "database latency",
            unless(around.round_trip <= ROUND_TRIP_MAX, Doubtful),
            format!("{:.1} ms per round trip", around.round_trip.as_secs_f64() * 1_000.0),
            "Every commit waits for a round trip to PostgreSQL. Run the broker closer to the database, or check whether the database is overloaded.",
        ),
        finding(
            "clocks",
            unless(around.clocks_differ <= CLOCKS_MAX, Doubtful),
            format!("broker and database clocks differ by {:.1} s", around.clocks_differ.as_seconds_f64()),
            "Synchronize the clocks of the broker and database hosts, for example with chrony or systemd-timesyncd. Timestamps sent by clients are compared with the database clock.",
        ),
        finding(
            "fsync",
            unless(server.fsync, Bad),
            on(server.fsync),
            "Set fsync = on in PostgreSQL. Without it, a crash of the database host can lose or corrupt messages that were confirmed as stored.",
        ),
        finding(
            "full_page_writes",
            unless(server.full_page_writes, Bad),
            on(server.full_page_writes),
            "Set full_page_writes = on in PostgreSQL, unless your file system prevents partial page writes. Without it, a crash can corrupt data.",
        ),
        finding(
            "autovacuum",
            unless(server.autovacuum, Bad),
            on(server.autovacuum),
            "Set autovacuum = on and track_counts = on in PostgreSQL. Every ack leaves a dead row, so tables grow without limit unless they are vacuumed.",
        ),
        finding(
            "connections",
            unless(room >= 3, Bad),
            format!(
                "{brokers} broker{} may open up to {wanted} connections; max_connections is {}, and {} are open now",
                if brokers == 1 { "" } else { "s" },
                server.max_connections,
                server.connections
            ),
            "Raise max_connections in PostgreSQL, or lower DB_POOL_SIZE on the brokers. Requests that cannot get a connection wait and then fail.",
        ),
        finding(
            "shared_buffers",
            unless(server.shared_buffers >= 128 * MIB, Doubtful),
            format!("{} MiB", server.shared_buffers / MIB),
            "Set shared_buffers to about a quarter of the database server's memory.",
        ),
        finding(
            "max_wal_size",
            unless(server.max_wal_size >= 1_024 * MIB, Doubtful),
            format!("{} MiB", server.max_wal_size / MIB),
            "Raise max_wal_size to 4GB or more. PostgreSQL starts a checkpoint whenever the WAL nears this size, so a low value slows writes under load.",
        ),
        finding(
            "indexes",
            unless(server.invalid_indexes.is_empty(), Bad),
            if server.invalid_indexes.is_empty() {
                "all valid".to_owned()
            } else {
                format!("invalid indexes: {}", server.invalid_indexes.join(", "))
            },
            "An index build was interrupted. Rebuild each invalid index with REINDEX INDEX CONCURRENTLY queen.<name>.",
        ),
        finding(
            "open files",
            unless(around.files_max >= FILES_MIN, Doubtful),
            format!("the limit is {}", around.files_max),
            "Raise the hard limit on open files (LimitNOFILE in systemd, or ulimit -Hn). Each long-polling consumer uses one file descriptor.",
        ),
        finding(
            "other brokers",
            unless(around.peers_silent.is_empty(), Doubtful),
            match around.peers_silent.as_slice() {
                [] => format!("{} online", around.peers_alive),
                silent => format!("{} online; no heartbeat from {}", around.peers_alive, silent.join(", ")),
            },
            "Unless you stopped these brokers on purpose, check that they are running and can reach the database. Leases granted by them expire automatically.",
        ),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_good_set_up_gets_no_advice_and_a_bad_one_is_told_what_to_do() {
        let good = ServerSettings {
            version: 170_002,
            max_connections: 100,
            fsync: true,
            full_page_writes: true,
            autovacuum: true,
            encoding: "UTF8".to_owned(),
            shared_buffers: 1_024 * MIB,
            max_wal_size: 4_096 * MIB,
            ..ServerSettings::default()
        };
        let mut around = Around {
            round_trip: Duration::from_micros(300),
            clocks_differ: TimeDelta::zero(),
            connections_max: 30,
            files_max: 1 << 20,
            peers_alive: 2,
            peers_silent: Vec::new(),
        };
        let bad = |server: &ServerSettings, around: &Around| {
            let all = judge(server, around);
            assert!(all.iter().all(|one| (one.verdict == Severity::Good) == one.advice.is_empty()));
            all.into_iter().filter(|one| one.verdict != Severity::Good).map(|one| one.what).collect::<Vec<_>>()
        };
        assert_eq!(bad(&good, &around), Vec::<&str>::new());
        around.peers_alive = 3;
        assert_eq!(bad(&good, &around), ["connections"]);
        around.peers_silent.push("b".to_owned());
        let careless = ServerSettings { fsync: false, invalid_indexes: vec!["x".to_owned()], ..good };
        assert_eq!(bad(&careless, &around), ["fsync", "connections", "indexes", "other brokers"]);
    }
}
