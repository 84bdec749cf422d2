//! The catalog: which queues and consumer groups exist, how they are configured, and where each group starts reading.
//!
//! # Caches
//!
//! Requests name queues and groups, while the tables use integer ids. [`queues::QueueDirectory`] and
//! [`groups::GroupDirectory`] cache the rows by name, so a push or pop normally needs no query to find an id.
//! Concurrent cache misses share a query ([`lookup`]). [`owners`] caches which tenant owns a partition, and [`options`]
//! validates the options of a queue.
//!
//! Every cache is a [`metadata_cache::MetadataCache`]. After changing a row, a broker evicts it and notifies the other
//! brokers. A read that overlapped such a change is not cached. A database restart or failover clears every cache. A
//! lost notification cannot corrupt data: a push or pop with the id of a deleted queue or group finds nothing, and the
//! broker resolves the name again.
//!
//! # Where a group starts
//!
//! A group's first pop stores its start position: the oldest message, a timestamp, or the current end of the queue.
//! Later pops do not change it. Where it is stored depends on what the pop asks for:
//!
//! | The pop asks for | Table |
//! |---|---|
//! | an existing queue, or one of its partitions | `queen.consumer_groups` |
//! | a missing queue that the pop does not create | `queen.queue_subscriptions` |
//! | all queues with a given `namespace` or `task` option | `queen.label_subscriptions`, and `queen.consumer_groups` for each matching queue |
//!
//! A pop creates a missing queue only on its first attempt, and only if it names no partition and its caller
//! is not limited to certain queues. When a queue is created,
//! triggers register the subscribed groups in the same transaction, so they receive its first message. A group's cursor
//! in a partition is created from the start position when the group first leases that partition.
//!
//! The first pop also stores whether the group receives only the newest message of each partition (conflation). A pop
//! of one named partition may leave this setting undecided. Every statement that takes a lease compares the cached
//! setting with the stored one, so a broker never uses an outdated value.
//!
//! The first pop stores the group's [`filter`] too. Subscriptions store none, so a group that a trigger has registered
//! takes the filter of its next pop. The statements that skip filtered messages compare the cached filter with the stored one.
//!
//! # Deletion
//!
//! Deleting a queue or group removes its row in one short transaction, and [`removal`] deletes the remaining data in
//! small steps. Waiting pops are woken, and register their group again as a first pop would.

pub mod filter;
pub mod groups;
pub mod holders;
pub mod label_changes;
pub mod lookup;
pub mod metadata_cache;
pub mod options;
pub mod owners;
pub mod queues;
pub mod removal;
pub mod staged_wait;
