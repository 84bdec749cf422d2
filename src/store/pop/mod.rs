//! The statements of pops. A *claim* leases messages to a pop, or moves the cursor past them if the pop uses `autoAck`.

pub mod allowances;
pub mod auto_ack;
pub mod claims;
pub mod first_claims;
mod guarded;
