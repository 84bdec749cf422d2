//! The web console. The broker renders complete HTML pages, and one script refreshes the visible parts every five
//! seconds, except on pages that are forms. All links are relative, so the console works behind a reverse proxy under
//! any path. Filters and selections are kept in the query string. To prevent script injection, pages escape all stored
//! data, and their content security policy allows only the console's own script.
//!
//! Expensive queries are cached and shared among all viewers, and a slow query does not delay a page. If a result is
//! not cached and takes more than 20 ms, the page shows it as unknown and adds a `data-soon` attribute, which makes the
//! script refresh sooner.

pub mod audit;
pub mod brokers;
mod cause;
mod controls;
pub mod dead_letters;
mod delete_button;
pub mod deletions;
pub mod erasure;
mod forms;
mod frame;
mod graph;
pub mod group;
mod group_jobs;
pub mod groups;
mod history;
pub mod jobs;
mod jump;
mod letter_jobs;
pub mod message;
pub mod messages;
pub(crate) mod options;
pub mod options_editor;
pub mod overview;
mod page;
mod payload;
mod problems;
mod profile;
pub mod queue;
pub mod queues;
mod rights;
pub mod sign_in;
pub mod state;
pub mod streams;
mod switches;
pub mod testing;
mod text;
mod trends;

use std::sync::LazyLock;

use axum::http::header;
use axum::response::{IntoResponse, Response};

use crate::http::routes::{Route, route};
use jump::jump;

pub const ROUTES: &[Route] = &[
    route!(get "/console/style.css" Public Cell "The console's style sheet" => style).page(),
    route!(get "/console/console.js" Public Cell "The console's script" => script).page(),
    route!(get "/console/jump" ReadOnly Tenant "Search suggestions for the jump dialog" => jump).page(),
];

const STYLE: &str = include_str!("style.css");
const SCRIPT: &str = include_str!("console.js");

/// The URL of the style sheet. It includes a hash of the content, so that browsers can cache the file indefinitely.
fn style_address() -> &'static str {
    static ADDRESS: LazyLock<String> = LazyLock::new(|| versioned_url("style.css", STYLE));
    &ADDRESS
}

fn script_address() -> &'static str {
    static ADDRESS: LazyLock<String> = LazyLock::new(|| versioned_url("console.js", SCRIPT));
    &ADDRESS
}

fn versioned_url(name: &str, content: &str) -> String {
    format!("{name}?{:x}", xxhash_rust::xxh3::xxh3_64(content.as_bytes()))
}

pub async fn style() -> Response {
    immutable_asset("text/css; charset=utf-8", STYLE)
}

pub async fn script() -> Response {
    immutable_asset("text/javascript; charset=utf-8", SCRIPT)
}

fn immutable_asset(kind: &'static str, content: &'static str) -> Response {
    let headers = [
        (header::CONTENT_TYPE, kind),
        (header::CACHE_CONTROL, "public, max-age=31536000, immutable"),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
    ];
    (headers, content).into_response()
}
