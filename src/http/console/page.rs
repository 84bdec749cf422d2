//! A page of the console, and the navigation that is rendered around it.

use axum::body::Body;
use axum::http::StatusCode;
use axum::response::IntoResponse;
use chrono::Utc;
use maud::{Html, html};

use super::controls::visible_controls;
use super::frame::{PageResult, Tab, Visitor, headers, html_document};
use super::problems::{self, ProblemCount};
use super::text::{count, known, time};
use crate::broker::concurrency::memory::Held;
use crate::http::request::response_memory::reserved_response;
use crate::http::state::AppState;

pub struct Page {
    /// The title of the browser tab.
    pub title: String,
    pub tab: Tab,
    /// The page's heading, with its status and action links.
    pub head: Html,
    pub body: Html,
    /// Reserves space in the broker's memory budget for the payloads on this page, until the response has been sent.
    pub held: Option<Held>,
    /// The number of detected problems and their worst severity, for the navigation bar. `None` if not yet computed.
    pub problems: Option<ProblemCount>,
    /// The URL to put in the browser's address bar when this page is the response to a form submission.
    pub address: Option<String>,
    /// Whether automatic refresh is disabled for this page.
    pub is_static: bool,
}

impl Page {
    /// Creates a page whose heading is its title.
    pub fn new(tab: Tab, title: impl Into<String>, body: Html) -> Page {
        let title = title.into();
        Page {
            tab,
            head: html! { h1 { (title) } },
            title,
            body,
            held: None,
            problems: None,
            address: None,
            is_static: false,
        }
    }

    pub fn with_heading(self, head: Html) -> Page {
        Page { head, ..self }
    }

    pub fn with_address(self, address: String) -> Page {
        Page { address: Some(address), ..self }
    }

    /// Sets the problem count in the navigation bar from an existing list, which saves running the health checks again.
    pub fn with_problems(self, problems: ProblemCount) -> Page {
        Page { problems: Some(problems), ..self }
    }

    /// Renders the page as an HTTP response. For a refresh that needs no navigation, it renders only `<main>`.
    pub async fn show(self, state: &AppState, visitor: &Visitor) -> PageResult {
        let content = html! {
            main #main data-address=[self.address.as_deref()] {
                div.head {
                    (self.head)
                    @if !self.is_static { div.end { span #live .state.ok role="status" { "Updated at " (time(Utc::now(), "second")) } } }
                }
                (self.body)
            }
        };
        let text = if !visitor.needs_navigation {
            visible_controls(content)
        } else {
            html_document(&self.title, Some(self.tab), navigation(state, visitor, &self).await?, content)
        };
        let body = match self.held {
            Some(held) => reserved_response(text.into_bytes(), held),
            None => Body::from(text).into_response(),
        };
        Ok((headers(), body).into_response())
    }
}

async fn navigation(state: &AppState, visitor: &Visitor, page: &Page) -> PageResult<Html> {
    let console = state.broker()?.console();
    let tenant = visitor.caller.tenant;
    let (totals, used) = tokio::try_join!(console.overview(tenant), console.features_in_use(tenant))?;
    let (has_keys, has_streams) = used.map_or((true, true), |used| (used.keys, used.streams));
    let problems = match page.problems {
        Some(problems) => problems,
        None => problems::find(state, visitor, problems::NAMED_MAX).await?.count(),
    };
    let entry = |own: Tab, address: &str, name: &str, beside: Html| {
        html! { a href=(address) aria-current=[(page.tab == own).then_some("page")] { (name) " " (beside) } }
    };
    let number = |id: &str, number: Option<i64>| html! { span id=(id) data-live="always" { (known(number, count)) } };
    Ok(html! {
        (entry(Tab::Overview, "./", "Overview", html! {
            span #nav-problems data-live="always" {
                @if let Some(state) = problems.worst {
                    span class={ "state bare " (state.into_str()) } { (problems.number) }
                }
            }
        }))
        (entry(Tab::Jobs, "jobs", "Jobs", html! {}))
        (entry(Tab::Queues, "queues", "Queues", number("nav-queues", totals.map(|totals| totals.queues))))
        (entry(Tab::Groups, "groups", "Consumer groups", html! {}))
        (entry(Tab::Messages, "messages", "Messages", html! {}))
        (entry(Tab::DeadLetters, "dead-letters", "Dead letters", number("nav-letters", totals.map(|totals| totals.dead_letters))))
        @if has_keys || page.tab == Tab::Keys { (entry(Tab::Keys, "keys", "Keys and locks", html! {})) }
        (entry(Tab::Timers, "timers", "Timers", html! {}))
        @if has_streams || page.tab == Tab::Streams { (entry(Tab::Streams, "streams", "Streams", html! {})) }
        @if visitor.rights.may("brokers") { (entry(Tab::Brokers, "brokers", "Brokers", html! {})) }
        @if visitor.rights.may("audit") { (entry(Tab::Audit, "audit", "Audit trail", html! {})) }
        (visitor.rights.badge())
    })
}

/// Renders the 404 page with the title `what`.
pub async fn not_found(state: &AppState, visitor: &Visitor, tab: Tab, what: &str) -> PageResult {
    let body = html! { p { "The item you requested was deleted or never existed. Names are case-sensitive, so check the spelling." } };
    let mut response = Page { is_static: true, ..Page::new(tab, what, body) }.show(state, visitor).await?;
    *response.status_mut() = StatusCode::NOT_FOUND;
    Ok(response)
}
