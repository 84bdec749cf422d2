//! The page `/console/dead-letters`. It groups the dead letters of all queues by cause (similar error message), and
//! starts background jobs that replay or delete them.

mod letters;
pub(super) mod preview;

use axum::extract::RawQuery;
use chrono::{DateTime, DurationRound, SecondsFormat, TimeDelta, Utc};
use maud::{Html, html};
use serde_json::json;
use uuid::Uuid;

use super::cause::cause_text;
use super::frame::{PageResult, Tab, Visitor};
use super::graph::bars;
use super::letter_jobs;
use super::page::Page;
use super::problems::group_name;
use super::queues::{choice, page_offset};
use super::text::{count, counted, curl, link, moment, search_box};
use crate::broker::dead_letters::bulk::{JobAction, JobSpec};
use crate::broker::dead_letters::causes::{Cause, LetterSelection, SAMPLE};
use crate::broker::error::BrokerError;
use crate::broker::reports::console::LetterName;
use crate::broker::reports::problems::DEFAULT_GROUP_LABEL;
use crate::http::admin::dead_letters::empty_filter;
use crate::http::admin::letter_jobs::job_id;
use crate::http::error::{ApiError, ApiResult};
use crate::http::request::audited::nothing_done;
use crate::http::request::body::CommandBody;
use crate::http::request::extract::{Query, check_name, every, instant_of};
use crate::http::routes::{Route, route};
use crate::http::state::AppState;
use crate::ids::QUEUE_MODE_GROUP;

pub const ROUTES: &[Route] = &[
    route!(get "/console/dead-letters" ReadOnly Tenant "Show dead letters grouped by cause" => show).page(),
    route!(post "/console/replay-letters" ReadWrite Tenant "Replay the selected dead letters" => replay).page(),
    route!(post "/console/delete-letters" Admin Tenant "Delete the selected dead letters" => delete).page(),
    route!(post "/console/cancel-job" ReadWrite Tenant "Cancel a bulk operation on dead letters" => cancel).page(),
];

/// A dead letter that is dated further ahead than this was written under a wrong clock.
const CLOCK_TOLERANCE: TimeDelta = TimeDelta::minutes(5);
/// For each error message in the list, the page names at most this many (queue, consumer group) pairs.
const SOURCES_MAX: usize = 2;
/// The page names at most this many ticked dead letters.
const NAMES_MAX: usize = 1_000;
const PERIODS: [(&str, &str, i64); 4] =
    [("", "Any time", 0), ("1h", "Last hour", 1), ("24h", "Last 24 hours", 24), ("7d", "Last 7 days", 168)];

/// The filters and selected rows of the page, read from the query string or a submitted form.
#[derive(Clone)]
struct Selection {
    /// The ids of the dead letters that the user ticked. If empty, all dead letters that match `choice` are selected.
    letters: Vec<Uuid>,
    choice: LetterSelection,
    since: String,
    to: String,
    only_failed_group: bool,
    /// The index of the first dead letter in the list.
    from: i64,
    /// What the submitted button or question has counted.
    limit: Limit,
}

/// Keeps a replay or deletion to the dead letters that the user was shown.
#[derive(Clone, Copy, Default)]
struct Limit {
    /// Dead letters from this time on were not counted, and are left alone.
    cutoff: Option<DateTime<Utc>>,
    /// The count, unless it was only a lower bound. It catches dead letters that are stored late, with an earlier time.
    shown: Option<i64>,
}

/// The dead letters that a button or question names.
struct Tally {
    letters: i64,
    limit: Limit,
}

impl Tally {
    /// The words that precede the count.
    fn bound(&self) -> &'static str {
        if self.limit.shown.is_some() { "" } else { "at least " }
    }
}

fn sum<'a>(causes: impl IntoIterator<Item = &'a Cause>) -> i64 {
    causes.into_iter().map(|cause| cause.letters).sum()
}

fn exact_time(at: DateTime<Utc>) -> String {
    at.to_rfc3339_opts(SecondsFormat::Micros, true)
}

impl Selection {
    fn read(raw: Option<&str>, visitor: &Visitor) -> ApiResult<Selection> {
        let query = Query::parse(raw)?;
        let since = query.text("since").unwrap_or_default();
        // Treating an unknown period as "any time" could delete more dead letters than the user intended.
        let Some(&(.., hours)) = PERIODS.iter().find(|(name, ..)| *name == since) else {
            return Err(ApiError::BadRequest(format!("since must be 1h, 24h or 7d, got {since:?}")));
        };
        // A filter by error message would reveal that message piece by piece. A role that may replay or delete sees errors.
        let (text, causes) = match visitor.rights.sees_payloads {
            true => (query.name("text")?.unwrap_or_default().to_owned(), every(raw, "cause")?),
            false => Default::default(),
        };
        // Round down to the minute, so that repeated page loads run the same query and can use its cached result.
        let now = Utc::now().duration_trunc(TimeDelta::minutes(1)).unwrap_or_default();
        let to = query.name("to")?.unwrap_or_default().trim();
        let letters = every(raw, "letter")?.iter().map(|id| id.parse()).collect::<Result<_, _>>();
        Ok(Selection {
            letters: letters.map_err(|_| {
                ApiError::BadRequest("the letter parameter must be the id of a dead letter (a UUID)".to_owned())
            })?,
            choice: LetterSelection {
                tenant: visitor.caller.tenant,
                queue: query.name("queue")?.map(str::to_owned),
                group: query
                    .name("group")?
                    .map(|name| if name == DEFAULT_GROUP_LABEL { QUEUE_MODE_GROUP } else { name }.to_owned()),
                partition: query.name("partition")?.map(str::to_owned),
                since: (hours > 0).then(|| now - TimeDelta::hours(hours)),
                before: None,
                text,
                causes,
            },
            since: since.to_owned(),
            to: to.to_owned(),
            only_failed_group: query.boolean("onlyFailedGroup")?.unwrap_or(true),
            from: page_offset(&query).min(SAMPLE),
            limit: Limit { cutoff: instant_of(&query, "cutoff")?, shown: query.integer("shown")? },
        })
    }

    /// Returns the page's filters (queue, group, partition, time and text), ignoring which error messages the user ticked.
    fn without_causes(&self) -> LetterSelection {
        LetterSelection { causes: Vec::new(), ..self.choice.clone() }
    }

    /// Returns the filters that apply before the newest [`SAMPLE`] dead letters are taken.
    fn sampled(&self) -> LetterSelection {
        LetterSelection { text: String::new(), ..self.without_causes() }
    }

    /// Returns the selection of the submitted button or question.
    fn counted(&self) -> LetterSelection {
        LetterSelection { before: self.limit.cutoff, ..self.choice.clone() }
    }

    /// Counts the dead letters to replay or delete: the individually ticked ones, or else all that belong to `causes`.
    /// `is_sample` says that older dead letters may match too.
    fn tally(&self, causes: &[&Cause], is_sample: bool) -> Tally {
        let letters = sum(causes.iter().copied());
        if !self.letters.is_empty() {
            let letters = self.letters.len() as i64;
            return Tally { letters, limit: Limit { cutoff: None, shown: Some(letters) } };
        }
        let newest = causes.iter().map(|cause| cause.latest).max().filter(|at| *at < Utc::now() + CLOCK_TOLERANCE);
        let cutoff = newest.map(|at| at + TimeDelta::microseconds(1));
        Tally { letters, limit: Limit { cutoff, shown: (!is_sample).then_some(letters) } }
    }

    /// Counts the submitted selection in the database.
    async fn recount(&self, state: &AppState) -> PageResult<Tally> {
        let (letters, sampled) = (state.broker()?.dead_letters(), self.sampled());
        let is_sample =
            sum(&letters.causes(&LetterSelection { before: self.limit.cutoff, ..sampled }).await?) >= SAMPLE;
        let causes = letters.causes(&self.counted()).await?;
        Ok(self.tally(&Vec::from_iter(&causes), is_sample))
    }

    /// Whether more dead letters match than the submitted button or question has named.
    async fn has_grown(&self, state: &AppState) -> PageResult<bool> {
        let Some(shown) = self.limit.shown.filter(|_| self.letters.is_empty()) else { return Ok(false) };
        Ok(sum(&state.broker()?.dead_letters().causes(&self.counted()).await?) > shown)
    }

    async fn names(&self, state: &AppState) -> PageResult<Vec<LetterName>> {
        let ids = self.letters.get(..NAMES_MAX).unwrap_or(&self.letters);
        Ok(state.broker()?.console().letter_names(self.choice.tenant, ids).await?)
    }

    /// Whether the queue to replay into does not exist. A replay would create it, and hide the messages there.
    async fn lacks_destination(&self, state: &AppState, visitor: &Visitor) -> PageResult<bool> {
        Ok(!self.to.is_empty() && state.broker()?.console().queue(visitor.caller.queue(&self.to)).await?.is_none())
    }

    /// Returns the address of the list that starts at the index `from`. It keeps the ticks, because the selection is wider
    /// without them.
    fn address(&self, from: i64) -> String {
        let from = if from > 0 { from.to_string() } else { String::new() };
        let letters: Vec<String> = self.letters.iter().map(Uuid::to_string).collect();
        let mut fields = vec![
            ("text", self.choice.text.as_str()),
            ("queue", self.choice.queue.as_deref().unwrap_or_default()),
            ("group", self.choice.group.as_deref().unwrap_or_default()),
            ("partition", self.choice.partition.as_deref().unwrap_or_default()),
            ("since", self.since.as_str()),
            ("to", self.to.as_str()),
            ("onlyFailedGroup", if self.only_failed_group { "" } else { "false" }),
            ("from", from.as_str()),
        ];
        fields.extend(self.choice.causes.iter().map(|key| ("cause", key.as_str())));
        fields.extend(letters.iter().map(|id| ("letter", id.as_str())));
        link("dead-letters", &fields)
    }

    /// Returns the JSON body that replays or deletes this selection through the HTTP API, for the page's curl example.
    fn body(&self, action: JobAction, limit: Limit) -> String {
        let mut body = if self.choice.causes.is_empty() { json!({}) } else { json!({ "causes": self.choice.causes }) };
        for (name, value) in [
            ("queue", self.choice.queue.as_deref()),
            ("consumerGroup", self.choice.group.as_deref()),
            ("partition", self.choice.partition.as_deref()),
            ("text", Some(self.choice.text.as_str()).filter(|text| !text.is_empty())),
            ("toQueue", Some(self.to.as_str()).filter(|to| !to.is_empty() && action == JobAction::Replay)),
        ] {
            if let Some(value) = value {
                body[name] = value.into();
            }
        }
        if let Some(since) = self.choice.since {
            body["since"] = crate::http::json::instant(since).into();
        }
        if let Some(cutoff) = limit.cutoff {
            body["before"] = exact_time(cutoff).into();
        }
        if !self.letters.is_empty() {
            body["ids"] = json!(self.letters);
        }
        if action == JobAction::Replay {
            body["onlyFailedGroup"] = self.only_failed_group.into();
        }
        body.to_string()
    }

    fn has(&self, cause: &Cause) -> bool {
        self.choice.causes.contains(&cause.key)
    }

    /// Whether the selection is all of a partition's listed dead letters, which needs no ticked cause.
    fn is_whole_partition(&self) -> bool {
        self.choice.partition.is_some() && self.choice.causes.is_empty()
    }

    /// Hidden inputs that submit this selection with the form whose id is `form`.
    fn hidden(&self, form: &str, limit: Limit) -> Html {
        let of_name = |name: &Option<String>| name.clone().unwrap_or_default();
        html! {
            @for cause in &self.choice.causes { input type="hidden" name="cause" value=(cause) form=(form); }
            @for letter in &self.letters { input type="hidden" name="letter" value=(letter) form=(form); }
            @if let Some(cutoff) = limit.cutoff { input type="hidden" name="cutoff" value=(exact_time(cutoff)) form=(form); }
            @if let Some(shown) = limit.shown { input type="hidden" name="shown" value=(shown) form=(form); }
            input type="hidden" name="from" value=(self.from) form=(form);
            input type="hidden" name="text" value=(self.choice.text) form=(form);
            input type="hidden" name="since" value=(self.since) form=(form);
            input type="hidden" name="to" value=(self.to) form=(form);
            input type="hidden" name="onlyFailedGroup" value=(self.only_failed_group) form=(form);
            input type="hidden" name="queue" value=(of_name(&self.choice.queue)) form=(form);
            input type="hidden" name="group" value=(of_name(&self.choice.group)) form=(form);
            input type="hidden" name="partition" value=(of_name(&self.choice.partition)) form=(form);
        }
    }
}

pub async fn show(state: AppState, visitor: Visitor, RawQuery(raw): RawQuery) -> PageResult {
    let mut selection = Selection::read(raw.as_deref(), &visitor)?;
    selection.choice.text = selection.choice.text.trim().to_owned();
    // Spaces around a name usually come from pasting, but can be part of it.
    let trimmed =
        selection.choice.partition.as_deref().map(str::trim).filter(|name| !name.is_empty()).map(str::to_owned);
    if trimmed != selection.choice.partition
        && state.broker()?.dead_letters().causes(&selection.sampled()).await?.is_empty()
    {
        selection.choice.partition = trimmed;
    }
    page(&state, &visitor, &selection, html! {}).await
}

pub async fn replay(state: AppState, visitor: Visitor, body: CommandBody) -> PageResult {
    let selection = submitted_selection(&body, &visitor)?;
    if state.spool.maintenance() {
        let why = html! { p.note role="alert" { span.state.bad { "Dead letters cannot be replayed while push maintenance is on." } } };
        return page(&state, &visitor, &selection, why).await.map(nothing_done);
    }
    if selection.lacks_destination(&state, &visitor).await? {
        let why = html! { p.note role="alert" { span.state.bad { "Nothing was replayed, because queue " (selection.to) " does not exist." } } };
        return page(&state, &visitor, &selection, why).await.map(nothing_done);
    }
    if selection.has_grown(&state).await? {
        state.broker()?.console().forget();
        let why = html! { p.note role="alert" { span.state.warn { "Nothing was replayed, because more dead letters match now. Check the new count." } } };
        return page(&state, &visitor, &selection, why).await.map(nothing_done);
    }
    begin(&state, &visitor, &selection, JobAction::Replay).await
}

/// Deletes the selected dead letters. This is irreversible, so without `sure=1` it only returns a confirmation form.
pub async fn delete(state: AppState, visitor: Visitor, body: CommandBody) -> PageResult {
    let selection = submitted_selection(&body, &visitor)?;
    let is_sure = std::str::from_utf8(&body).is_ok_and(|text| text.split('&').any(|pair| pair == "sure=1"));
    if !is_sure || selection.has_grown(&state).await? {
        let tally = selection.recount(&state).await?;
        let amount = format!("{}{}", tally.bound(), counted(tally.letters, "dead letter"));
        let names = selection.names(&state).await?;
        let question = html! {
            form.outcome #outcome method="post" action="delete-letters" {
                h2 { "Permanently delete " (amount) (preview::scope(&selection)) "?" }
                @if is_sure { p.state.warn role="alert" { "Nothing was deleted, because more dead letters match now." } }
                @if !names.is_empty() { ul.names { @for name in &names { li { (letters::name(name)) } } } }
                p { "Deleting dead letters cannot be undone. Retention may already have removed the original messages from the queue." }
                @if tally.limit.shown.is_none() { p { "This count covers only the newest " (count(SAMPLE)) " dead letters. Older dead letters that match your selection are also deleted." } }
                (selection.hidden("outcome", tally.limit))
                div { (curl("deletion", &visitor.endpoint, "POST", "api/v1/dlq/delete", Some(&selection.body(JobAction::Delete, tally.limit)))) }
                div.acts { button.go name="sure" value="1" { "Delete " (amount) } a href=(selection.address(selection.from)) { "Cancel" } }
            }
        };
        return page(&state, &visitor, &selection, question).await.map(nothing_done);
    }
    begin(&state, &visitor, &selection, JobAction::Delete).await
}

fn submitted_selection(body: &[u8], visitor: &Visitor) -> PageResult<Selection> {
    let text = std::str::from_utf8(body).map_err(ApiError::bad_body)?;
    let selection = Selection::read(Some(text), visitor)?;
    if selection.choice.causes.is_empty() && !selection.is_whole_partition() {
        let why = "Select at least one cause in the list of dead letters, or enter a partition.";
        return Err(ApiError::BadRequest(why.to_owned()).into());
    }
    // Reject a search text of only whitespace. The empty string is valid, because a form sends it for an unused filter.
    if !selection.choice.text.is_empty() && selection.choice.text.trim().is_empty() {
        return Err(empty_filter("text").into());
    }
    if text.split('&').any(|pair| matches!(pair, "letter" | "letter=")) {
        return Err(empty_filter("letter").into());
    }
    check_name("to", &selection.to)?;
    Ok(selection)
}

async fn begin(state: &AppState, visitor: &Visitor, selection: &Selection, action: JobAction) -> PageResult {
    let to_queue = Some(selection.to.clone()).filter(|name| !name.is_empty() && action == JobAction::Replay);
    let only_failed_group = Some(selection.only_failed_group && action == JobAction::Replay);
    let order = JobSpec {
        action,
        choice: selection.counted(),
        letters: selection.letters.clone(),
        to_queue,
        only_failed_group,
    };
    match state.broker()?.letter_jobs().begin(&order).await {
        Ok(_) => {}
        Err(BrokerError::Conflict(why)) => {
            let why = html! { p.note role="alert" { span.state.bad { "Nothing was changed: " (why) "." } } };
            return page(state, visitor, selection, why).await.map(nothing_done);
        }
        Err(error) => return Err(error.into()),
    }
    let cleared = Selection {
        choice: selection.without_causes(),
        letters: Vec::new(),
        to: String::new(),
        only_failed_group: true,
        from: 0,
        ..selection.clone()
    };
    page(state, visitor, &cleared, html! {}).await
}

pub async fn cancel(state: AppState, visitor: Visitor, body: CommandBody) -> PageResult {
    let query = Query::parse(Some(std::str::from_utf8(&body).map_err(ApiError::bad_body)?))?;
    state.broker()?.letter_jobs().cancel(visitor.caller.tenant, job_id(query.text("job").unwrap_or_default())?).await?;
    page(&state, &visitor, &Selection::read(None, &visitor)?, html! {}).await
}

async fn page(state: &AppState, visitor: &Visitor, selection: &Selection, notice: Html) -> PageResult {
    let (broker, tenant) = (state.broker()?, visitor.caller.tenant);
    let jobs = broker.letter_jobs().list(tenant).await?;
    // An end that a wrong clock has dated ahead would hide all later ones.
    let ends = jobs.iter().filter_map(|job| job.ended_at).filter(|at| *at < Utc::now() + CLOCK_TOLERANCE);
    if let Some(end) = ends.max() {
        broker.console().forget_before(end);
    }
    let causes = broker.console().causes(&selection.without_causes()).await?;
    let is_loaded = causes.is_some();
    let causes = causes.unwrap_or_default();
    let everything = broker.console().causes(&LetterSelection { tenant, ..LetterSelection::default() }).await?;
    let mut queues: Vec<String> = everything
        .iter()
        .flat_map(|causes| causes.iter())
        .flat_map(|cause| cause.by_queue_and_group.keys().map(|(queue, _)| queue.clone()))
        .chain(selection.choice.queue.clone())
        .collect();
    queues.sort_unstable();
    queues.dedup();
    // A visitor who may not see the causes gets the list of all dead letters.
    let sees_causes = visitor.rights.sees_payloads;
    let picked: Vec<&Cause> =
        causes.iter().filter(|cause| selection.has(cause) || selection.is_whole_partition() || !sees_causes).collect();
    let lines = if picked.is_empty() {
        Some(Vec::new())
    } else {
        broker.console().newest_letters(&selection.choice, letters::LINES_MAX + 1, selection.from).await?
    };
    let total = broker.console().overview(tenant).await?.map(|totals| totals.dead_letters);
    let title = total.map_or("Dead letters".to_owned(), |total| counted(total, "dead letter"));
    let sample = broker.console().causes(&selection.sampled()).await?;
    let is_sample = sample.as_ref().map_or(total.unwrap_or(0), |causes| sum(causes.iter())) >= SAMPLE;
    let tally = (!picked.is_empty()).then(|| selection.tally(&picked, is_sample));
    let is_unlisted = |key: &&String| is_loaded && causes.iter().all(|cause| cause.key != **key);
    let lacks_destination = selection.lacks_destination(state, visitor).await?;
    let body = html! {
        (notice)
        (letter_jobs::list(&jobs, visitor.rights.may("cancel-job")))
        form.split data-state method="get" action="dead-letters" {
            div.table {
                (filters(selection, &queues, sees_causes))
                @if sees_causes {
                    table {
                        thead { tr {
                            th { input type="checkbox" data-all aria-label="Select all listed causes"; }
                            th.fill { "Cause" } th.r2 { "Last 24 h" } th.n.r2 { "Last failure" } th.n { "Messages" }
                        } }
                        tbody #causes data-live {
                            @for cause in causes.iter() { (row(cause, selection.has(cause))) }
                            @for key in selection.choice.causes.iter().filter(is_unlisted) { (letters::unlisted("cause", key, None, "has no dead letters that match the filters")) }
                        }
                    }
                }
                p.more #seen data-live {
                    @if total.is_none() || lines.is_none() || everything.is_none() || sample.is_none() { span data-soon {} }
                    @if !is_loaded { span data-soon { "Counting dead letters…" } }
                    @else if causes.is_empty() { "No dead letters" @if selection.choice != (LetterSelection { tenant, ..LetterSelection::default() }) { " match these filters" } "."
                        @if !selection.choice.text.is_empty() {
                            " The text filter looks at error messages. "
                            a href=(link("messages", &[("text", &selection.choice.text), ("queue", selection.choice.queue.as_deref().unwrap_or_default()), ("since", "all")])) { "Search payloads instead" }
                        }
                    }
                    @else if !sees_causes { "Your role cannot view error messages, so the dead letters are not grouped or filtered by them." }
                    @else {
                        (counted(causes.len() as i64, "cause")) ". Error messages that differ only in numbers, ids or dates are grouped as one cause."
                        @if is_sample { " The counts cover only the newest " (count(SAMPLE)) " dead letters, but replaying or deleting also affects older ones that match." }
                    }
                }
                (letters::list(state, visitor, selection, lines.as_deref().filter(|_| is_loaded)).await?)
            }
            aside.panel #act {
                div #plan data-live { (preview::plan(state, visitor, selection, &picked, tally.as_ref(), lacks_destination).await?) }
                label { input type="radio" name="onlyFailedGroup" value="true" checked[selection.only_failed_group]; "Only for the consumer group that failed" }
                label { input type="radio" name="onlyFailedGroup" value="false" checked[!selection.only_failed_group]; "For all consumer groups" }
                label { "Replay into queue " input type="text" name="to" value=(selection.to) placeholder="Original queue" aria-label="Replay into queue"; }
                div #acts data-live { @if let Some(tally) = &tally { (action_buttons(visitor, selection, tally, lacks_destination)) } }
            }
        }
        // The Replay and Delete buttons submit this separate form, which holds exactly the previewed selection. It also
        // keeps the Enter key in a filter field from triggering those buttons.
        form #planned hidden {}
    };
    Page::new(Tab::DeadLetters, title, body).show(state, visitor).await
}

fn filters(selection: &Selection, queues: &[String], sees_causes: bool) -> Html {
    let group =
        selection.choice.group.as_deref().map(|name| if name == QUEUE_MODE_GROUP { DEFAULT_GROUP_LABEL } else { name });
    let mut options = vec![("", "All queues")];
    options.extend(queues.iter().map(|queue| (queue.as_str(), queue.as_str())));
    html! {
        div.filters {
            @if sees_causes { span.find { (search_box(&selection.choice.text, "Filter by error message")) } }
            (choice("queue", "Queue", selection.choice.queue.as_deref().unwrap_or_default(), &options))
            input type="text" name="group" value=[group] placeholder="Consumer group" aria-label="Consumer group";
            input type="text" name="partition" value=[&selection.choice.partition] placeholder="Partition" aria-label="Partition";
            (choice("since", "Time range", &selection.since, &PERIODS.map(|(value, shown, _)| (value, shown))))
            noscript { button { "Apply filters" } }
        }
    }
}

fn row(cause: &Cause, is_picked: bool) -> Html {
    let this_hour = Utc::now().duration_trunc(TimeDelta::hours(1)).unwrap_or_default();
    let hours = cause.hours();
    let at = |nth: i32| hours.get(&(this_hour - TimeDelta::hours(1) * nth)).copied().unwrap_or(0);
    let by_hour: Vec<i64> = (0..24).rev().map(at).collect();
    let id = format!("x-{}", cause.key);
    html! {
        tr id={ "c-" (cause.key) } {
            td { input type="checkbox" name="cause" value=(cause.key) id=(id) data-count=(cause.letters) checked[is_picked]; }
            td.fill {
                label.cut.mono for=(id) title=(cause.text) { (cause_text(&cause.text)) }
                span.cut.dim {
                    @for (nth, (queue, group)) in cause.by_queue_and_group.keys().take(SOURCES_MAX).enumerate() {
                        @if nth > 0 { "; " }
                        (queue) ", " (group_name(group))
                    }
                    @if cause.by_queue_and_group.len() > SOURCES_MAX { "; " (cause.by_queue_and_group.len() - SOURCES_MAX) " more" }
                }
            }
            td.r2 { (bars(&by_hour)) }
            td.n.r2 { (moment(cause.latest)) }
            td.n { (count(cause.letters)) }
        }
    }
}

fn action_buttons(visitor: &Visitor, selection: &Selection, tally: &Tally, lacks_destination: bool) -> Html {
    let amount = format!("{}{}", tally.bound(), count(tally.letters));
    html! {
        div.acts {
            (selection.hidden("planned", tally.limit))
            @if visitor.rights.may("replay-letters") { button.go form="planned" formmethod="post" formaction="replay-letters" disabled[lacks_destination] { "Replay " (amount) } }
            @if visitor.rights.may("delete-letters") { button form="planned" formmethod="post" formaction="delete-letters" { "Delete " (amount) "…" } }
        }
        (curl("line", &visitor.endpoint, "POST", "api/v1/dlq/replay", Some(&selection.body(JobAction::Replay, tally.limit))))
    }
}
