//! The checks behind `regent doctor`: they find unsafe or slow configurations and advise how to fix them.

mod clock;
mod page_images;
mod problems;

use std::time::{Duration, Instant};

use chrono::{TimeDelta, Utc};

use super::Console;
use crate::broker::error::BrokerResult;
use crate::broker::limits::DiskSpace;
use crate::broker::notify::peers::Peers;
use crate::broker::reports::problems::{Problem, database_unavailable};
use crate::process;
use crate::store::check::{DatabaseCheck, POOL_SIZES_MIN, UNPOOLED_CONNECTIONS, VERSION_MIN};
use crate::store::inspect::doctor::ServerSettings;
pub use problems::{Diagnosis, diagnosis};

const MIB: i64 = 1 << 20;
/// The largest acceptable difference between the clocks of the broker and the database.
const CLOCK_SKEW_MAX: TimeDelta = TimeDelta::seconds(1);
/// The lowest recommended open-file limit. Each long-polling consumer uses one file descriptor.
const FILES_MIN: u64 = 10_000;
/// The highest acceptable latency to the database. Every commit waits for at least one round trip.
const ROUND_TRIP_MAX: Duration = Duration::from_millis(5);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case", const_into_str)]
pub enum Severity {
    Good,
    /// The broker works, but performance or reliability may suffer.
    Doubtful,
    /// Messages may be lost, or the broker may stop serving.
    Bad,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Finding {
    /// The name of the check.
    pub what: &'static str,
    pub verdict: Severity,
    pub found: String,
    /// How to fix the problem. Empty if the verdict is `Good`.
    pub advice: String,
}

/// Facts about this broker and its peers that `regent doctor` checks, besides PostgreSQL's settings.
struct Environment {
    round_trip: Duration,
    clock_skew: TimeDelta,
    connections_max: u32,
    lagging_sequences: Vec<String>,
    files_max: u64,
    peers_alive: usize,
    peers_silent: Vec<String>,
}

impl Console {
    /// Checks the database, the other brokers and this process, and adds the list of problems.
    pub async fn examine(&self, peers: &Peers, disk: Option<DiskSpace>) -> BrokerResult<Vec<Diagnosis>> {
        // The first ping may have to open a connection, so only the second is timed.
        if let Err(error) = self.store.ping().await {
            let since = self.problems.outage().and_then(|outage| outage.since);
            return Ok(vec![diagnosis(Problem { since, ..database_unavailable(&self.store.cause_of(&error)) })]);
        }
        let asked = Instant::now();
        self.store.ping().await?;
        let round_trip = asked.elapsed();
        let asked = Utc::now();
        let server = self.store.server_settings().await?;
        let responded = Utc::now();
        // The server read its clock at some point between the request and the response.
        let clock_skew = if server.now < asked {
            asked - server.now
        } else if server.now > responded {
            server.now - responded
        } else {
            TimeDelta::zero()
        };
        let (alive, silent): (Vec<_>, Vec<_>) = peers.rows().await?.into_iter().partition(|peer| peer.is_alive);
        let environment = Environment {
            round_trip,
            clock_skew,
            connections_max: self.store.configured_pool_max() + UNPOOLED_CONNECTIONS,
            lagging_sequences: self.store.lagging_sequences().await?,
            files_max: process::open_files_max(),
            peers_alive: alive.len(),
            peers_silent: silent.into_iter().map(|peer| peer.name).collect(),
        };
        let mut findings = run_checks(&self.store.check().await?, &server, &environment);
        if disk.is_some() {
            // The embedded database's WAL is sized to its disk.
            findings.retain(|finding| finding.what != "max_wal_size" || finding.verdict == Severity::Good);
        } else {
            findings.push(page_images::check(&self.store.page_images().await?, server.max_wal_size));
        }
        findings.push(clock::finding(&self.store.future_times().await?));
        self.problems.check_now().await;
        let listed = problems::findings(&self.problems, disk).await?;
        Ok(findings.into_iter().map(|finding| (finding, None)).chain(listed).collect())
    }

    /// Whether the database responds and accepts writes.
    pub async fn can_write(&self) -> bool {
        self.store.check().await.is_ok_and(|database| database.read_only_reason().is_none())
    }
}

fn run_checks(database: &DatabaseCheck, server: &ServerSettings, environment: &Environment) -> Vec<Finding> {
    [check_database(database, environment), check_resources(database, server, environment)].concat()
}

fn finding(what: &'static str, verdict: Severity, found: String, advice: &str) -> Finding {
    Finding { what, verdict, found, advice: if verdict == Severity::Good { String::new() } else { advice.to_owned() } }
}

fn unless(is_good: bool, otherwise: Severity) -> Severity {
    if is_good { Severity::Good } else { otherwise }
}

/// Checks that the database suits the broker, and keeps its data safe.
fn check_database(database: &DatabaseCheck, environment: &Environment) -> Vec<Finding> {
    use Severity::{Bad, Doubtful};
    let on = |is_on: bool| if is_on { "on" } else { "off" }.to_owned();
    let is_vacuumed = database.is_on("autovacuum") && database.is_on("track_counts");
    vec![
        finding(
            "PostgreSQL",
            unless(database.version >= VERSION_MIN && !database.is_standby, Bad),
            format!(
                "{}.{}{}",
                database.version / 10_000,
                database.version % 10_000,
                if database.is_standby { " (standby server)" } else { "" }
            ),
            "Regent needs PostgreSQL 15 or newer and cannot run on a standby. Point DATABASE_URL at a primary server of a supported version.",
        ),
        finding(
            "writes",
            unless(database.read_only_reason().is_none(), Bad),
            database.read_only_reason().unwrap_or("accepted").to_owned(),
            "Pushes are buffered on the broker's disk, and pops fail. Connect to the primary server, or turn default_transaction_read_only off. Some providers turn it on when the disk is full.",
        ),
        finding(
            "encoding",
            unless(database.is_utf8(), Doubtful),
            database.encoding.clone(),
            "Requests fail if a name, key or error message has a character outside this encoding. Dump the database and restore it into one with the encoding UTF8.",
        ),
        finding(
            "database latency",
            unless(environment.round_trip <= ROUND_TRIP_MAX, Doubtful),
            format!("{:.1} ms per round trip", environment.round_trip.as_secs_f64() * 1_000.0),
            "Every commit waits for a round trip to PostgreSQL. Run the broker closer to the database, or check whether the database is overloaded.",
        ),
        finding(
            "clocks",
            unless(environment.clock_skew <= CLOCK_SKEW_MAX, Doubtful),
            format!("broker and database clocks differ by {:.1} s", environment.clock_skew.as_seconds_f64()),
            "Synchronize the clocks of the broker and database hosts, for example with chrony or systemd-timesyncd. Timestamps sent by clients are compared with the database clock.",
        ),
        finding(
            "fsync",
            unless(database.is_on("fsync"), Bad),
            on(database.is_on("fsync")),
            "Set fsync = on in PostgreSQL. Without it, a crash of the database host can lose or corrupt messages that were confirmed as stored.",
        ),
        finding(
            "full_page_writes",
            unless(database.is_on("full_page_writes"), Bad),
            on(database.is_on("full_page_writes")),
            "Set full_page_writes = on in PostgreSQL, unless your file system prevents partial page writes. Without it, a crash can corrupt data.",
        ),
        finding(
            "autovacuum",
            unless(is_vacuumed, Bad),
            on(is_vacuumed),
            "Set autovacuum = on and track_counts = on in PostgreSQL. Every ack leaves a dead row, so tables grow without limit unless they are vacuumed.",
        ),
    ]
}

/// Checks what the brokers need in order to serve their load.
fn check_resources(database: &DatabaseCheck, server: &ServerSettings, environment: &Environment) -> Vec<Finding> {
    use Severity::{Bad, Doubtful};
    let brokers = environment.peers_alive as i64 + 1;
    let wanted = i64::from(environment.connections_max) * brokers;
    let has_minimum = database.pooled_share(brokers) >= i64::from(POOL_SIZES_MIN.0 + POOL_SIZES_MIN.1);
    vec![
        finding(
            "connections",
            unless(wanted <= database.connection_limit, if has_minimum { Doubtful } else { Bad }),
            format!(
                "{brokers} broker{} may open up to {wanted} connections; {} allows {}, and {} are free now",
                if brokers == 1 { "" } else { "s" },
                database.connection_limit_name,
                database.connection_limit,
                database.free_connections.max(0)
            ),
            "The brokers use smaller pools than configured, and each needs at least 5 connections. Raise the limit, run fewer brokers, or lower REGENT_POOL_SIZE.",
        ),
        finding(
            "sequences",
            unless(environment.lagging_sequences.is_empty(), Bad),
            match environment.lagging_sequences.as_slice() {
                [] => "ahead of the stored values".to_owned(),
                lagging => format!("behind the stored values: {}", lagging.join(", ")),
            },
            "Restart a broker, which advances the sequences. Its role needs the UPDATE privilege on them.",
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
            unless(environment.files_max >= FILES_MIN, Doubtful),
            format!("the limit is {}", environment.files_max),
            "Raise the hard limit on open files (LimitNOFILE in systemd, or ulimit -Hn). Each long-polling consumer uses one file descriptor.",
        ),
        finding(
            "other brokers",
            unless(environment.peers_silent.is_empty(), Doubtful),
            match environment.peers_silent.as_slice() {
                [] => format!("{} online", environment.peers_alive),
                silent => format!("{} online; no heartbeat from {}", environment.peers_alive, silent.join(", ")),
            },
            "Unless you stopped these brokers on purpose, check that they are running and can reach the database. Leases granted by them expire automatically.",
        ),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_bad_configuration_gets_advice() {
        let good = DatabaseCheck {
            version: 170_002,
            connection_limit: 97,
            encoding: "UTF8".to_owned(),
            ..DatabaseCheck::default()
        };
        let server =
            ServerSettings { shared_buffers: 1_024 * MIB, max_wal_size: 4_096 * MIB, ..ServerSettings::default() };
        let mut environment = Environment {
            round_trip: Duration::from_micros(300),
            clock_skew: TimeDelta::zero(),
            connections_max: 30,
            lagging_sequences: Vec::new(),
            files_max: 1 << 20,
            peers_alive: 2,
            peers_silent: Vec::new(),
        };
        let bad = |database: &DatabaseCheck, server: &ServerSettings, environment: &Environment| {
            let all = run_checks(database, server, environment);
            assert!(all.iter().all(|one| (one.verdict == Severity::Good) == one.advice.is_empty()));
            all.into_iter().filter(|one| one.verdict != Severity::Good).map(|one| one.what).collect::<Vec<_>>()
        };
        assert_eq!(bad(&good, &server, &environment), Vec::<&str>::new());
        environment.peers_alive = 3;
        assert_eq!(bad(&good, &server, &environment), ["connections"]);
        environment.peers_silent.push("b".to_owned());
        let careless = DatabaseCheck { disabled_settings: vec!["fsync".to_owned()], ..good };
        let server = ServerSettings { invalid_indexes: vec!["x".to_owned()], ..server };
        assert_eq!(bad(&careless, &server, &environment), ["fsync", "connections", "indexes", "other brokers"]);
    }
}
