//! The statements of pops. A *claim* leases messages to a pop.

pub mod allowances;
pub mod claims;
pub mod first_claims;
mod guarded;
pub mod leases;
pub mod prefetch;
pub mod setbacks;
