//! Reports tenant moves and imports that appear to be stuck.

use super::kind::Kind;
use crate::store::problems::Problem;
use crate::store::tenant_states::{State, TenantState};

/// A tenant move is reported as stuck if its final switch to the target cell takes longer than this.
const SWITCH_SECONDS_MAX: f64 = 10.0;
/// A tenant's import, or the deletion of a moved tenant's data, is reported as stuck after this time.
const WORK_SECONDS_MAX: f64 = 3600.0;

/// Returns a warning if the tenant's move, import or data deletion appears to be stuck.
pub(super) fn problem(row: &TenantState) -> Option<Problem> {
    let TenantState { tenant, age_seconds, .. } = row;
    let advice = match row.state {
        State::Switching if *age_seconds > SWITCH_SECONDS_MAX => {
            let to = row.peer_name.as_deref().unwrap_or("CONTEXT");
            format!(
                "An unfinished move is blocking the tenant's writes. \
                     Run regent move --tenant {tenant} --to {to} again to finish the move, or add --abort to cancel it."
            )
        }
        _ if *age_seconds <= WORK_SECONDS_MAX || row.purged || row.state.is_hold() => return None,
        State::Importing if row.peer.is_some() => {
            "If the tenant's move was interrupted, run regent move again to finish it, \
             or add --abort to cancel it and delete the data copied so far."
                .to_owned()
        }
        State::Importing => return None,
        _ => "The tenant's data is still being deleted. Look for tenant_purge in the broker's log.".to_owned(),
    };
    let found = format!("Tenant {tenant} has been in the state {} for {age_seconds:.0} s.", row.state.into_str());
    let problem = Kind::MoveStuck.of_cell(&tenant.to_string(), "A tenant's move is stuck").explained(found, advice);
    Some(Problem { is_critical: row.state == State::Switching, ..problem })
}
