//! Everything that describes queues, messages and the broker to an operator. It changes no message, cursor or setting, and
//! writes only its own results: the census, the per-minute statistics and the list of problems.

pub mod console;
pub mod gauges;
pub mod inspect;
pub mod jobs;
pub mod problems;
pub mod statistics;
