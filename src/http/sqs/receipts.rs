//! `DeleteMessage`, `ChangeMessageVisibility` and their batches.

use super::action::Action;
use super::attributes::VISIBILITY;
use super::batch::{Batch, next_result};
use super::call::{Call, SqsQueue};
use super::error::{Fault, SqsResult, invalid_value, missing};
use super::handle;
use super::wire::output::Output;
use super::wire::params::Params;
use crate::broker::sqs::receipts::{Receipt, ReceiptChange, ReceiptOutcome};

const HANDLE: &str = "ReceiptHandle";
const TIMEOUT: &str = "VisibilityTimeout";

/// A valid entry. Without `visibility_seconds`, it deletes its message.
struct Entry<'a> {
    handle: &'a str,
    receipt: Receipt,
    visibility_seconds: Option<u32>,
}

pub async fn single(call: &Call) -> SqsResult<()> {
    let queue = call.queue().await?;
    next_result(&mut apply(call, &queue, &[call.params()]).await?.into_iter())?.map(drop)
}

pub async fn batch(call: &Call) -> SqsResult<Output> {
    let queue = call.queue().await?;
    let batch = Batch::read(call.action, call.params())?;
    let results = apply(call, &queue, &batch.entries).await?;
    Ok(batch.report(results))
}

/// Applies the valid entries together, and returns one result per entry.
async fn apply(call: &Call, queue: &SqsQueue, entries: &[Params<'_>]) -> SqsResult<Vec<SqsResult<Output>>> {
    let entries: Vec<_> = entries.iter().map(|entry| Entry::read(call, queue, *entry)).collect();
    let changes: Vec<ReceiptChange> = entries.iter().flatten().map(Entry::change).collect();
    let outcomes = if changes.is_empty() {
        Vec::new()
    } else {
        call.state.broker()?.sqs().messages.change_received(&queue.row, queue.profile.fifo, changes).await?
    };
    let mut outcomes = outcomes.into_iter();
    Ok(entries.into_iter().map(|entry| entry?.result(next_result(&mut outcomes)?)).collect())
}

impl<'a> Entry<'a> {
    fn read(call: &Call, queue: &SqsQueue, params: Params<'a>) -> SqsResult<Entry<'a>> {
        let handle = params.required(HANDLE)?;
        let visibility_seconds = match call.action {
            Action::DeleteMessage | Action::DeleteMessageBatch => None,
            _ => Some(params.number(TIMEOUT, VISIBILITY.range())?.ok_or_else(|| missing(TIMEOUT))?),
        };
        let Some(receipt) = handle::decode(call.state.broker()?.ids(), queue.row.id, handle) else {
            let why = format!("The input receipt handle \"{handle}\" is not a valid receipt handle.");
            return Err(Fault::ReceiptHandleIsInvalid.because(why));
        };
        Ok(Entry { handle, receipt, visibility_seconds })
    }

    fn change(&self) -> ReceiptChange {
        ReceiptChange { receipt: self.receipt, visibility_seconds: self.visibility_seconds }
    }

    fn result(&self, outcome: ReceiptOutcome) -> SqsResult<Output> {
        match (outcome, self.visibility_seconds) {
            (ReceiptOutcome::Applied, _) | (ReceiptOutcome::Gone, None) => Ok(Output::default()),
            (ReceiptOutcome::Gone, Some(_)) => {
                let why = "Message does not exist or is not available for visibility timeout change.";
                Err(invalid_value(HANDLE, self.handle, why))
            }
            (ReceiptOutcome::Expired, _) => Err(invalid_value(HANDLE, self.handle, "The receipt handle has expired.")),
            (ReceiptOutcome::Locked, _) => {
                Err(Fault::ServiceUnavailable.because("An open transaction has locked the message."))
            }
            (ReceiptOutcome::TooLong, seconds) => {
                let why = "A message can stay hidden for at most 43200 seconds after it was received.";
                Err(invalid_value(TIMEOUT, seconds.unwrap_or_default(), why))
            }
        }
    }
}
