//! The steps of moving a tenant from one cell to another (docs/internals/decisions/administration.md).
//!
//! At the end of a move, the source cell pauses the tenant's writes while the last changes are copied. The code calls
//! this pause a *hold*. The final copy must include every accepted write, so the source cell first waits for:
//!
//! - open transactions,
//! - pushes in any broker's spool,
//! - unprocessed messages and timers that applications wrote from SQL.

pub mod watch;

use std::time::{Duration, Instant};

use thiserror::Error;
use uuid::Uuid;

use crate::broker::error::{BrokerError, BrokerResult};
use crate::ids::TenantId;
use crate::store::StoreError;
pub use crate::store::tenant_states::barrier::CellFacts;
use crate::store::tenant_states::barrier::{OpenWriter, SpoolRow};
pub use crate::store::tenant_states::transitions::Peer;
pub use crate::store::tenant_states::{State, TenantState};
use watch::TenantWatch;

/// The polling interval while a tenant move waits for open transactions to end or for spools to drain.
const CHECK_EVERY: Duration = Duration::from_millis(5);
/// How long to wait for other brokers to confirm a tenant's new state. They also poll the states twice a second.
const PEERS_TIMEOUT: Duration = Duration::from_millis(200);
/// How long the target cell waits for open transactions to end when it begins a tenant move.
const ARRIVAL_WAIT_MAX: Duration = Duration::from_secs(5);
const LETTER_JOB: &str =
    "A bulk operation or SQS move task on the tenant's dead letters is running. Wait for its end, or cancel it.";
const ERASURE: &str = "A queue or partition of the tenant is being erased. Wait for the end of the erasure.";
const REPLACED: &str = "This move was aborted, or another move of the tenant has replaced it.";

/// The reason why a step of a tenant move failed.
#[derive(Debug, Error)]
pub enum MoveError {
    /// The tenant move cannot proceed in the current state. The text explains the cause to the operator.
    #[error("{0}")]
    Conflict(String),
    #[error(transparent)]
    Broker(#[from] BrokerError),
}

impl From<StoreError> for MoveError {
    fn from(error: StoreError) -> MoveError {
        MoveError::Broker(error.into())
    }
}

/// The status of a tenant in this cell, which `regent move` uses to choose its next step.
#[derive(Debug)]
pub struct TenantMoveStatus {
    /// `None` if the tenant is not involved in a move.
    pub state: Option<TenantState>,
    pub facts: CellFacts,
    /// The reasons why the tenant's writes could not be paused now, as messages for the operator.
    pub obstacles: Vec<String>,
}

/// A step of a tenant move. `Commit` needs the id that was returned when the tenant's writes were paused. The other
/// steps need the id of the move.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// On the source cell: ends the pause of the tenant's writes, unless the move is already committed.
    Release,
    /// On the source cell: commits the move. The pause of the tenant's writes then no longer times out.
    Commit,
    /// On the source cell: reverts a committed move, and serves the tenant again.
    Resume,
    /// On the source cell: marks the tenant as moved.
    Finish,
    /// On the source cell: deletes the record that says that the tenant has moved away.
    Forget,
    /// On the target cell: starts serving the tenant.
    Activate,
    /// On the target cell: abandons the move, so that it can never activate the tenant there.
    Discard,
}

fn require(condition: bool, otherwise: &str) -> Result<(), MoveError> {
    if condition { Ok(()) } else { Err(MoveError::Conflict(otherwise.to_owned())) }
}

fn spool_obstacle(spool: &SpoolRow, problem: &str) -> String {
    let SpoolRow { id, broker_name, directory, .. } = spool;
    format!(
        "The broker {broker_name} {problem}, and its spool in {directory} may hold messages of the tenant. Let that broker run and \
         empty its spool. If it is gone for good, use --ignore-spool {id}."
    )
}

fn writer_obstacle(writer: &OpenWriter) -> String {
    let place = writer
        .pid
        .map_or("A prepared transaction".to_owned(), |pid| format!("A transaction of PostgreSQL process {pid}"));
    let what = if writer.is_application {
        "has pushed or acknowledged for the tenant"
    } else {
        "has locked the broker's tables"
    };
    format!("{place} {what}, and is still open.")
}

impl TenantWatch {
    /// The id of this cell. A copy of the database has the same id.
    pub async fn cell(&self) -> BrokerResult<String> {
        Ok(self.store.cell_id().await?)
    }

    pub async fn move_status(&self, tenant: TenantId) -> BrokerResult<TenantMoveStatus> {
        let (facts, spools) = (self.store.cell_facts(tenant).await?, self.store.abandoned_spools().await?);
        let mut obstacles: Vec<String> =
            spools.iter().map(|spool| spool_obstacle(&spool.row, "is not running")).collect();
        if facts.has_letter_job {
            obstacles.push(LETTER_JOB.to_owned());
        }
        obstacles.extend(facts.has_erasure.then(|| ERASURE.to_owned()));
        Ok(TenantMoveStatus { state: self.store.tenant_state(tenant).await?, facts, obstacles })
    }

    /// Deletes a spool's database row, so that tenant moves stop waiting for it, and it is no longer a problem. A
    /// running broker inserts the row again.
    pub async fn ignore_spool(&self, id: Uuid) -> BrokerResult<bool> {
        Ok(self.store.delete_spool_record(id).await?)
    }

    /// Begins a tenant move on the target cell, and returns the move's id. From then on, the cell rejects writes from
    /// earlier attempts to move this tenant. With `earlier`, this only gives that move a new id, and fails if it has ended.
    pub async fn import(&self, tenant: TenantId, source: Peer<'_>, earlier: Option<Uuid>) -> Result<Uuid, MoveError> {
        const HAS_DATA: &str = "The target cell already has queues, keys or timers of this tenant. Delete them first.";
        let (facts, state) = (self.store.cell_facts(tenant).await?, self.store.tenant_state(tenant).await?);
        if let Some(earlier) = earlier {
            return self
                .store
                .renew_arrival(tenant, earlier)
                .await?
                .ok_or_else(|| MoveError::Conflict(REPLACED.to_owned()));
        }
        match &state {
            None => require(!facts.has_data, HAS_DATA)?,
            Some(row) if matches!(row.state, State::Moved | State::Discarded) && !row.purged => {
                return Err(BrokerError::overloaded("the tenant's earlier data is still being deleted", 1).into());
            }
            Some(_) => {}
        }
        // The broker chooses the id, so that a delayed or repeated request can never revive a move that has ended.
        let id = Uuid::new_v4();
        let has_begun = self.store.begin_arrival(tenant, id, source).await?;
        require(has_begun, "The target cell has an unfinished move of this tenant. Finish or abort that move first.")?;
        if !self.store.tenant_state(tenant).await?.is_some_and(|row| row.sealed) {
            let is_empty = async {
                self.wait_for_writers(tenant, false, Instant::now() + ARRIVAL_WAIT_MAX).await?;
                require(!self.store.cell_facts(tenant).await?.has_data, HAS_DATA)
            };
            if let Err(error) = is_empty.await {
                self.store.discard_arrival(tenant, id, None).await?;
                return Err(error);
            }
            require(self.store.seal_arrival(tenant, id).await?, "Another move of this tenant has begun.")?;
        }
        self.announce(PEERS_TIMEOUT).await;
        Ok(id)
    }

    /// Pauses the tenant's writes for at most `length`, and returns an id for the pause. Once this returns, none of the
    /// tenant's writes can commit until the pause ends.
    ///
    /// The writes in progress must finish within half of `length`. Otherwise this ends the pause and fails.
    pub async fn hold(
        &self,
        tenant: TenantId,
        id: Uuid,
        target: Peer<'_>,
        length: Duration,
    ) -> Result<Uuid, MoveError> {
        let (hold, deadline) = (Uuid::new_v4(), Instant::now() + length / 2);
        let has_begun = self.store.begin_hold(tenant, (id, hold), target, length).await?;
        require(has_begun, "Another move holds this tenant, or has taken it to another cell.")?;
        self.announce(Duration::ZERO).await;
        let held = self.drain_and_fence(tenant, hold, deadline).await;
        if held.is_err() {
            self.store.release_hold(tenant, hold).await?;
            self.announce(PEERS_TIMEOUT).await;
        }
        held.map(|()| hold)
    }

    async fn drain_and_fence(&self, tenant: TenantId, hold: Uuid, deadline: Instant) -> Result<(), MoveError> {
        const ENDED: &str = "The hold has expired or was released.";
        const STAGED: &str = "Messages or timers that applications wrote from SQL have not reached their tables yet.";
        // Wait for the applications' open transactions. After that, applications cannot add messages or timers from
        // SQL.
        self.wait_for_writers(tenant, true, deadline).await?;
        loop {
            let spools = self.store.unconfirmed_spools(hold).await?;
            let mut obstacles: Vec<String> =
                spools.iter().map(|spool| spool_obstacle(spool, "has not confirmed the hold")).collect();
            if obstacles.is_empty() && self.store.has_staged_rows(tenant).await? {
                obstacles.push(STAGED.to_owned());
            }
            if obstacles.is_empty() {
                break;
            }
            require(Instant::now() < deadline, &obstacles.join("\n"))?;
            tokio::time::sleep(CHECK_EVERY).await;
        }
        // Mark the tenant's queues and groups as paused. Repeat until none is left unmarked, because an open
        // transaction may still create new ones.
        while self.store.fence(tenant, hold).await?.ok_or_else(|| MoveError::Conflict(ENDED.to_owned()))? {
            self.wait_for_writers(tenant, false, deadline).await?;
        }
        // Check again for unprocessed messages and timers, because a file import may have added some.
        require(!self.store.has_staged_rows(tenant).await?, STAGED)?;
        // Until now, a job could still start.
        let facts = self.store.cell_facts(tenant).await?;
        require(!facts.has_letter_job, LETTER_JOB)?;
        require(!facts.has_erasure, ERASURE)?;
        require(self.store.seal_hold(tenant, hold).await?, ENDED)
    }

    /// Waits until the currently open transactions that may write the tenant's rows have ended.
    async fn wait_for_writers(
        &self,
        tenant: TenantId,
        only_applications: bool,
        deadline: Instant,
    ) -> Result<(), MoveError> {
        let mut writers = self.store.open_writers(tenant).await?;
        writers.retain(|writer| writer.is_application || !only_applications);
        while let Some(writer) = writers.first() {
            require(Instant::now() < deadline, &writer_obstacle(writer))?;
            tokio::time::sleep(CHECK_EVERY).await;
            let open = self.store.open_writers(tenant).await?;
            writers.retain(|writer| open.iter().any(|other| other.transaction == writer.transaction));
        }
        Ok(())
    }

    /// Runs one step of a tenant move. Every step is idempotent. With `peer`, [`Step::Discard`] applies to any move from
    /// that cell.
    pub async fn step(&self, tenant: TenantId, step: Step, id: Uuid, peer: Option<&str>) -> Result<(), MoveError> {
        let store = &self.store;
        match step {
            // The tenant's writes stay paused after the commit, so the other brokers need no notification.
            Step::Commit => {
                return require(store.commit_hold(tenant, id).await?, "The hold has expired or was released.");
            }
            Step::Release => drop(store.release_hold(tenant, id).await?),
            Step::Resume => {
                store.resume_tenant(tenant, id).await?;
                let has_moved = store.tenant_state(tenant).await?.is_some_and(|row| row.state == State::Moved);
                require(!has_moved, "The tenant has already moved to another cell.")?;
            }
            Step::Finish => {
                require(store.finish_move(tenant, id).await?, "This move is not committed, or was aborted.")?
            }
            Step::Forget => {
                let is_gone = store.forget_move(tenant, id).await? || store.tenant_state(tenant).await?.is_none();
                require(is_gone, "This move is not committed, or the tenant's data is still being deleted.")?;
            }
            Step::Activate => {
                let is_active = store.activate_arrival(tenant, id).await? || store.has_arrived(tenant, id).await?;
                require(is_active, REPLACED)?;
            }
            Step::Discard => {
                store.discard_arrival(tenant, id, peer).await?;
                require(!store.has_arrived(tenant, id).await?, "The tenant is already active in the target cell.")?;
            }
        }
        self.announce(PEERS_TIMEOUT).await;
        Ok(())
    }
}
