//! Code that all console pages share: the HTML skeleton, the response headers, the requesting user and the error page.

use std::convert::Infallible;

use axum::extract::FromRequestParts;
use axum::http::request::Parts;
use axum::http::{HeaderMap, header};
use axum::response::{IntoResponse, Response};
use maud::{DOCTYPE, Html, html};

use super::controls::visible_controls;
use super::rights::Rights;
use super::text::{Endpoint, State, mark};
use super::{script_address, style_address};
use crate::broker::error::BrokerError;
use crate::http::error::ApiError;
use crate::http::request::caller::Caller;
use crate::http::request::extract::Query;
use crate::http::state::AppState;

/// The content security policy. It allows only resources from this broker and no inline scripts or styles, because
/// pages contain untrusted names and payloads.
pub const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src data:; connect-src 'self'; \
                          form-action 'self'; base-uri 'none'; frame-ancestors 'none'";

/// The navigation entry that a page belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Tab {
    Overview,
    Jobs,
    Queues,
    Groups,
    Messages,
    DeadLetters,
    Keys,
    Timers,
    Streams,
    Brokers,
    Audit,
}

/// The user who requests a console page.
#[derive(Clone, Debug)]
pub struct Visitor {
    pub caller: Caller,
    pub rights: Rights,
    pub endpoint: Endpoint,
    /// True if `console.js` sent the request to refresh an open page.
    pub is_refresh: bool,
    /// False for a refresh during which none of the navigation's counts is on screen.
    pub needs_navigation: bool,
}

impl FromRequestParts<AppState> for Visitor {
    type Rejection = Infallible;

    async fn from_request_parts(parts: &mut Parts, state: &AppState) -> Result<Visitor, Infallible> {
        let caller = Caller::from_request_parts(parts, state).await?;
        let host = parts.headers.get(header::HOST).and_then(|host| host.to_str().ok()).unwrap_or("localhost");
        Ok(Visitor {
            caller,
            rights: Rights::of(parts, state),
            endpoint: Endpoint { host: host.to_owned(), tenant: caller.tenant },
            is_refresh: parts.headers.contains_key("x-parts"),
            needs_navigation: parts
                .headers
                .get("x-parts")
                .is_none_or(|ids| ids.to_str().is_ok_and(|ids| ids.contains("nav-"))),
        })
    }
}

pub type PageResult<T = Response> = Result<T, PageError>;

/// Extracts the query string like [`Query`], but renders a rejection as an HTML page.
#[derive(Debug)]
pub struct PageQuery(pub Query);

impl<S: Sync> FromRequestParts<S> for PageQuery {
    type Rejection = PageError;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<PageQuery, PageError> {
        Ok(PageQuery(Query::parse(parts.uri.query())?))
    }
}

/// The HTTP headers of every HTML response of the console.
pub fn headers() -> HeaderMap {
    let mut headers = HeaderMap::new();
    for (name, value) in [
        (header::CONTENT_TYPE, "text/html; charset=utf-8"),
        (header::CONTENT_SECURITY_POLICY, POLICY),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (header::REFERRER_POLICY, "same-origin"),
        (header::CACHE_CONTROL, "no-store"),
    ] {
        headers.insert(name, header::HeaderValue::from_static(value));
    }
    headers
}

/// Renders the whole HTML document. All its URLs are relative, so that the console works behind a reverse proxy under
/// any path.
pub fn html_document(title: &str, tab: Option<Tab>, navigation: Html, content: Html) -> String {
    let icon = "data:image/svg+xml,%3Csvg xmlns='http://www.w3.org/2000/svg' viewBox='0 0 16 16'%3E%3Cpath \
                d='M2 4h12M2 8h8M2 12h5' stroke='%230b5c8a' stroke-width='2.4' stroke-linecap='round'/%3E%3C/svg%3E";
    visible_controls(html! {
        (DOCTYPE)
        html lang="en" {
            head {
                meta charset="utf-8";
                meta name="viewport" content="width=device-width";
                title { (title) " · Regent" }
                link rel="icon" href=(icon);
                link rel="stylesheet" href=(style_address());
                script src=(script_address()) {}
            }
            body {
                a.skip href="#main" { "Skip to main content" }
                header.rail {
                    a.brand href="./" { "Regent " span { (env!("CARGO_PKG_VERSION")) } }
                    @if tab.is_some() {
                        button.jump type="button" data-open="jump" { "Jump to… " kbd { "Ctrl K" } }
                    }
                    nav aria-label="Console" { (navigation) }
                    div.foot {
                        div.theme role="group" aria-label="Theme" {
                            @for (name, shown) in [("auto", "Auto"), ("light", "Light"), ("dark", "Dark")] {
                                button type="button" data-set-theme=(name) aria-pressed=(if name == "auto" { "true" } else { "false" }) { (shown) }
                            }
                        }
                    }
                }
                (content)
                dialog #jump closedby="any" aria-label="Jump to" {
                    input type="search" data-find="jump" data-into="places" autofocus
                        placeholder="Search for a queue, group or transaction id" aria-label="Search for a queue, group or transaction id";
                    ul #places {}
                }
                dialog #keys closedby="any" aria-label="Keyboard shortcuts" {
                    ul {
                        @for (what, key) in [
                            ("Filter this page", "/"),
                            ("Jump to a queue, group or message", "Ctrl K"),
                            ("Show keyboard shortcuts", "?"),
                            ("Close this dialog", "Esc"),
                        ] {
                            li { span { (what) " " } kbd { (key) } }
                        }
                    }
                }
            }
        }
    })
}

/// An error that is rendered as an HTML page instead of JSON.
#[derive(Debug)]
pub struct PageError(ApiError);

impl<E: Into<ApiError>> From<E> for PageError {
    fn from(error: E) -> PageError {
        PageError(error.into())
    }
}

impl IntoResponse for PageError {
    fn into_response(self) -> Response {
        let why = match &self.0 {
            ApiError::BadRequest(text) => text.clone(),
            ApiError::TooLarge(limit) => limit.to_string(),
            ApiError::Forbidden(why) => why.to_string(),
            ApiError::Broker(BrokerError::NotConnectedYet) => {
                "The broker has not started yet. Its log and regent doctor say what it is waiting for.".to_owned()
            }
            ApiError::Broker(error) => error.to_string(),
        };
        let title = match &self.0 {
            ApiError::Broker(BrokerError::NoDatabase(_) | BrokerError::NotConnectedYet) => {
                "The database cannot be reached"
            }
            ApiError::Broker(BrokerError::Overloaded { .. }) => "The broker is handling too many requests",
            ApiError::Broker(BrokerError::Failed(_)) => "The request failed",
            ApiError::Broker(BrokerError::Invalid(_)) => "Invalid request",
            ApiError::Broker(BrokerError::SearchIncomplete(_)) => "The search is incomplete",
            ApiError::Broker(_) => "The broker is temporarily unavailable",
            _ => "Invalid request",
        };
        // Build the JSON error response to get its status and `Retry-After`. This also counts it in the metrics.
        let api_response = self.0.into_response();
        let is_transient = api_response.headers().contains_key(header::RETRY_AFTER);
        let content = html! {
            main #main data-error {
                div.head { h1 { (mark(State::Bad, "Error")) " " (title) } }
                p { (why) }
                @if is_transient { p.more { "This page reloads automatically. If the database is unavailable, the broker still accepts pushes and buffers them on disk while there is space." } }
                p.more { a href="./" { "Back to the overview" } }
            }
        };
        let mut response =
            (api_response.status(), headers(), html_document(title, None, html! {}, content)).into_response();
        if let Some(seconds) = api_response.headers().get(header::RETRY_AFTER) {
            response.headers_mut().insert(header::RETRY_AFTER, seconds.clone());
            response.headers_mut().insert("refresh", header::HeaderValue::from_static("5"));
        }
        response
    }
}
