//! Checks the queues and consumer groups of a request against its token's permissions.
//!
//! The guard has already refused the routes that no permission opens (`access.rs`). A token whose role allows the route needs none
//! of these checks, so a handler first asks [`Credential::is_restricted`].

use axum::http::Uri;
use percent_encoding::percent_decode_str;

use crate::broker::ack::{AckItem, AckTarget};
use crate::broker::admin::queues::Preview;
use crate::broker::catalog::options::ConfigureRequest;
use crate::broker::catalog::queues::Queue;
use crate::broker::timers::{Operation, Replaces};
use crate::http::access::{Access, Permit};
use crate::http::authentication::permissions::{Action, Pattern, Permission};
use crate::http::error::{ApiError, ApiResult};
use crate::http::request::caller::{Caller, Credential};
use crate::http::request::extract::Query;
use crate::http::routes::Route;
use crate::http::state::AppState;
use crate::ids::{LeaseId, PartitionId};

/// Checks the names in a request's path and query, unless its handler does.
pub fn check_target(credential: &Credential, route: &Route, uri: &Uri) -> ApiResult<()> {
    let segment = |name: &str| {
        let (_, given) = route.path.split('/').zip(uri.path().split('/')).find(|(part, _)| *part == name)?;
        Some(percent_decode_str(given).decode_utf8_lossy())
    };
    match (Permit::of(route.method.into_str(), route.path), segment("{queue}"), segment("{group}")) {
        (Some(Permit::ByHandler(_)), ..) => Ok(()),
        (Some(Permit::Consume), Some(queue), Some(group)) => credential.require(Action::Consume(&group), &queue),
        (Some(Permit::Inspect), Some(queue), _) => credential.require(Action::Manage, &queue),
        (Some(Permit::Inspect), None, _) => match Query::parse(uri.query())?.text("queue") {
            Some(queue) => credential.require(Action::Manage, queue),
            None => require_all(credential, ""),
        },
        _ => Err(credential.lacks_role(route.access)),
    }
}

/// Requires `manage` for all queues with this prefix.
fn require_all(credential: &Credential, prefix: &str) -> ApiResult<()> {
    if credential.permissions().is_some_and(|held| held.manage_all(prefix)) {
        return Ok(());
    }
    Err(ApiError::missing(&Permission::Manage(Pattern::prefix(prefix))))
}

pub fn check_pushes<'a>(credential: &Credential, queues: impl Iterator<Item = &'a str>) -> ApiResult<()> {
    let mut last = None;
    for queue in queues {
        if last.replace(queue) != Some(queue) {
            credential.require(Action::Push, queue)?;
        }
    }
    Ok(())
}

/// Checks timer operations, and limits them to the timers of the token's own subject. The role `write-only` cancels none.
pub fn restrict_timers(credential: &Credential, operations: &mut [Operation]) -> ApiResult<()> {
    for operation in operations {
        match operation {
            Operation::Schedule { name, replaces, .. } => {
                credential.require(Action::Push, &name.queue)?;
                *replaces = Replaces::Own;
            }
            Operation::Cancel { name, owner, .. } => {
                let (Some(held), Some(sub)) = (credential.permissions(), credential.sub()) else {
                    return Err(credential.lacks_role(Access::ReadWrite));
                };
                if !held.allow(Action::Push, &name.queue) {
                    return Err(ApiError::missing(&Action::Push.permission(&name.queue)));
                }
                *owner = Some(sub.to_owned());
            }
        }
    }
    Ok(())
}

/// Checks acks, each given with its consumer group, by the queue to which its partition belongs.
///
/// The group's name needs no lookup, because it selects the cursor or the deliveries that the ack can change: under another
/// group's lease, the ack finds nothing. An ack for a partition that does not exist passes, and then fails as for any caller.
pub async fn check_acks(
    state: &AppState,
    caller: Caller,
    credential: &Credential,
    acks: Vec<(&str, &AckItem)>,
) -> ApiResult<()> {
    let broker = state.broker()?;
    let mut cursors: Vec<(PartitionId, &str)> = Vec::new();
    for same in acks.chunk_by(|one, next| one.1.target == next.1.target && one.0 == next.0) {
        if let Some((group, AckItem { target: AckTarget::Partition(wire), .. })) = same.first().copied() {
            cursors.extend(broker.ids().partition_of(*wire).map(|partition| (partition, group)));
        }
    }
    let partitions = cursors.iter().map(|(partition, _)| *partition).collect();
    let queues = broker.holders().queues_of(caller.tenant, partitions).await?;
    for (partition, group) in cursors {
        if let Some(queue) = queues.get(&partition) {
            credential.require(Action::Consume(group), &queue.name)?;
        }
    }
    Ok(())
}

/// Checks leases by the queues and consumer groups that hold them. A lease that has ended passes, and then extends nothing.
pub async fn check_leases(state: &AppState, caller: Caller, credential: &Credential, leases: &[&str]) -> ApiResult<()> {
    let leases = leases.iter().copied().filter_map(LeaseId::parse).collect();
    for holder in state.broker()?.holders().of_leases(caller.tenant, leases).await? {
        credential.require(Action::Consume(&holder.group), &holder.queue)?;
    }
    Ok(())
}

/// Checks a configure request. A token that only pushes or consumes may send one that changes nothing. It then gets the stored
/// queue, and the request must not be applied, because that could undo a concurrent change.
pub async fn check_declaration(
    state: &AppState,
    caller: Caller,
    credential: &Credential,
    request: &ConfigureRequest,
) -> ApiResult<Option<Queue>> {
    let manages = credential.require(Action::Manage, &request.queue);
    // Any other token could learn a queue's options by guessing them.
    if !credential.permissions().is_some_and(|held| held.concern(&request.queue)) {
        return manages.map(|()| None);
    }
    let Preview { stored, options } = state.broker()?.queue_admin().preview(caller.tenant, request).await?;
    if let Err(missing) = manages {
        return stored.filter(|queue| queue.options == options).map(Some).ok_or(missing);
    }
    // Labels put a queue's messages in front of the consumers that pop by label. A token may therefore set only the labels that
    // a queue of its own would get from its name.
    let (namespace, task) = (options.namespace.as_str(), options.task.as_str());
    let before = stored.as_ref().map_or(("", ""), |queue| (&*queue.options.namespace, &*queue.options.task));
    let named: Vec<&str> = request.queue.split('.').chain([""]).take(2).collect();
    let is_harmless =
        |label: &str, old: &str, own: Option<&&str>| label.is_empty() || label == old || own == Some(&label);
    if !(is_harmless(namespace, before.0, named.first()) && is_harmless(task, before.1, named.get(1))) {
        require_all(credential, &format!("{namespace}."))?;
    }
    Ok(None)
}
