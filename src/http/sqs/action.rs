//! The actions of SQS, with the role that each needs and how it is limited and audited.

use crate::broker::limits::Charge;
use crate::http::access::Access;

#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::IntoStaticStr, strum::EnumString, strum::VariantArray)]
#[strum(const_into_str)]
pub enum Action {
    SendMessage,
    SendMessageBatch,
    ReceiveMessage,
    DeleteMessage,
    DeleteMessageBatch,
    ChangeMessageVisibility,
    ChangeMessageVisibilityBatch,
    CreateQueue,
    GetQueueUrl,
    ListQueues,
    ListDeadLetterSourceQueues,
    GetQueueAttributes,
    SetQueueAttributes,
    DeleteQueue,
    PurgeQueue,
    TagQueue,
    UntagQueue,
    ListQueueTags,
    AddPermission,
    RemovePermission,
    StartMessageMoveTask,
    ListMessageMoveTasks,
    CancelMessageMoveTask,
}

impl Action {
    pub fn access(self) -> Access {
        match self {
            Action::GetQueueUrl => Access::AnyRole,
            Action::SendMessage | Action::SendMessageBatch => Access::WriteOnly,
            Action::ListQueues
            | Action::ListDeadLetterSourceQueues
            | Action::GetQueueAttributes
            | Action::ListQueueTags
            | Action::ListMessageMoveTasks => Access::ReadOnly,
            Action::DeleteQueue => Access::Admin,
            _ => Access::ReadWrite,
        }
    }

    pub fn charge(self) -> Charge {
        match self {
            Action::SendMessage | Action::SendMessageBatch => Charge::Push,
            Action::DeleteMessage
            | Action::DeleteMessageBatch
            | Action::ChangeMessageVisibility
            | Action::ChangeMessageVisibilityBatch => Charge::Finishing,
            _ => Charge::Request,
        }
    }

    /// Whether the action sends, receives or finishes messages.
    pub fn is_on_messages(self) -> bool {
        self == Action::ReceiveMessage || self.charge() != Charge::Request
    }

    pub fn is_audited(self) -> bool {
        !self.is_on_messages() && self.access() >= Access::ReadWrite
    }
}
