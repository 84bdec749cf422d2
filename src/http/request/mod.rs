//! What every request passes: origin, body, query, meter, trace, answer.

pub mod answer;
pub mod audited;
pub mod body;
pub mod caller;
pub mod direct;
pub mod entry;
pub mod extract;
pub mod fenced;
mod gzip;
pub mod meter;
pub mod origin;
pub mod rest;
pub mod traced;
