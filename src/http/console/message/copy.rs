//! Pushing a copy of a stored message, with the same headers or with edited ones.

use maud::{Html, html};
use serde_json::value::RawValue;
use serde_json::{Value, json};

use super::{Selection, outcome, page};
use crate::broker::messages::encryption::is_envelope;
use crate::broker::messages::headers::{self, Headers};
use crate::broker::push::{Producer, PushItem, PushStatus};
use crate::broker::reports::inspect::messages::{ListedMessage, MessageDetail};
use crate::http::console::frame::{PageResult, Visitor};
use crate::http::console::text::{State as Health, curl};
use crate::http::error::{ApiError, ApiResult};
use crate::http::request::audited::nothing_done;
use crate::http::request::body::CommandBody;
use crate::http::request::caller::Credential;
use crate::http::request::extract::Query;
use crate::http::state::AppState;

/// The form that pushes a copy of a message shows an equivalent curl command only if the payload is smaller than this.
const COPIED_BYTES: usize = 8 << 10;

pub async fn push_copy(state: AppState, visitor: Visitor, credential: Credential, body: CommandBody) -> PageResult {
    let form = Some(std::str::from_utf8(&body).map_err(ApiError::bad_body)?);
    let (selection, query) = (Selection::read(form)?, Query::parse(form)?);
    let given = query.text("headers").map(str::trim).filter(|text| !text.is_empty()).unwrap_or("null");
    let given: &RawValue = serde_json::from_str(given)
        .map_err(|error| ApiError::BadRequest(format!("headers must be a JSON object: {error}")))?;
    let headers = Headers::parse(given.get()).map_err(|error| ApiError::BadRequest(error.to_string()))?;
    let pushed = push(&state, &visitor, &credential, &selection, headers.as_ref()).await?;
    let notice = match &pushed {
        Ok(text) => outcome(Health::Ok, &html! { (text) }),
        Err(why) => outcome(Health::Bad, &html! { "The copy was not pushed: " (why) "." }),
    };
    let shown = page(&state, &visitor, &selection, Some(notice)).await;
    if pushed.is_ok() { shown } else { shown.map(nothing_done) }
}

/// Pushes a copy of the selected message. The inner result is a success or failure message for the user.
async fn push(
    state: &AppState,
    visitor: &Visitor,
    credential: &Credential,
    selection: &Selection,
    headers: Option<&Headers>,
) -> ApiResult<Result<String, String>> {
    let (broker, tenant) = (state.broker()?, visitor.caller.tenant);
    let found = broker.inspection().message(tenant, &selection.partition, &selection.id, selection.at()).await?;
    let Some(MessageDetail { message, held, .. }) = found else {
        return Ok(Err("the message no longer exists".into()));
    };
    let frame = message.frame.as_ref().filter(|_| visitor.rights.sees_payloads);
    // Skip a payload that this broker could not decrypt, or the copy would contain the ciphertext.
    let payload =
        frame.and_then(|frame| frame.payload.as_deref().filter(|data| !(frame.is_encrypted && is_envelope(data))));
    let Some(payload) = payload else { return Ok(Err("its payload cannot be read".into())) };
    let item = PushItem {
        queue: &message.place.queue_name,
        partition: &message.place.partition_name,
        transaction_id: None,
        trace_id: None,
        payload,
        headers: headers.map(Headers::as_str),
    };
    let results = broker.push(&[item], Producer { tenant, sub: credential.sub(), held: &held }).await?;
    broker.console().forget();
    let Some(result) = results.first() else { return Ok(Err("the push returned no result".into())) };
    Ok(match &result.status {
        PushStatus::Failed { error } => Err(error.to_string()),
        PushStatus::Buffered => {
            Ok("The copy is buffered on the broker's disk, and will be stored in the database later.".into())
        }
        _ => Ok(format!("The copy was pushed with transaction id {}.", result.minted_id)),
    })
}

/// Renders the form that pushes a copy of `message` to the same partition, and the equivalent curl command.
pub(super) fn form(visitor: &Visitor, selection: &Selection, message: &ListedMessage, payload: &RawValue) -> Html {
    let stored = message.frame.iter().filter_map(|frame| frame.headers.as_deref()).flat_map(headers::entries);
    let headers: Value = stored.filter(|(name, _)| !headers::is_reserved(name)).collect();
    let has_headers = headers.as_object().is_some_and(|headers| !headers.is_empty());
    let (queue, partition) = (json!(message.place.queue_name), json!(message.place.partition_name));
    let member = if has_headers { format!(r#","headers":{headers}"#) } else { String::new() };
    let body = (payload.get().len() < COPIED_BYTES)
        .then(|| format!(r#"{{"items":[{{"queue":{queue},"partition":{partition}{member},"payload":{payload}}}]}}"#));
    html! {
        details {
            summary { "Push a copy of this message" }
            p.dim { "The copy is appended to the same partition with a new transaction id. Every consumer group receives it." }
            @if visitor.rights.may("push-copy") {
                form.acts method="post" action="push-copy" {
                    input type="hidden" name="partition" value=(selection.partition);
                    input type="hidden" name="id" value=(selection.id);
                    input type="hidden" name="offset" value=(selection.offset);
                    label { "Headers as JSON " input type="text" name="headers" value=[has_headers.then(|| headers.to_string())] placeholder=r#"{"name": "value"}"#; }
                    button { "Push copy" }
                }
            }
            @if let Some(body) = &body { (curl("copy", &visitor.endpoint, "POST", "api/v1/push", Some(body))) }
        }
    }
}
