//! A decoded and authenticated request, and the queues that it names.

use std::sync::Arc;

use axum::http::request::Parts;

use super::action::Action;
use super::attributes::last_segment;
use super::error::{SqsError, SqsResult, missing, no_queue};
use super::wire::params::Params;
use super::wire::response::Responder;
use super::wire::{Fields, is_identifier};
use crate::broker::catalog::queues::Queue;
use crate::broker::concurrency::memory::Held;
use crate::broker::sqs::profiles::{ChangeContext, ProfileChange, QueueProfile, QueueRow};
use crate::http::authentication::RequestIdentity;
use crate::http::state::AppState;
use crate::ids::QueueName;

pub const FIFO_SUFFIX: &str = ".fifo";

pub struct Call {
    pub state: AppState,
    pub identity: RequestIdentity,
    pub action: Action,
    pub responder: Responder,
    pub head: Parts,
    pub fields: Fields,
    pub held: Held,
}

/// A queue that SQS clients can see.
pub struct SqsQueue {
    pub row: Queue,
    pub profile: Arc<QueueProfile>,
}

pub fn is_queue_name(name: &str) -> bool {
    name.len() <= 80 && is_identifier(name.trim_suffix(FIFO_SUFFIX))
}

pub fn arn(state: &AppState, name: &str) -> String {
    format!("arn:aws:sqs:{}:{}:{name}", state.sqs.sqs_region, state.sqs.sqs_account)
}

pub fn changed(change: ProfileChange<SqsError>) -> SqsResult<()> {
    match change {
        ProfileChange::Stored(_) | ProfileChange::Unchanged => Ok(()),
        ProfileChange::NoQueue => Err(no_queue()),
        ProfileChange::Refused(error) => Err(error),
    }
}

impl Call {
    pub fn params(&self) -> Params<'_> {
        Params(&self.fields)
    }

    pub fn header(&self, name: &str) -> Option<&str> {
        self.head.headers.get(name)?.to_str().ok()
    }

    pub fn subject(&self) -> Option<&str> {
        self.identity.token.as_ref()?.sub.as_deref()
    }

    /// The queue's URL, under the address at which the client reached the broker.
    pub fn url(&self, name: &str) -> String {
        /// The longest domain name with a port. A listing repeats the host a thousand times.
        const HOST_BYTES_MAX: usize = 260;
        let is_forwarded_tls = self.header("x-forwarded-proto").is_some_and(|scheme| scheme.starts_with("https"));
        let scheme = if self.state.is_encrypted || is_forwarded_tls { "https" } else { "http" };
        let host = self.header("host").filter(|host| host.len() <= HOST_BYTES_MAX).unwrap_or("localhost");
        format!("{scheme}://{host}/{}/{name}", self.state.sqs.sqs_account)
    }

    pub async fn find(&self, name: &str) -> SqsResult<Option<SqsQueue>> {
        if !is_queue_name(name) {
            return Ok(None);
        }
        let row =
            self.state.broker()?.sqs().profiles.queue_named(QueueName { tenant: self.identity.tenant, name }).await?;
        Ok(row
            .filter(|row| !row.options.ordered)
            .and_then(|row| Some(SqsQueue { profile: row.profile.0.clone()?, row })))
    }

    /// The queue that `QueueUrl` names, or else the request's path.
    pub async fn queue(&self) -> SqsResult<SqsQueue> {
        let path = Some(self.head.uri.path()).filter(|path| *path != "/");
        let url = self.params().text("QueueUrl")?.or(path).ok_or_else(|| missing("QueueUrl"))?;
        self.find(last_segment(url)).await?.ok_or_else(no_queue)
    }

    /// Changes a queue's profile under its row lock. `edit` also gets the row, and the time in Unix milliseconds.
    pub async fn edit(
        &self,
        queue: &SqsQueue,
        edit: impl FnOnce(&mut QueueProfile, &mut QueueRow, i64) -> SqsResult<()> + Send + 'static,
    ) -> SqsResult<()> {
        let name = queue.row.qualified_name().to_owned();
        let change = self.state.broker()?.sqs().profiles.change::<SqsError>(
            name,
            false,
            move |row, ChangeContext { now, .. }| {
                let before = row.profile.0.clone().ok_or_else(no_queue)?;
                let mut profile = QueueProfile::clone(&before);
                let options_before = row.options.clone();
                edit(&mut profile, row, now.timestamp_millis())?;
                if profile.attributes != before.attributes || row.options != options_before {
                    profile.modified_at_ms = now.timestamp_millis();
                }
                row.profile.0 = Some(Arc::new(profile));
                Ok(())
            },
        );
        changed(change.await?)
    }
}
