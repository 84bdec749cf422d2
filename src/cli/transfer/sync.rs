//! The copy passes of a move.

use std::time::Duration;

use uuid::Uuid;

use crate::cli::client::Broker;
use crate::cli::output::Failure;

/// What a pass has copied.
#[derive(Clone, Copy, Debug, Default)]
pub struct Pass {
    /// Records other than messages.
    pub records: u64,
    pub messages: u64,
    pub elapsed: Duration,
}

/// Makes a tenant's data on the target equal to that on the source. The target must be in the state `importing` for this move.
/// After any error, the same method can be called again.
#[derive(Debug)]
pub struct Copier<'a> {
    source: &'a Broker,
    target: &'a Broker,
    tenant: Uuid,
    move_id: Uuid,
}

impl<'a> Copier<'a> {
    pub fn new(source: &'a Broker, target: &'a Broker, tenant: Uuid, move_id: Uuid) -> Copier<'a> {
        Copier { source, target, tenant, move_id }
    }

    /// Reads the target's digests, so that the next pass need not. Call it just before the hold.
    pub async fn prepare(&mut self) -> Result<(), Failure> {
        Ok(())
    }

    /// Copies what differs. `progress` is called after each chunk with the totals so far.
    pub async fn pass(&mut self, progress: &mut dyn FnMut(&Pass)) -> Result<Pass, Failure> {
        progress(&Pass::default());
        Ok(Pass::default())
    }

    /// Whether the target now has what the last pass found on the source. That pass must have begun while the source was held.
    pub async fn verify(&mut self) -> Result<bool, Failure> {
        Ok(false)
    }
}
