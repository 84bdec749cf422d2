//! The actions that start, list and cancel the draining of a dead-letter queue.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::attributes::last_segment;
use super::call::{Call, SqsQueue, arn};
use super::error::{Fault, SqsResult, invalid, invalid_value};
use super::wire::output::Output;
use crate::broker::sqs::profiles::ProfileFilter;
use crate::broker::sqs::redrive::{RedriveTask, TaskState};

const RATE: &str = "MaxNumberOfMessagesPerSecond";
const MOVED: &str = "ApproximateNumberOfMessagesMoved";

/// A task handle is this object in base64.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct TaskHandle {
    task_id: Uuid,
    source_arn: String,
}

fn handle_of(call: &Call, source: &SqsQueue, task_id: Uuid) -> String {
    let handle = TaskHandle { task_id, source_arn: arn(&call.state, &source.row.name) };
    STANDARD.encode(serde_json::to_vec(&handle).unwrap_or_default())
}

async fn queue_at(call: &Call, parameter: &str, address: &str) -> SqsResult<SqsQueue> {
    let queue = call.find(last_segment(address)).await?;
    queue.ok_or_else(|| Fault::ResourceNotFoundException.because(format!("The queue in {parameter} does not exist.")))
}

pub async fn start(call: &Call) -> SqsResult<Output> {
    let (broker, params) = (call.state.broker()?, call.params());
    let source = queue_at(call, "SourceArn", params.required("SourceArn")?).await?;
    let per_second = params.number(RATE, 1..=500)?.map(u32::cast_signed);
    let filter = ProfileFilter { dead_letter_queue: Some(&source.row.name), limit: 1, ..ProfileFilter::default() };
    if broker.sqs().profiles.queue_names(call.identity.tenant, filter).await?.is_empty() {
        return Err(invalid("Source queue must be configured as a Dead Letter Queue."));
    }
    let destination = params.text("DestinationArn")?.filter(|address| !address.is_empty());
    if let Some(address) = destination
        && queue_at(call, "DestinationArn", address).await?.profile.fifo != source.profile.fifo
    {
        return Err(invalid_value(
            "DestinationArn",
            address,
            "The destination must be of the same type as the source.",
        ));
    }
    let id = broker.sqs().redrive_tasks.start(&source.row, destination.map(last_segment), per_second).await?;
    let id =
        id.ok_or_else(|| invalid("There is already a task running. A source queue can have only one active task."))?;
    Ok(Output::of("TaskHandle", handle_of(call, &source, id)))
}

pub async fn list(call: &Call) -> SqsResult<Output> {
    let source = queue_at(call, "SourceArn", call.params().required("SourceArn")?).await?;
    let limit = call.params().number("MaxResults", 1..=10)?.unwrap_or(1);
    let tasks = call.state.broker()?.sqs().redrive_tasks.list(&source.row, limit.into()).await?;
    Ok(Output::of("Results", tasks.into_iter().map(|task| describe(call, &source, task)).collect::<Vec<_>>()))
}

fn describe(call: &Call, source: &SqsQueue, task: RedriveTask) -> Output {
    Output::of("TaskHandle", (task.state == TaskState::Running).then(|| handle_of(call, source, task.id)))
        .with("Status", <&str>::from(task.state).to_ascii_uppercase())
        .with("SourceArn", arn(&call.state, &source.row.name))
        .with("DestinationArn", task.destination.map(|name| arn(&call.state, &name)))
        .with(RATE, task.per_second)
        .with(MOVED, task.moved)
        .with("ApproximateNumberOfMessagesToMove", task.total)
        .with("FailureReason", task.error)
        .with("StartedTimestamp", task.created_at.timestamp_millis())
}

pub async fn cancel(call: &Call) -> SqsResult<Output> {
    let text = call.params().required("TaskHandle")?;
    let handle = STANDARD.decode(text).ok().and_then(|json| serde_json::from_slice::<TaskHandle>(&json).ok());
    let handle = handle.ok_or_else(|| invalid("Value for parameter TaskHandle is invalid."))?;
    queue_at(call, "TaskHandle", &handle.source_arn).await?;
    let moved = call.state.broker()?.sqs().redrive_tasks.cancel(call.identity.tenant, handle.task_id).await?;
    Ok(Output::of(MOVED, moved.ok_or_else(|| Fault::ResourceNotFoundException.because("Task does not exist."))?))
}
