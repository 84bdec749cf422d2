//! The page `/console/jobs`, which lists the running, retrying, waiting, delayed and dead jobs of all queues.

mod row;

use futures_util::future::try_join_all;
use maud::{Html, html};

use super::forms::submitted;
use super::frame::{PageQuery, PageResult, Tab, Visitor};
use super::page::Page;
use super::queues::choice;
use super::text::{link, search_box};
use super::{group_jobs, message};
use crate::broker::dead_letters::LetterSelector;
use crate::broker::reports::jobs::JobState;
use crate::broker::reports::jobs::search::{JobKind, JobSearch, SCANNED_ROWS_MAX, ScanPosition};
use crate::broker::reports::problems::DEFAULT_GROUP_LABEL;
use crate::http::error::{ApiError, ApiResult};
use crate::http::request::body::CommandBody;
use crate::http::request::extract::Query;
use crate::http::routes::{Route, route};
use crate::http::state::AppState;
use crate::ids::{QUEUE_MODE_GROUP, TenantId};

pub const ROUTES: &[Route] = &[
    route!(get "/console/jobs" ReadOnly Tenant "List the jobs of all queues" => show).page(),
    route!(post "/console/change-job" ReadWrite Tenant "Retry, dead-letter or replay a job" => change).page(),
];

/// A list of the page: its value of the parameter `state`, its heading, and its jobs.
type List = (&'static str, &'static str, JobKind);

const WAITING: JobKind = JobKind::Unfinished(&[JobState::Waiting]);
const LISTS: [List; 5] = [
    ("running", "Running", JobKind::Unfinished(&[JobState::Running])),
    ("retrying", "Retrying", JobKind::Unfinished(&[JobState::Retrying])),
    ("waiting", "Waiting for earlier jobs", WAITING),
    ("delayed", "Delayed", JobKind::Delayed),
    ("dead", "Dead", JobKind::Dead),
];
const JOBS_MAX: usize = 50;
/// The length of each list while the page shows all of them.
const OVERVIEW_JOBS_MAX: usize = 5;

/// The filters of the page, read from its query string.
struct Selection<'q> {
    query: &'q Query,
    search: JobSearch,
}

impl<'q> Selection<'q> {
    fn read(query: &'q Query, tenant: TenantId) -> ApiResult<Selection<'q>> {
        let name = |key: &str| Ok::<_, ApiError>(query.name(key)?.map(str::to_owned));
        let (state, id) = (query.text("state"), name("text")?);
        if state.is_some_and(|state| LISTS.iter().all(|(key, ..)| *key != state)) {
            return Err(ApiError::BadRequest(
                "The parameter state must be running, retrying, waiting, delayed or dead.".to_owned(),
            ));
        }
        let search = JobSearch {
            tenant,
            queue: name("queue")?,
            group: name("group")?
                .map(|name| if name == DEFAULT_GROUP_LABEL { QUEUE_MODE_GROUP.to_owned() } else { name }),
            partition: name("partition")?,
            from: state.and(query.text("from")).map(read_position).transpose()?.unwrap_or_default(),
            limit: if state.is_some() || id.is_some() { JOBS_MAX } else { OVERVIEW_JOBS_MAX },
            id,
            rows_max: SCANNED_ROWS_MAX,
        };
        Ok(Selection { query, search })
    }

    fn field(&self, key: &str) -> &'q str {
        self.query.text(key).unwrap_or_default()
    }

    fn address(&self, state: &str, from: Option<&ScanPosition>) -> String {
        let from = from.and_then(|from| serde_json::to_vec(from).ok()).map(hex::encode).unwrap_or_default();
        let kept = ["text", "queue", "group", "partition"].map(|key| (key, self.field(key)));
        link("jobs", &[&kept[..], &[("state", state), ("from", from.as_str())]].concat())
    }

    /// Where the page starts, unless it is the first.
    fn start(&self) -> Option<&ScanPosition> {
        Some(&self.search.from).filter(|from| **from != ScanPosition::default())
    }

    fn own_address(&self) -> String {
        self.address(self.field("state"), self.start())
    }
}

fn trimmed(search: &JobSearch) -> JobSearch {
    let [id, queue, group, partition] = [&search.id, &search.queue, &search.group, &search.partition]
        .map(|name| name.as_deref().map(str::trim).filter(|name| !name.is_empty()).map(str::to_owned));
    JobSearch { id, queue, group, partition, ..search.clone() }
}

fn read_position(text: &str) -> ApiResult<ScanPosition> {
    // A position that skips a queue is one byte longer than that queue's name.
    let is_name = |name: &String| name.len() <= crate::ids::NAME_BYTES_MAX + 1 && !name.contains('\0');
    let position = hex::decode(text).ok().and_then(|json| serde_json::from_slice::<ScanPosition>(&json).ok());
    position
        .filter(|at| [&at.queue, &at.group, &at.key].into_iter().all(is_name))
        .ok_or_else(|| ApiError::BadRequest("The parameter from must come from a link on this page.".to_owned()))
}

async fn show(state: AppState, visitor: Visitor, PageQuery(query): PageQuery) -> PageResult {
    page(&state, &visitor, &Selection::read(&query, visitor.caller.tenant)?, html! {}).await
}

async fn change(state: AppState, visitor: Visitor, body: CommandBody) -> PageResult {
    let form = submitted(&body)?;
    let view = Query::parse(form.text("view").and_then(|address| address.strip_prefix("jobs?")))?;
    let selection = Selection::read(&view, visitor.caller.tenant)?;
    let notice = match form.name("letter")? {
        Some(id) => message::replay_letter(&state, &visitor, &LetterSelector::Id(id.to_owned()), true).await?,
        None => group_jobs::apply(&state, &visitor, &form).await?,
    };
    page(&state, &visitor, &selection, notice).await
}

async fn page(state: &AppState, visitor: &Visitor, selection: &Selection<'_>, notice: Html) -> PageResult {
    let (wanted, id) = (selection.field("state"), selection.field("text"));
    let (mut states, mut sections) = (vec![("", "Any state")], Vec::new());
    for list @ (key, title, _) in LISTS {
        states.push((key, title));
        if wanted.is_empty() || wanted == key {
            sections.push(section(state, visitor, selection, list));
        }
    }
    let sections = try_join_all(sections).await?;
    let messages = link("messages", &[("text", id), ("queue", selection.field("queue")), ("since", "all")]);
    let body = html! {
        (notice)
        form.filters data-state action="jobs" {
            span.find { (search_box(id, "Search by exact id")) }
            (choice("state", "State", wanted, &states))
            @for (key, label) in [("queue", "Queue"), ("group", "Consumer group"), ("partition", "Partition")] {
                input type="text" name=(key) value=(selection.field(key)) placeholder=(label) aria-label=(label);
            }
            noscript { button { "Search" } }
        }
        div #job-lists data-live {
            @for section in &sections { (section) }
            p.more { "Completed jobs, and those that no consumer has received yet, are under " a href=(messages) { "Messages" } "." }
        }
    };
    Page::new(Tab::Jobs, "Jobs", body).with_address(selection.own_address()).show(state, visitor).await
}

async fn section(
    state: &AppState,
    visitor: &Visitor,
    selection: &Selection<'_>,
    (key, title, kind): List,
) -> PageResult<Html> {
    let (broker, search, view) = (state.broker()?, &selection.search, selection.own_address());
    let mut page = broker.console().search_jobs(broker.jobs(), kind, search).await?;
    // Spaces around an id or a name usually come from pasting, but can be part of it.
    let pasted = trimmed(search);
    let is_pasted = pasted != *search && page.as_ref().is_some_and(|page| page.found.is_empty());
    if is_pasted {
        page = broker.console().search_jobs(broker.jobs(), kind, &pasted).await?;
    }
    let search = if is_pasted { &pasted } else { search };
    // Most installations have no such jobs, so the empty list appears only on request.
    if kind == WAITING && selection.field("state").is_empty() && page.as_ref().is_none_or(|page| page.found.is_empty())
    {
        return Ok(html! { @if page.is_none() { span data-soon {} } });
    }
    Ok(html! {
        section.table.jobs id=(key) {
            div.bar {
                h2 { (title) }
                @if let Some(partition) = search.partition.as_deref().filter(|_| kind == JobKind::Dead) {
                    @let (queue, group) = (search.queue.as_deref().unwrap_or_default(), search.group.as_deref().unwrap_or_default());
                    a href=(link("dead-letters", &[("queue", queue), ("group", group), ("partition", partition)])) { "Replay or delete all of this partition" }
                }
            }
            @if let Some(page) = page.as_deref() {
                ul.job-list { @for job in &page.found { (row::render(visitor, job, &view, broker.ids())) } }
                p.more {
                    @match &page.next {
                        None => { @if page.found.is_empty() { "No " (key) " jobs found. " } }
                        Some(next) if page.found.len() < search.limit => {
                            "The search stopped early to limit its cost, so there may be more. "
                            a href=(selection.address(key, Some(next))) { "Continue searching" } " "
                        }
                        Some(_) if search.limit < JOBS_MAX => { a href=(selection.address(key, None)) { "More " (key) " jobs" } " " }
                        Some(next) => { a href=(selection.address(key, Some(next))) { "Next page" } " " }
                    }
                    @if let Some(next) = page.next.as_ref().filter(|_| kind != JobKind::Dead && search.queue.is_none()) {
                        a href=(selection.address(key, Some(&ScanPosition::after_queue(&next.queue)))) { "Queues after " (next.queue) } " "
                    }
                    @if selection.start().is_some() { a href=(selection.address(key, None)) { "First page" } }
                }
            } @else {
                p.dim data-soon { "Loading jobs…" }
            }
        }
    })
}
