//! The page `/console/test-queue`, on which a user can push a test message to a queue and consume messages by hand.

mod consumer;

use maud::{Html, html};
use serde_json::value::RawValue;

use super::forms::{Control, Errors, invalid, outcome, required, submitted, typed_name};
use super::frame::{PageQuery, PageResult, Tab, Visitor};
use super::page::Page;
use super::problems::{TEST_GROUP, group_name};
use super::queue::queue_not_found;
use super::text::{State as Health, counted, link};
use crate::broker::messages::headers::Headers;
use crate::broker::push::{Producer, PushItem, PushStatus};
use crate::http::json::explain;
use crate::http::request::audited::nothing_done;
use crate::http::request::body::CommandBody;
use crate::http::request::caller::Credential;
use crate::http::request::extract::Query;
use crate::http::routes::{Route, route};
use crate::http::state::AppState;
use crate::ids::DEFAULT_PARTITION;
use crate::input::nesting;
use consumer::{Received, consume};

pub const ROUTES: &[Route] = &[
    route!(get "/console/test-queue" ReadOnly Tenant "Show the forms that send and receive test messages" => show)
        .page(),
    route!(post "/console/send-message" ReadWrite Tenant "Send a test message" => send).page(),
    route!(post "/console/test-consumer" ReadWrite Tenant "Use the test consumer" => consume).page(),
];

/// The form for sending a test message names at most this many of the consumer groups that will receive it.
const NAMED_MAX: usize = 5;

/// The state of the console page that sends and receives test messages.
#[derive(Default)]
struct View<'a> {
    queue: &'a str,
    /// The message that the user has received on this page and not yet acknowledged, if any.
    received: Option<Received>,
    /// The submitted form, so that it can be corrected or sent again.
    draft: Option<&'a Query>,
    errors: Errors,
    notice: Html,
}

pub async fn show(state: AppState, visitor: Visitor, PageQuery(query): PageQuery) -> PageResult {
    let view = View { queue: required(&query, "name")?, received: Received::read(&query)?, ..View::default() };
    view.page(&state, &visitor).await
}

pub async fn send(state: AppState, visitor: Visitor, credential: Credential, body: CommandBody) -> PageResult {
    let (form, broker) = (submitted(&body)?, state.broker()?);
    let queue = required(&form, "name")?;
    // Check that the queue still exists, because a push would recreate a deleted queue.
    if broker.console().queue(visitor.caller.queue(queue)).await?.is_none() {
        return queue_not_found(&state, &visitor, queue).await;
    }
    let mut view = View { queue, received: Received::read(&form)?, draft: Some(&form), ..View::default() };
    let fields = (
        view.errors.check("payload", payload(form.text("payload").unwrap_or_default())),
        view.errors.check("headers", headers(form.text("headers").unwrap_or_default())),
        view.errors.check("partition", typed_name(&form, "partition")),
        view.errors.check("transactionId", typed_name(&form, "transactionId")),
    );
    let (Some(payload), Some(headers), Some(partition), Some(id)) = fields else {
        view.notice = outcome(Health::Bad, &html! { "The message was not sent. Correct the marked fields." });
        return invalid(view.page(&state, &visitor).await);
    };
    let item = PushItem {
        queue,
        partition: if partition.is_empty() { DEFAULT_PARTITION } else { partition },
        transaction_id: Some(id).filter(|id| !id.is_empty()),
        trace_id: None,
        payload: payload.get().as_bytes(),
        headers: headers.as_ref().map(Headers::as_str),
    };
    let partition = item.partition;
    let producer = Producer { tenant: visitor.caller.tenant, sub: credential.sub(), held: &body.held };
    let status = broker.push(&[item], producer).await?.pop().map(|result| result.status);
    broker.console().forget();
    let (health, text) = match status {
        Some(PushStatus::Queued { offset }) => (
            Health::Ok,
            html! {
                "The message was stored in partition " (partition) " at offset " (offset.0) ". "
                a href=(link("messages", &[("queue", queue), ("partition", partition)])) { "View messages" }
            },
        ),
        Some(PushStatus::Buffered) => (
            Health::Ok,
            html! { "The message is buffered on the broker's disk, and will be stored in the database later." },
        ),
        Some(PushStatus::Duplicate { offset }) => (
            Health::Warn,
            html! { "Nothing was stored, because the message at offset " (offset.0) " has the same transaction id." },
        ),
        Some(PushStatus::Failed { error }) => (Health::Bad, html! { "The push failed: " (error) }),
        None => (Health::Bad, html! { "The push failed." }),
    };
    view.notice = outcome(health, &text);
    let shown = view.page(&state, &visitor).await;
    if health == Health::Ok { shown } else { shown.map(nothing_done) }
}

fn payload(text: &str) -> Result<&RawValue, String> {
    let text = text.trim_start_matches('\u{feff}');
    if text.trim().is_empty() {
        return Err("Enter a payload.".to_owned());
    }
    nesting::check(text.as_bytes()).map_err(|error| format!("The {error}."))?;
    serde_json::from_str(text)
        .map_err(|error| format!("{} Put plain text in double quotes.", invalid_json(text, &error)))
}

fn invalid_json(text: &str, error: &serde_json::Error) -> String {
    format!("This is not valid JSON: {}.", explain(text.as_bytes(), error))
}

/// Parses message headers that the user typed, as a JSON object or as `name: value` lines.
fn headers(text: &str) -> Result<Option<Headers>, String> {
    let member = |(nth, line): (usize, &str)| {
        let (name, value) =
            line.split_once(':').ok_or_else(|| format!("Line {} must have the form name: value.", nth + 1))?;
        Ok(format!("{}:{}", serde_json::json!(name.trim()), serde_json::json!(value.trim())))
    };
    let json = if text.trim_start().starts_with('{') {
        serde_json::from_str::<&RawValue>(text).map_err(|error| invalid_json(text, &error))?.to_string()
    } else {
        let lines = text.lines().enumerate().filter(|(_, line)| !line.trim().is_empty());
        format!("{{{}}}", lines.map(member).collect::<Result<Vec<String>, String>>()?.join(","))
    };
    Headers::parse(&json).map_err(|error| format!("{error}."))
}

impl View<'_> {
    /// Returns the query parameters that identify this page's queue and leased message, so that a reload keeps them.
    fn selection(&self) -> Vec<(&str, &str)> {
        self.received.iter().flat_map(Received::parameters).chain([("name", self.queue)]).collect()
    }

    fn hidden_fields(&self) -> Html {
        html! { @for (name, value) in self.selection() { input type="hidden" name=(name) value=(value); } }
    }

    async fn page(self, state: &AppState, visitor: &Visitor) -> PageResult {
        let (console, name) = (state.broker()?.console(), visitor.caller.queue(self.queue));
        if console.queue(name).await?.is_none() {
            return queue_not_found(state, visitor, self.queue).await;
        }
        let groups = console.group_names(name).await?;
        let others: Vec<&str> =
            groups.iter().filter(|group| *group != TEST_GROUP).map(|group| group_name(group)).collect();
        let standing = consumer::Standing { is_registered: others.len() < groups.len(), is_alone: others.is_empty() };
        let (panel, held) = consumer::panel(state, visitor, &self, standing).await?;
        let body = html! {
            (self.notice)
            @if visitor.rights.may("send-message") { div.halves { (self.sender(&others)) (panel) } }
            @else { p { "Your role cannot send or receive messages." } }
        };
        let title = "Send and receive test messages";
        let head = html! { h1 { a href=(link("queue", &[("name", self.queue)])) { (self.queue) } " " span.dim { "/" } " " (title) } };
        let page =
            Page::new(Tab::Queues, title, body).with_heading(head).with_address(link("test-queue", &self.selection()));
        Page { held, is_static: true, ..page }.show(state, visitor).await
    }

    /// Renders the form that sends a test message. `groups` names the real consumer groups that would receive it.
    fn sender(&self, groups: &[&str]) -> Html {
        let field = |name: &str, label: &str, control: Control, example: &str, about: &str| {
            let value = self.draft.map_or(example, |draft| draft.text(name).unwrap_or_default());
            self.errors.field(name, &html! { (label) }, control, value, about)
        };
        let named = groups.get(..NAMED_MAX).unwrap_or(groups);
        html! {
            form.panel.sender #sender method="post" action="send-message" data-keep {
                h2 { "Send a message" }
                @if groups.is_empty() { p { "This is a real message. Any consumer group of this queue can receive it." } } @else {
                    p { span.state.warn {
                        "This is a real message. It is delivered to the " (counted(groups.len() as i64, "consumer group")) " of this queue: "
                        (named.join(", ")) @if named.len() < groups.len() { " and others" } "."
                    } }
                }
                (self.hidden_fields())
                (field("payload", "Payload", Control::Lines(6), r#"{"hello": "world"}"#, "Any JSON value."))
                (field("headers", "Headers", Control::Lines(2), "", "Optional. Write one header per line, such as reply-to: ada, or a JSON object."))
                div.fields {
                    (field("partition", "Partition", Control::Line, "", "Optional. Messages in one partition are delivered in order."))
                    (field("transactionId", "Transaction id", Control::Line, "", "Optional. If a recent message in the same partition has this id, the new message is ignored as a duplicate."))
                }
                div.acts { button.go { "Send message" } }
            }
        }
    }
}
