//! The statements of pops. A *claim* leases messages to a pop.

pub mod allowances;
pub mod first;
pub mod general;
mod guarded;
pub mod leases;
pub mod prefetch;
pub mod setbacks;
