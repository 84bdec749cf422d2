//! The page `/console/audit`, which lists the audit log.

use maud::{Html, html};
use serde_json::{Map, Value};

use super::frame::{PageQuery, PageResult, Tab, Visitor};
use super::page::Page;
use super::text::{link, search_box, time};
use crate::broker::admin::audit::{AuditEntry, Trail};
use crate::http::admin::audit::audit_page;
use crate::http::routes::{Route, route};
use crate::http::state::AppState;

pub const ROUTES: &[Route] = &[route!(get "/console/audit" Admin Tenant "Show the audit trail" => show).page()];

pub async fn show(state: AppState, visitor: Visitor, PageQuery(query): PageQuery) -> PageResult {
    let (mut entries, mut next) = audit_page(&state, Trail::Tenant(visitor.caller.tenant), &query).await?;
    if visitor.rights.sees_cell {
        let (of_cell, next_of_cell) = audit_page(&state, Trail::Cell, &query).await?;
        // Merge one page of the tenant's audit log with one page of the cell's. Cut the result where the first of the
        // two pages ends, because entries of that log would be missing beyond it.
        next = next.max(next_of_cell);
        entries.extend(of_cell);
        entries.retain(|entry| Some(entry.id) >= next);
        entries.sort_by_key(|entry| std::cmp::Reverse(entry.id));
    }
    let text = query.text("text").unwrap_or_default();
    let body = html! {
        form.filters data-state {
            span.find { (search_box(text, "Filter by user, queue or action")) }
            noscript { button { "Apply filter" } }
        }
        section.table.first {
            table.audit {
                thead { tr { th { "Time" } th { "User" } th.fill { "Action" } th.r2 { "Result" } th.r3 { "Broker" } } }
                tbody #entries data-live { @for entry in &entries { (row(entry)) } }
            }
        }
        p.more #pages data-live {
            "The audit trail records deletions, seeks, replays and configuration changes made through the console or the API. "
            @if query.text("before").is_some() { a href=(link("audit", &[("text", text)])) { "Newest entries" } " " }
            @if let Some(next) = next { a href=(link("audit", &[("text", text), ("before", &next.to_string())])) { "Older entries" } }
        }
    };
    Page::new(Tab::Audit, "Audit trail", body).show(&state, &visitor).await
}

fn row(entry: &AuditEntry) -> Html {
    let details: Map<String, Value> = serde_json::from_str(&entry.details).unwrap_or_default();
    html! {
        tr id={ "a-" (entry.id) } {
            td { (time(entry.at, "day")) }
            td {
                @match &entry.subject {
                    Some(subject) => a.cut title=(subject) href=(link("audit", &[("text", subject)])) { (subject) },
                    None => i { "unknown user" },
                }
            }
            td.fill {
                (entry.action)
                div.dim.mono {
                    (entry.request)
                    @for (part, fields) in &details {
                        @if part == "answer" { " →" }
                        @for (name, value) in fields.as_object().into_iter().flatten() { " " (name) "=" (value) }
                    }
                }
            }
            td.r2 { @if entry.status < 500 { span.state.ok { "succeeded" } } @else { span.state.bad { "failed with HTTP " (entry.status) } } }
            td.dim.r3 { (entry.broker) }
        }
    }
}
