//! The problems of the database and the brokers.

use std::time::{Duration, Instant};

use super::kind::{Kind, counted};
use crate::broker::admin::maintenance::{Maintenance, Mode};
use crate::broker::error::BrokerResult;
use crate::broker::limits::DiskSpace;
use crate::broker::spool::SpoolStats;
use crate::ids::TenantId;
use crate::input::size;
use crate::store::Store;
use crate::store::problems::Problem;

/// PostgreSQL is slow if [`PINGS`] trivial queries in a row each take longer than this.
const SLOW: Duration = Duration::from_millis(100);
const PINGS: usize = 3;

/// Each mode with the title and the effect of its problem.
const MODES: [(Mode, &str, &str); 5] = [
    (Mode::Push, "Push maintenance is on", "Push maintenance is on, so the brokers buffer new messages on disk."),
    (
        Mode::Pop,
        "Message delivery is paused",
        "Pop maintenance is on, so consumers receive no messages from any queue.",
    ),
    (Mode::Keys, "The key-value store is paused", "Keys can neither be read nor written."),
    (Mode::TimersSet, "Scheduling of timers is paused", "New timers are refused."),
    (Mode::TimersFire, "Timers are paused", "Timers that are due do not fire."),
];

pub(super) fn modes(maintenance: &Maintenance) -> Vec<Problem> {
    let problem = |(mode, title, found): (Mode, &str, &str)| {
        let request = match mode {
            Mode::Push => r#"maintenance {"enabled":false}"#,
            Mode::Pop => r#"maintenance/pop {"enabled":false}"#,
            Mode::Keys => r#"kv-timers {"kv":true}"#,
            Mode::TimersSet => r#"kv-timers {"timersSchedule":true}"#,
            Mode::TimersFire => r#"kv-timers {"timersFire":true}"#,
        };
        let problem = Kind::Maintenance.of_cell(title, title).explained(found, "When the maintenance is over, send:");
        Problem { command: format!("POST /api/v1/system/{request}"), ..problem }
    };
    MODES.into_iter().filter(|(mode, ..)| maintenance.is_on(*mode)).map(problem).collect()
}

pub(super) fn database_errors(errors: i64) -> Option<Problem> {
    (errors > 0).then(|| {
        let found = format!(
            "{} failed in the last 10 minutes. Each was retried or reported to its client.",
            counted(errors, "statement")
        );
        let problem = Kind::DatabaseErrors.of_cell("", "Database queries are failing");
        problem.explained(found, "See the logs of the brokers for the cause.").sized(errors, "errors in 10 min")
    })
}

pub(super) async fn slow_database(store: &Store, broker: &str) -> BrokerResult<Option<Problem>> {
    let mut fastest = Duration::MAX;
    for _ in 0..PINGS {
        let started = Instant::now();
        store.ping().await?;
        fastest = fastest.min(started.elapsed());
        if fastest <= SLOW {
            return Ok(None);
        }
    }
    let millis = fastest.as_millis() as i64;
    let found = format!("A trivial query takes {millis} ms on broker {broker}, including the wait for a connection.");
    let problem = Kind::DatabaseSlow.of_cell(broker, "PostgreSQL is responding slowly").sized(millis, "ms");
    Ok(Some(problem.explained(found, "Check the load of the database, the network and REGENT_POOL_SIZE.")))
}

pub fn database_unavailable(cause: &str) -> Problem {
    let remedy = "Check that PostgreSQL is running and accepts writes, and that REGENT_DATABASE_URL points to the primary server. \
                  Until then, pushes are buffered on the broker's disk, and pops fail.";
    let problem = Kind::DatabaseUnavailable.of_cell("", "PostgreSQL is unavailable");
    Problem { is_critical: true, ..problem.explained(format!("The broker cannot use PostgreSQL: {cause}"), remedy) }
}

/// The problem of a broker that waits at its start. `cause` names the brokers that it waits for.
pub fn older_brokers(cause: &str) -> Problem {
    let remedy = "Stop the older brokers, and this one starts by itself. Until then, it buffers pushes on its disk, and its pops fail.";
    let problem = Kind::DatabaseUnavailable.of_cell("", "An older broker is running");
    Problem {
        is_critical: true,
        ..problem.explained(format!("The broker is waiting to start, because {cause}."), remedy)
    }
}

pub(super) fn spool(spool: SpoolStats, broker: &str) -> Vec<Problem> {
    let (pending, files) = (spool.pending as i64, spool.failed_files as i64);
    let spooled = (pending > 0).then(|| {
        let found = format!("Broker {broker} has {} in its spool.", counted(pending, "message"));
        let remedy =
            "Keep the broker running. It stores them once PostgreSQL accepts them and push maintenance is off.";
        Kind::Spooled
            .of_cell(broker, "Pushed messages are buffered on disk")
            .explained(found, remedy)
            .sized(pending, "buffered")
    });
    let quarantined = (files > 0).then(|| {
        let found = format!(
            "Broker {broker} could not store some buffered messages, because their queue was deleted, PostgreSQL \
             rejected them, or their file was corrupt."
        );
        let remedy = "Inspect the files in the failed/ folder of its spool directory, and then remove them.";
        let unit = if files == 1 { "file" } else { "files" };
        Kind::Quarantined.of_cell(broker, "Messages are quarantined").explained(found, remedy).sized(files, unit)
    });
    spooled.into_iter().chain(quarantined).collect()
}

pub(super) fn full_tenant(tenant: TenantId) -> Problem {
    let problem = Kind::TenantFull.of_tenant(tenant, "", "The tenant's storage is full").explained(
        "Pushes are refused, because the tenant has reached its limit of stored bytes.",
        "Delete queues or messages, set retention, or have the operator raise the limit storedBytes.",
    );
    Problem { is_critical: true, ..problem }
}

impl DiskSpace {
    pub fn summary(&self) -> String {
        let [free, total, reserve] = [self.free(), self.total, self.reserve()].map(size::format);
        let when = if self.is_full() { "now".to_owned() } else { format!("below {reserve}") };
        format!("{free} of {total} are free. Pushes are refused {when}.")
    }
}

pub(super) fn disk(space: DiskSpace) -> Option<Problem> {
    space.is_low().then(|| {
        let problem =
            Kind::DiskFilling.of_cell("", "The database's disk is filling up").sized(space.free(), "bytes free");
        let remedy = "Delete queues or messages, set retention, or enlarge the disk.";
        Problem { is_critical: space.is_full(), ..problem.explained(space.summary(), remedy) }
    })
}
