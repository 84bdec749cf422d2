//! The pop path: leases messages to a consumer, and returns them. `http/pop.rs` decodes the request, and calls
//! `Broker::pop` again after each wait. Read this module in the order in which a pop runs:
//!
//! 1. `poll/` ([`PopPath::pop`]) finds the queue, and registers the consumer group. For a pop by label, `by_label.rs`
//!    chooses the queues.
//! 2. `claim/` ([`Leaser`]) takes candidates from the ready index, within `limits.rs`. `claim/fusion.rs` leases them with
//!    the statements in `store/cursors/claims`, and `claim/guarded.rs` decides when it tries the cheap one first. On an
//!    unordered queue, `claim/takes.rs` does both.
//! 3. `deliver/` ([`Deliverer`]) reads the messages, gives back those that it cannot deliver, and registers the lease.
//!    An `autoAck` pop acknowledges the lease instead.
//! 4. If there are no messages, a long poll waits without a database connection (`poll/call.rs`), and then starts
//!    again. It skips step 2 if a push has handed it a lease.
//!
//! | A new rule depends on | It belongs in |
//! |---|---|
//! | The request, the queue or the group | `PopPath::attempt` |
//! | A cursor or its partition | `queen.plan_claim`, or `queen.take_messages` if the queue is unordered |
//! | What the group's other pops have taken | `limits.rs` |
//! | A message's content, which PostgreSQL cannot read | `deliver/`, as for `filtering.rs` |
//!
//! The guarded claim and the hand-over do not call `queen.plan_claim`. A rule there also needs `queen.is_plain_cursor`
//! to reject its cursors, or `Claim::has_plain_options` to reject its option. A hand-over skips `limits.rs` too, so
//! [`Leaser::hand_over_terms`] must refuse a pop that has a limit.
//!
//! Imports run one way: `poll`, `by_label`, `deliver`, `claim`, and then the files that hold plain data or one statement.
//! The futures of rare steps are boxed, so that they do not enlarge the future of every pop.

mod by_label;
mod claim;
mod deliver;
pub mod delivery;
mod follow_ups;
mod limits;
mod meter;
mod poll;
pub mod request;
mod response;
mod shared_rows;

pub use crate::broker::autopilot::Delegated;
pub use crate::store::catalog::labels::Labels;
pub use by_label::Discovery;
pub use claim::{ClaimFusion, Leaser, Receiver, Take, Takes, Took};
pub use deliver::{Deliverer, Filtering, SetbackReads, Skipping};
pub use follow_ups::FollowUpChecks;
pub use limits::Allowances;
pub use poll::{PartitionLookups, PopCall, PopPath};
pub use request::{BATCH_MAX, PopRequest, ReceiveRules, Scope, Sizes, TIMEOUT_MAX, WorkerRules};
pub use response::{PopDelivery, Popped, Unfinished};
