//! Routes that pause and resume a consumer group in one partition. See `docs/reference/protocol/groups.md`.

use std::time::Duration;

use axum::extract::Path;
use axum::http::StatusCode;

use crate::broker::ack::resolve::decision::AckDelay;
use crate::broker::admin::groups::{PartitionSwitch, Switched};
use crate::http::access::Access;
use crate::http::error::{ApiError, ApiResult, envelope};
use crate::http::json::whole;
use crate::http::request::audited::nothing_done;
use crate::http::request::body::CommandBody;
use crate::http::request::caller::{Caller, Credential};
use crate::http::request::extract::{check_name, object};
use crate::http::routes::{ABSENT, Route, route};
use crate::http::schema::models::{Described, Time, models, reply};
use crate::http::schema::{COUNT, Schema, component, optional};
use crate::http::state::AppState;

pub const ROUTES: &[Route] = &[
    route!(post "/api/v1/consumer-groups/{group}/queues/{queue}/partitions/{partition}/pause" ReadWrite Tenant "Pause delivery from a partition to one consumer group" => pause)
        .deletes()
        .audited()
        .optional_body(PAUSE_REQUEST)
        .returns(PartitionPause::SCHEMA)
        .responses(&[ABSENT]),
    route!(post "/api/v1/consumer-groups/{group}/queues/{queue}/partitions/{partition}/resume" ReadWrite Tenant "Resume delivery from a partition to one consumer group" => resume)
        .deletes()
        .audited()
        .returns(PartitionPause::SCHEMA)
        .responses(&[ABSENT]),
];

const PAUSE_REQUEST: Schema = component(
    "PauseRequest",
    "How long a partition is paused.",
    &[optional("delayMs", COUNT, "The least duration of the pause. Without it, only a resume ends the pause.")],
);

models! {
    Serialize, "camelCase";

    /// The pause of a consumer group in one partition.
    struct PartitionPause<'a> {
        queue: &'a str,
        consumer_group: &'a str,
        partition: &'a str,
        paused: bool,
        /// When the pause ends, which can be later than requested. Null if there is none, or if only a resume ends it.
        paused_until: Option<Time>,
        /// Present if the queue had no such partition, so that the pause has created it. Its name may be mistyped.
        #[serde(skip_serializing_if = "Option::is_none")]
        new_partition: Option<bool>,
    }
}

type Names = (String, String, String);

pub async fn pause(
    state: AppState,
    caller: Caller,
    credential: Credential,
    Path(names): Path<Names>,
    body: CommandBody,
) -> ApiResult {
    let duration = duration_of(&body)?;
    // The permission `consume` only postpones a partition that exists. It could not resume one.
    let is_restricted = credential.is_restricted(Access::ReadWrite);
    if is_restricted && duration.is_none() {
        return Err(credential.lacks_role(Access::ReadWrite));
    }
    let response = switch(&state, caller, &names, PartitionSwitch::Pause(duration), !is_restricted).await?;
    // Workers send a timed pause for every throttled job, which would flood the audit trail.
    Ok(if duration.is_some() { nothing_done(response) } else { response })
}

pub async fn resume(state: AppState, caller: Caller, Path(names): Path<Names>) -> ApiResult {
    switch(&state, caller, &names, PartitionSwitch::Resume, false).await
}

/// A null duration is refused, because it would otherwise pause the partition for good.
fn duration_of(body: &[u8]) -> ApiResult<Option<Duration>> {
    let fields = object(body)?;
    let Some(delay) = fields.get("delayMs") else { return Ok(None) };
    match whole(delay).and_then(|ms| u64::try_from(ms).ok()).filter(|ms| *ms <= u64::from(AckDelay::MS_MAX)) {
        Some(ms) => Ok(Some(Duration::from_millis(ms))),
        None => Err(ApiError::BadRequest(format!(
            "delayMs must be a whole number of milliseconds from 0 to {}, or absent to pause until a resume",
            AckDelay::MS_MAX
        ))),
    }
}

async fn switch(state: &AppState, caller: Caller, names: &Names, switch: PartitionSwitch, creates: bool) -> ApiResult {
    let (group, queue, partition) = names;
    check_name("group", group)?;
    check_name("queue", queue)?;
    check_name("partition", partition)?;
    let admin = state.broker()?.group_admin();
    Ok(match admin.switch_partition(group, caller.queue(queue), partition, switch, creates).await? {
        Switched::NoGroup => envelope(StatusCode::NOT_FOUND, "Consumer group not found on this queue"),
        Switched::NoPartition => envelope(StatusCode::NOT_FOUND, "Partition not found"),
        done @ (Switched::Done(pause) | Switched::Created(pause)) => reply(&PartitionPause {
            queue,
            consumer_group: group,
            partition,
            paused: pause.is_paused,
            paused_until: pause.pause_ends_at.map(Time::millis),
            new_partition: matches!(done, Switched::Created(_)).then_some(true),
        }),
    })
}
