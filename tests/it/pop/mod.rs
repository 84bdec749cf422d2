//! The three pop routes.

mod autopilot;
mod births;
mod budget;
mod claims;
mod conflation;
mod cursor_rows;
mod discovery;
mod discovery_cost;
mod discovery_feeds;
mod first_contact;
mod given_back;
mod hand_over;
mod hang_up;
mod lease;
mod long_poll;
mod order;
mod parameters;
mod redelivery;
mod response;
mod resting;
mod scans;
mod shared_claims;
mod subscription;
mod subscription_records;
mod visibility;
mod wake_ups;
