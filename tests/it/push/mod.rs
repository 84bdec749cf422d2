//! `POST /api/v1/push`.

mod bodies;
mod caches;
mod dedup;
mod guarded;
mod limits;
mod lost_responses;
mod nesting;
mod new_partitions;
mod payloads;
mod results;
mod round_trips;
mod shared_partitions;
mod spooling;
