//! Chooses the size of pops with `autopilot=true`.

mod batch_size;
pub mod batches;
pub mod relay;
