//! The broker's side of the SQS protocol (`docs/internals/decisions/jobs.md`). `http/sqs` decodes the requests.
//!
//! An SQS queue is an unordered queue with a profile. A plain send is a push, and a receive is a pop with
//! `ReceiveRules`. A received message is hidden for a visibility timeout, and is deleted by its receipt.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `profiles` | Creating, finding and changing SQS queues |
//! | `receipts` | The batched writes that pushes and acks lack |
//! | `sending` | Sending messages |
//! | `receiving` | Leasing messages, and moving those that were received too often to the dead-letter queue |
//! | `messages` | Describing, deleting and counting messages, and changing their visibility |
//! | `redrive` | The tasks that move messages out of a dead-letter queue |

pub mod messages;
pub mod profiles;
pub mod receipts;
pub(super) mod receiving;
pub mod redrive;
pub mod sending;

use std::sync::Arc;

use crate::broker::admin::queues::QueueAdmin;
use crate::broker::error::BrokerResult;
use crate::broker::messages::encryption::Encryption;
use crate::broker::pop::PopPath;
use crate::store::Store;
use messages::Messages;
use profiles::Profiles;
use redrive::RedriveTasks;
use sending::Sender;

/// The components that serve SQS requests. Receives go through `Broker::pop`.
#[derive(Debug)]
pub struct Sqs {
    pub profiles: Profiles,
    pub sender: Sender,
    pub messages: Messages,
    pub redrive_tasks: Arc<RedriveTasks>,
}

impl Sqs {
    pub(super) fn new(sender: Sender, pop: &PopPath, queue_admin: &QueueAdmin, encryption: &Encryption) -> Sqs {
        let PopPath { store, queues, groups, limits, activity, .. } = pop;
        let profiles = Profiles {
            store: store.clone(),
            queues: queues.clone(),
            limits: limits.clone(),
            peers: queue_admin.peers.clone(),
            queue_admin: queue_admin.clone(),
            can_encrypt: encryption.has_key(),
        };
        let messages = Messages {
            store: store.clone(),
            groups: groups.clone(),
            receipts: sender.receipts.clone(),
            encryption: encryption.clone(),
        };
        let redrive_tasks = RedriveTasks {
            store: store.clone(),
            queues: queues.clone(),
            maintenance: sender.maintenance.clone(),
            admission: sender.admission.clone(),
            pop: pop.clone(),
            unordered: pop.deliverer.unordered.clone(),
            messages: messages.clone(),
            receipts: sender.receipts.clone(),
            activity: activity.clone(),
            created: Default::default(),
        };
        Sqs { profiles, sender, messages, redrive_tasks: Arc::new(redrive_tasks) }
    }
}

/// Deletes expired deduplication keys and old redrive tasks, with at most `rows_max` rows per statement.
pub(super) async fn sweep(store: &Store, rows_max: i64) -> BrokerResult<()> {
    while store.purge_send_keys(rows_max).await? == rows_max as u64 {}
    while store.purge_redrive_tasks(rows_max).await? == rows_max as u64 {}
    Ok(())
}
