//! `/console/queue-options`: the form that creates a queue or changes its options.

use maud::{Html, html};
use serde_json::{Map, Value};

use super::forms::{Control, Errors, invalid, outcome, required, submitted, typed_name};
use super::frame::{PageQuery, PageResult, Tab, Visitor};
use super::options::{FOR_QUEEN, Kind, SECTIONS, Setting, losses, settings};
use super::page::Page;
use super::problems::row_id;
use super::queue::{queue_not_found, queue_page};
use super::text::{State as Health, escaped, link};
use crate::broker::catalog::options::partition_limits::check_queue_kind;
use crate::broker::catalog::options::{ConfigureRequest, retention};
use crate::broker::catalog::queues::Queue;
use crate::http::error::{ApiError, ApiResult};
use crate::http::request::audited::nothing_done;
use crate::http::request::body::CommandBody;
use crate::http::request::extract::Query;
use crate::http::routes::{Route, route};
use crate::http::state::AppState;

pub const ROUTES: &[Route] = &[
    route!(get "/console/queue-options" ReadOnly Tenant "Show the form for a queue's options" => show).page(),
    route!(post "/console/create-queue" ReadWrite Tenant "Create a queue" => create).page(),
    route!(post "/console/configure-queue" ReadWrite Tenant "Change the options of a queue" => configure).page(),
];

struct Editor {
    /// The queue whose options are being edited, or `None` if the form creates a new queue.
    queue: Option<Queue>,
    given: Query,
    /// The form's initial values, encoded as a query string. Only fields that the user changed from these are saved, so
    /// that saving does not overwrite concurrent changes to other options.
    before: String,
    errors: Errors,
}

impl Editor {
    fn new(queue: Option<Queue>, given: Query) -> Editor {
        let options = queue.as_ref().map(|queue| queue.options.clone()).unwrap_or_default();
        let typed =
            |setting: &Setting| if setting.is_unset(&options) { String::new() } else { setting.typed(&options) };
        let current = settings().map(|setting| format!("{}={}", setting.key, escaped(&typed(setting))));
        let current = current.collect::<Vec<_>>().join("&");
        let before = given.text("before").map_or(current, str::to_owned);
        Editor { queue, given, before, errors: Errors::default() }
    }

    /// Builds the request that saves the options that the user changed. Invalid fields go to `self.errors` instead.
    fn request(&mut self, queue: &str) -> ApiResult<ConfigureRequest> {
        let merge = |options: Map<String, Value>| {
            let body = [("queue", queue.into()), ("mode", "merge".into()), ("options", options.into())];
            ConfigureRequest::parse(body.into_iter().map(|(key, value)| (key.to_owned(), value)).collect())
        };
        let (before, mut changes) = (Query::parse(Some(&self.before))?, Map::new());
        for setting in settings().filter(|setting| self.given.given(setting.key)) {
            let text = self.given.text(setting.key).unwrap_or_default().trim();
            if text == before.text(setting.key).unwrap_or_default() {
                continue;
            }
            let change = setting.parse(text).and_then(|value| {
                let change = Map::from_iter([(setting.key.to_owned(), value)]);
                merge(change.clone()).map(|_| change).map_err(|error| format!("{error}."))
            });
            changes.extend(self.errors.check(setting.key, change).unwrap_or_default());
        }
        retention::follow_periods(&mut changes);
        let request = merge(changes).map_err(|error| ApiError::BadRequest(error.to_string()))?;
        // A value can be valid alone and conflict with another option. The error begins with the option's name.
        let is_fifo =
            self.queue.as_ref().and_then(|queue| queue.profile.0.as_ref()).is_some_and(|profile| profile.fifo);
        let options = request.apply(self.queue.as_ref().map(|queue| queue.options.clone()));
        if self.errors.is_empty()
            && let Err(error) = options.and_then(|options| check_queue_kind(&options, is_fifo))
        {
            let text = format!("{error}.");
            let setting = settings().find(|setting| text.split(' ').next() == Some(setting.key));
            let setting = setting.ok_or_else(|| ApiError::BadRequest(error.to_string()))?;
            self.errors.check::<()>(setting.key, Err(text));
        }
        Ok(request)
    }

    fn field(&self, setting: &Setting, before: &Query) -> Html {
        let source = if self.given.given(setting.key) { &self.given } else { before };
        let mut about = setting.about.to_owned();
        if let Kind::Time(unit, _) = setting.kind {
            about += &format!(" A number without a unit is in {}.", unit.into_str());
        }
        if let Kind::Time(_, zero) | Kind::Count(zero) = setting.kind
            && !zero.is_empty()
        {
            about += &format!(" 0 means {zero}.");
        }
        if setting.kind == Kind::Rate {
            about += " 0 means unlimited.";
        }
        let control = match setting.kind {
            Kind::Switch => Control::Choice(&[("on", "On"), ("off", "Off")]),
            _ => Control::Line,
        };
        let label = html! { (setting.name) " " code { (setting.key) } };
        self.errors.field(setting.key, &label, control, source.text(setting.key).unwrap_or_default(), &about)
    }

    async fn page(&self, state: &AppState, visitor: &Visitor, notice: Html) -> PageResult {
        let before = Query::parse(Some(&self.before))?;
        let is_changed = |one: &Setting| self.given.given(one.key) && self.given.text(one.key) != before.text(one.key);
        let sections = html! {
            p.dim { "Write durations like 500ms, 30s, 15m or 7d. Empty a field to restore its default." }
            @for (heading, settings) in &SECTIONS {
                @let fields = html! { div.fields { @for setting in *settings { (self.field(setting, &before)) } } };
                @if *heading == FOR_QUEEN {
                    // An error can concern an option that was not changed, because it conflicts with another.
                    details #for-queen open[!self.errors.is_empty() || settings.iter().any(is_changed)] { summary { (heading) } (fields) }
                } @else {
                    fieldset { legend { h2 { (heading) } } (fields) }
                }
            }
        };
        let has_changes = settings().any(is_changed);
        let name = self.queue.as_ref().map(|queue| queue.name.as_str());
        let (action, title) =
            if name.is_some() { ("configure-queue", "Edit options") } else { ("create-queue", "Create a queue") };
        let back = name.map_or("queues".to_owned(), |name| link("queue", &[("name", name)]));
        let body = html! {
            (notice)
            @if !self.errors.is_empty() { (outcome(Health::Bad, &html! { "Nothing was saved. Correct the marked fields." })) }
            @if visitor.rights.may(action) {
                form.editor #editor method="post" action=(action) {
                    input type="hidden" name="before" value=(self.before);
                    @if let Some(name) = name {
                        input type="hidden" name="name" value=(name);
                        (sections)
                    } @else {
                        div.fields {
                            (self.errors.field("name", &html! { "Queue name" }, Control::Line, self.given.text("name").unwrap_or_default(),
                                "Names are case-sensitive. A queue cannot be renamed."))
                        }
                        details open[has_changes] { summary { "Options (you can also change them later)" } (sections) }
                    }
                    div.acts { button.go { @if name.is_some() { "Save options" } @else { "Create queue" } } a href=(back) { "Cancel" } }
                }
            } @else {
                p { "Your role cannot create or change queues." }
            }
        };
        let head = html! { h1 { a href=(back) { (name.unwrap_or("Queues")) } " " span.dim { "/" } " " (title) } };
        Page { is_static: true, ..Page::new(Tab::Queues, title, body).with_heading(head) }.show(state, visitor).await
    }
}

/// Shows the options form. Without the parameter `name`, the form creates a new queue.
pub async fn show(state: AppState, visitor: Visitor, PageQuery(query): PageQuery) -> PageResult {
    let queue = match query.name("name")? {
        Some(name) => match state.broker()?.console().queue(visitor.caller.queue(name)).await? {
            None => return queue_not_found(&state, &visitor, name).await,
            found => found,
        },
        None => None,
    };
    Editor::new(queue, Query::default()).page(&state, &visitor, html! {}).await
}

pub async fn create(state: AppState, visitor: Visitor, body: CommandBody) -> PageResult {
    let mut editor = Editor::new(None, submitted(&body)?);
    let name = match typed_name(&editor.given, "name") {
        Ok("") => Err("Enter a name for the queue.".to_owned()),
        Ok(name) if state.broker()?.console().queue(visitor.caller.queue(name)).await?.is_some() => {
            Err("A queue with this name already exists.".to_owned())
        }
        other => other.map(str::to_owned),
    };
    let name = editor.errors.check("name", name).unwrap_or_default();
    let request = editor.request(&name)?;
    if !editor.errors.is_empty() {
        return invalid(editor.page(&state, &visitor, html! {}).await);
    }
    let done =
        html! { "The queue was created. " a href=(link("test-queue", &[("name", &name)])) { "Send a test message" } };
    save(&state, &visitor, request, &done).await
}

/// Saves the options of a queue. If the new options would delete data sooner, it first asks for confirmation.
pub async fn configure(state: AppState, visitor: Visitor, body: CommandBody) -> PageResult {
    let given = submitted(&body)?;
    let name = required(&given, "name")?.to_owned();
    let Some(queue) = state.broker()?.console().queue(visitor.caller.queue(&name)).await? else {
        return queue_not_found(&state, &visitor, &name).await;
    };
    let old = queue.options.clone();
    let mut editor = Editor::new(Some(queue), given);
    let request = editor.request(&name)?;
    if !editor.errors.is_empty() {
        return invalid(editor.page(&state, &visitor, html! {}).await);
    }
    let new = request.apply(Some(old.clone())).map_err(|error| ApiError::BadRequest(error.to_string()))?;
    let losses = losses(&old, &new);
    // The user confirms a hash of the deletion warnings, so an edit that changes them needs a new confirmation.
    let confirmation = row_id(&[&losses.concat()]);
    if !losses.is_empty() && editor.given.text("sure") != Some(confirmation.as_str()) {
        let question = html! {
            section.outcome.question #outcome role="alert" {
                h2 { "These options delete data" }
                ul { @for loss in &losses { li { (loss) } } }
                p { "This also applies to what is stored now, and cannot be undone. Nothing has been saved yet." }
                // Enter in a field presses the form's first button, which must not be the confirmation.
                input.said type="submit" form="editor" tabindex="-1" aria-hidden="true" aria-label="Save options";
                div.acts { button.danger form="editor" name="sure" value=(confirmation) { "Save and delete" } }
            }
        };
        return editor.page(&state, &visitor, question).await.map(nothing_done);
    }
    save(&state, &visitor, request, &html! { "The options were saved." }).await
}

async fn save(state: &AppState, visitor: &Visitor, request: ConfigureRequest, done: &Html) -> PageResult {
    let queue = state.broker()?.queue_admin().configure(visitor.caller.tenant, request).await?;
    state.broker()?.console().forget();
    queue_page(state, visitor, &queue.name, &Query::default(), outcome(Health::Ok, done)).await
}
