//! Runs the phases of a tenant move by calling the HTTP API of a broker in each cell.
//!
//! The phases are: copy the data, hold (pause) the tenant's writes and copy the rest, verify, switch the route, and
//! clean up. Each cell records its progress in the tenant's row of `queen.tenant_states`. The command keeps no state of
//! its own, so any run can continue or abort an earlier one.

use std::io::Write as _;
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout, timeout_at};
use uuid::Uuid;

use super::cell::{Cell, is_conflict};
use super::route::Route;
use crate::cli::output::{CliResult, Failure, note};
use crate::cli::transfer::signals::Signals;
use crate::cli::transfer::sync::{Copier, Pass};

/// The maximum number of copying rounds in one attempt to catch up with the tenant's writes in the source cell.
const PASSES_MAX: u32 = 10;
/// The maximum number of attempts to pause the tenant's writes and copy the last changes.
const HOLDS_MAX: u32 = 5;
/// The maximum number of times that copying is restarted after a transient error.
const RESTARTS_MAX: u32 = 30;
/// The delay before a failed tenant move is retried. It lets clients resend writes that were refused meanwhile.
const RESTART_PAUSE: Duration = Duration::from_secs(2);
/// How long a tenant move waits for a blocking problem in the source cell to clear, such as a broker that is down.
const OBSTACLES_MAX: Duration = Duration::from_secs(30);
/// How long a problem that blocks a tenant move must last before it is printed. After a database failover, running
/// brokers briefly appear to be down.
const OBSTACLES_QUIET: Duration = Duration::from_secs(8);
/// The part of `--max-hold` (the longest pause of a tenant's writes) that copying may not use. It is left for switching
/// the route or resuming writes, and for a client's retry delay after a `429` (up to 1.2 s).
const HOLD_RESERVE: Duration = Duration::from_secs(2);
/// The timeout of the request that resumes a tenant's paused writes. If it fails, the pause expires by itself.
const RELEASE_MAX: Duration = Duration::from_secs(3);
/// How long the source keeps responding with `429` after the route is switched, for requests that were already in
/// flight.
const IN_FLIGHT_GRACE: Duration = Duration::from_secs(1);
const PROGRESS_EVERY: Duration = Duration::from_secs(5);
const ROUTE_ATTEMPTS: u32 = 3;

/// Prints a progress line to standard error.
fn phase(text: &str) {
    let _ = std::io::stderr().write_all(format!("{text}\n").as_bytes());
}

/// Why an attempt to move a tenant failed before the source cell committed to the move.
enum AttemptError {
    /// The attempt failed before the tenant's writes were paused.
    Copy(Failure),
    /// The attempt failed while the tenant's writes were paused.
    Hold(Failure),
}

#[derive(Debug)]
pub struct Mover<'a> {
    pub tenant: Uuid,
    pub source: &'a Cell,
    pub target: &'a Cell,
    pub route: Route<'a>,
    pub hold_max: Duration,
}

impl Mover<'_> {
    /// Moves the tenant from the source cell to the target cell. Returns how long the final pause of its writes lasted.
    pub async fn run(&self) -> CliResult<Duration> {
        let mut signals = Signals::new()?;
        let (mut id, mut holds, mut restarts) = (None, 0, 0);
        let failure = loop {
            let pause = if id.is_some() { RESTART_PAUSE } else { Duration::ZERO };
            let attempt = signals.unless_received(Box::pin(self.attempt(&mut id, pause))).await;
            let error = match attempt {
                None => break Failure::Failed("The move was interrupted.".to_owned()),
                Some(Err(error)) => error,
                Some(Ok((id, hold, held_since))) => {
                    phase("switch: activating the tenant in the target cell, and switching its route");
                    match self.source.step("commit", hold).await {
                        Ok(()) => return self.complete(id, held_since).await?.ok_or_else(replaced),
                        Err(failure) if is_conflict(&failure) => AttemptError::Hold(failure),
                        Err(failure) => return Err(self.unfinished(failure)),
                    }
                }
            };
            match error {
                AttemptError::Copy(failure) if failure.is_transient() && id.is_some() && restarts < RESTARTS_MAX => {
                    restarts += 1;
                    note(&failure.and("The copying will continue.").to_string());
                }
                AttemptError::Hold(failure) if holds + 1 < HOLDS_MAX => {
                    holds += 1;
                    self.release(id).await;
                    note(&failure.and("The hold was given up, and will be attempted again.").to_string());
                }
                AttemptError::Copy(failure) | AttemptError::Hold(failure) => break failure,
            }
        };
        self.release(id).await;
        Err(match id {
            Some(_) => failure
                .and("This run has not moved the tenant. Run the command again, or with --abort to delete the copy."),
            None => failure,
        })
    }

    async fn release(&self, id: Option<Uuid>) {
        if let Some(id) = id
            && !matches!(timeout(RELEASE_MAX, self.source.step("release", id)).await, Ok(Ok(())))
        {
            note("The source cell did not confirm that writes are no longer held. A hold also expires by itself.");
        }
    }

    /// Copies the tenant's data, pauses its writes, copies the rest and verifies the copy. Returns the id of the move,
    /// the id of the pause, and the time at which the pause began.
    async fn attempt(
        &self,
        current: &mut Option<Uuid>,
        pause: Duration,
    ) -> Result<(Uuid, Uuid, Instant), AttemptError> {
        sleep(pause).await;
        let mut copier = Copier::new(&self.source.broker, &self.target.broker, self.tenant);
        let id = self.copy(&mut copier, current).await.map_err(AttemptError::Copy)?;
        let (since, length) = (Instant::now(), self.hold_max - HOLD_RESERVE.min(self.hold_max.mul_f64(0.4)));
        let late =
            |_| Err(Failure::Failed(format!("The last pass did not fit into --max-hold ({:?}).", self.hold_max)));
        let hold = timeout_at(since + length, self.hold(&mut copier, id, length)).await.unwrap_or_else(late);
        Ok((id, hold.map_err(AttemptError::Hold)?, since))
    }

    /// Gets a new id for the tenant move from the target cell, which then refuses delayed requests with the old id.
    async fn renew_id(&self, current: &mut Option<Uuid>) -> CliResult<Uuid> {
        self.wait_for_source().await?;
        let id = self.target.import(self.source, *current).await?;
        Ok(*current.insert(id))
    }

    /// Waits until the source cell is ready to pause the tenant's writes. Fails after `OBSTACLES_MAX`.
    async fn wait_for_source(&self) -> CliResult {
        let (started, mut is_reported) = (Instant::now(), false);
        loop {
            let mut standing = self.source.tenant_status().await?;
            if let Some(state) = standing.in_state(&["switching", "moved"]) {
                return Err(Failure::Failed(format!(
                    "Another run of regent move has taken the tenant to {}.",
                    state.other_cell()
                )));
            }
            standing
                .obstacles
                .extend(standing.state.map(|_| "An earlier move still holds the tenant's writes.".to_owned()));
            let obstacles = standing.obstacles.join("\n");
            if obstacles.is_empty() {
                return Ok(());
            } else if started.elapsed() > OBSTACLES_MAX {
                return Err(Failure::Failed(obstacles));
            } else if started.elapsed() > OBSTACLES_QUIET && !std::mem::replace(&mut is_reported, true) {
                note(&format!("{obstacles}\nWaiting up to {} s.", OBSTACLES_MAX.as_secs()));
            }
            sleep(Duration::from_millis(250)).await;
        }
    }

    /// Copies the tenant's data while the tenant stays in use. Returns the move id for copying the last changes.
    async fn copy(&self, copier: &mut Copier<'_>, current: &mut Option<Uuid>) -> CliResult<Uuid> {
        if current.is_none() {
            copier.check_versions().await?;
        }
        let id = self.renew_id(current).await?;
        phase("copy: copying the tenant while it works");
        let id = self.catch_up(copier, id, current).await?;
        copier.check_all(id).await?;
        self.catch_up(copier, id, current).await
    }

    /// Repeatedly copies the tenant's latest changes to the target cell. Stops when a round is short enough to run with
    /// writes paused, or when rounds stop getting faster. Returns a fresh move id for the next round.
    async fn catch_up(&self, copier: &mut Copier<'_>, mut id: Uuid, current: &mut Option<Uuid>) -> CliResult<Uuid> {
        let (mut reported, mut previous) = (Instant::now(), Duration::MAX);
        for _ in 0..PASSES_MAX {
            let describe = |pass: &Pass| {
                let Pass { number, records, messages, elapsed } = pass;
                let seconds = elapsed.as_secs_f64();
                format!("  pass {number}: {messages} messages and {records} other records in {seconds:.1} s")
            };
            let mut progress = |pass: &Pass| {
                if reported.elapsed() >= PROGRESS_EVERY {
                    reported = Instant::now();
                    phase(&format!("{} so far", describe(pass)));
                }
            };
            let pass = copier.pass(id, &mut progress).await?;
            phase(&describe(&pass));
            id = self.renew_id(current).await?;
            if pass.elapsed < self.hold_max / 10 || pass.elapsed.as_secs_f64() > previous.as_secs_f64() * 0.8 {
                break;
            }
            previous = pass.elapsed;
        }
        Ok(id)
    }

    async fn hold(&self, copier: &mut Copier<'_>, id: Uuid, length: Duration) -> CliResult<Uuid> {
        phase("hold: holding the tenant's writes, and copying the rest");
        let hold = self.source.hold(id, self.target, length).await?;
        copier.pass(id, &mut |_| ()).await?;
        phase("verify: comparing the two cells");
        if copier.verify().await? {
            Ok(hold)
        } else {
            Err(Failure::Failed("The two cells differ after the last pass.".to_owned()))
        }
    }

    /// Finishes a tenant move that was interrupted after its commit. Returns `None` if the move has been aborted.
    pub async fn resume(&self, id: Uuid, held: Duration) -> CliResult<Option<Duration>> {
        let _signals = Signals::new()?;
        phase("switch: finishing the interrupted move");
        self.complete(id, Instant::now().checked_sub(held).unwrap_or_else(Instant::now)).await
    }

    /// Finishes a committed tenant move, and returns how long writes were paused. If the target cell refuses to
    /// activate the tenant, this resumes the tenant in the source cell and returns `None`.
    async fn complete(&self, id: Uuid, held_since: Instant) -> CliResult<Option<Duration>> {
        let steps = async {
            match self.target.step("activate", id).await {
                Err(failure) if is_conflict(&failure) => return self.source.step("resume", id).await.map(|()| None),
                activated => activated?,
            }
            self.switch_route().await?;
            let held = held_since.elapsed();
            phase("clean up: the source cell refuses the tenant, and deletes its data in the background");
            sleep(IN_FLIGHT_GRACE).await;
            self.source.step("finish", id).await.map(|()| Some(held))
        };
        steps.await.map_err(|failure| self.unfinished(failure))
    }

    /// Routes the tenant's requests to the target cell, unless the tenant has since left that cell.
    pub async fn switch_route(&self) -> CliResult {
        if self.target.tenant_status().await?.in_state(&["switching", "moved", "importing", "discarded"]).is_some() {
            note("The tenant has left the target cell since, so its route stays as it is.");
            return Ok(());
        }
        for _ in 1..ROUTE_ATTEMPTS {
            match self.route.switch().await {
                Ok(()) => return Ok(()),
                Err(failure) => note(&failure.and("Retrying.").to_string()),
            }
            sleep(Duration::from_millis(200)).await;
        }
        self.route.switch().await
    }

    fn unfinished(&self, failure: Failure) -> Failure {
        failure.and(&format!("The requests of tenant {} may be refused until you run the command again.", self.tenant))
    }
}

fn replaced() -> Failure {
    Failure::Failed("Another run of regent move has taken over or aborted this move.".to_owned())
}

/// Aborts an unfinished tenant move. Returns whether there was one.
///
/// The target cell discards its copy before the source cell resumes writes. In the opposite order, the tenant could
/// become active in both cells.
pub async fn abort(source: &Cell, target: &Cell) -> CliResult<bool> {
    const FINISH: &str = "Finish the move by running the command without --abort, and then move the tenant back.";
    let too_late = |failure: Failure| if is_conflict(&failure) { failure.and(FINISH) } else { failure };
    let arrival = target.tenant_status().await?.in_state(&["importing"]).filter(|state| state.is_with(source)).cloned();
    if let Some(state) = &arrival {
        target.discard(source, state.move_id).await.map_err(too_late)?;
    }
    let Some(state) = source.tenant_status().await?.state.filter(|state| state.is_with(target)) else {
        return Ok(arrival.is_some());
    };
    match state.name.as_str() {
        "draining" | "held" | "switching" => {
            target.discard(source, state.move_id).await.map_err(too_late)?;
            source.step("release", state.move_id).await?;
            source.step("resume", state.move_id).await.map(|()| true)
        }
        "moved" => Err(Failure::Failed(
            "The move is complete. To take it back, move the tenant in the other direction.".to_owned(),
        )),
        _ => Ok(arrival.is_some()),
    }
}
