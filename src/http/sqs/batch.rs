//! The rules and the response that the three batch actions share.

use super::action::Action;
use super::error::{Fault, SqsError, SqsResult};
use super::wire::is_identifier;
use super::wire::output::Output;
use super::wire::params::Params;
use crate::broker::error::BrokerError;

const ENTRIES_MAX: usize = 10;

pub struct Batch<'a> {
    ids: Vec<&'a str>,
    pub entries: Vec<Params<'a>>,
}

impl<'a> Batch<'a> {
    pub fn read(action: Action, params: Params<'a>) -> SqsResult<Batch<'a>> {
        let entries = params.list("Entries", Params::of)?;
        if entries.is_empty() {
            let why = format!("There should be at least one {}RequestEntry in the request.", action.into_str());
            return Err(Fault::EmptyBatchRequest.because(why));
        }
        if entries.len() > ENTRIES_MAX {
            let why =
                format!("Maximum number of entries per request are {ENTRIES_MAX}. You have sent {}.", entries.len());
            return Err(Fault::TooManyEntriesInBatchRequest.because(why));
        }
        let ids = entries.iter().map(|entry| entry.required("Id")).collect::<SqsResult<Vec<&str>>>()?;
        if !ids.iter().copied().all(is_identifier) {
            let why = "A batch entry id must have 1 to 80 letters, digits, hyphens or underscores.";
            return Err(Fault::InvalidBatchEntryId.because(why));
        }
        if let Some((_, id)) = ids.iter().enumerate().find(|(nth, id)| ids[..*nth].contains(id)) {
            return Err(Fault::BatchEntryIdsNotDistinct.because(format!("Id {id} repeated.")));
        }
        Ok(Batch { ids, entries })
    }

    /// Builds the response from one result per entry.
    pub fn report(&self, results: Vec<SqsResult<Output>>) -> Output {
        let (mut successful, mut failed) = (Vec::new(), Vec::new());
        for (id, result) in self.ids.iter().zip(results) {
            match result {
                Ok(output) => successful.push(output.with("Id", *id)),
                Err(SqsError { fault, message, .. }) => {
                    let entry = Output::of("Id", *id).with("SenderFault", fault.status().is_client_error());
                    failed.push(entry.with("Code", fault.code()).with("Message", message));
                }
            }
        }
        Output::of("Successful", successful).with("Failed", failed)
    }
}

/// Takes the broker's result for the next valid entry.
pub fn next_result<T>(results: &mut impl Iterator<Item = T>) -> SqsResult<T> {
    results.next().ok_or_else(|| BrokerError::Failed("an entry of the request has no result".to_owned()).into())
}
