//! The pages `/console/keys` and `/console/key`, which show the key-value store. Locks are stored as keys too.

use std::sync::Arc;

use maud::{Html, html};

use super::{ROWS_MAX, content, filter, outcome, pages, required, summary_table};
use crate::broker::concurrency::memory::Purpose;
use crate::broker::kv::locks::NAMESPACE;
use crate::broker::kv::quotas::Demand;
use crate::broker::kv::{Change, KeyName, KeyRange, KeyResult, KeyRow, Operation, Write, WriteRejection};
use crate::broker::push::Producer;
use crate::broker::reports::console::Tallied;
use crate::broker::transaction::StateOperations;
use crate::http::console::forms::submitted;
use crate::http::console::frame::{PageQuery, PageResult, Tab, Visitor};
use crate::http::console::page::{Page, not_found};
use crate::http::console::payload;
use crate::http::console::problems::row_id;
use crate::http::console::text::{State as Health, bytes, curl, duration, escaped, link, moment, time};
use crate::http::error::ApiResult;
use crate::http::request::body::CommandBody;
use crate::http::request::extract::Query;
use crate::http::routes::{Route, route};
use crate::http::state::AppState;

pub const ROUTES: &[Route] = &[
    route!(get "/console/keys" ReadOnly Tenant "List keys and locks" => list).page(),
    route!(get "/console/key" ReadOnly Tenant "Show a key" => show).page(),
    route!(post "/console/delete-key" ReadWrite Tenant "Delete a key" => delete).page(),
];

const TITLE: &str = "Keys and locks";
pub(super) const EXAMPLE: &str = r#"[{"op":"put","ns":"demo","key":"greeting","value":"hello","ttlSeconds":600}]"#;

/// Returns an error page if the user's tenant may not read the key-value store right now, and `None` if it may.
async fn unavailable_page(state: &AppState, visitor: &Visitor) -> PageResult<Option<Page>> {
    let denial = state.broker()?.admission().admit_state(visitor.caller.tenant, Demand::READ).await?.err();
    Ok(denial.map(|denial| {
        Page::new(Tab::Keys, TITLE, outcome(Health::Warn, &format!("The key-value store is unavailable: {denial}.")))
    }))
}

fn name_in(query: &Query) -> ApiResult<KeyName> {
    Ok(KeyName { ns: required(query, "ns")?, key: required(query, "key")? })
}

fn expiry(row: &KeyRow) -> Html {
    html! {
        @match row.expires_at {
            Some(at) => span title=(at.to_rfc3339()) { "in " (duration((at - chrono::Utc::now()).as_seconds_f64().max(0.0).ceil())) },
            None => span.dim { "never" },
        }
    }
}

fn value_of(row: &KeyRow) -> &[u8] {
    row.value.as_deref().unwrap_or_default().as_bytes()
}

pub async fn list(state: AppState, visitor: Visitor, PageQuery(query): PageQuery) -> PageResult {
    if let Some(page) = unavailable_page(&state, &visitor).await? {
        return page.show(&state, &visitor).await;
    }
    let Some(ns) = query.name("ns")? else {
        let body = summary_table(&state, &visitor, Tallied::Keys, &query).await?;
        return Page::new(Tab::Keys, TITLE, body).show(&state, &visitor).await;
    };
    let (prefix, after) = (query.name("prefix")?.unwrap_or_default(), query.name("after")?.unwrap_or_default());
    let range = KeyRange {
        ns: ns.into(),
        prefix: prefix.into(),
        after: after.into(),
        limit: ROWS_MAX,
        keys_only: false,
        with_expired: false,
    };
    let _held = state.memory.take(Purpose::Request, state.state_limits.keys.read_bytes_max).await?;
    let found = state.broker()?.keys().page(visitor.caller.tenant, &range).await?;
    let next = found.rows.last().filter(|_| found.truncated).map(|(key, ..)| key.as_str());
    let [key, value, version] =
        if ns == NAMESPACE { ["Lock and slot", "Holder", "Fencing token"] } else { ["Key", "Value", "Version"] };
    let body = html! {
        (filter("Filter by key prefix", prefix, Some(("ns", ns))))
        section.table.first {
            table {
                thead { tr { th { (key) } th.fill.r2 { (value) } th.n.r3 { (version) } th.n.r3 { "Last updated" } th.n { "Expires" } } }
                tbody #rows data-live {
                    @for (key, row, _) in &found.rows {
                        tr id={ "key-" (row_id(&[key])) } {
                            td { a.cut.narrow title=(key) href=(link("key", &[("ns", ns), ("key", key)])) { (key) } }
                            td.fill.r2 { (visitor.rights.payload(|| html! { code.cut { (payload::start(value_of(row), 160)) } })) }
                            td.n.r3 { (row.version) }
                            td.n.r3 { (moment(row.updated_at)) }
                            td.n { (expiry(row)) }
                        }
                    }
                }
            }
        }
        p.more #pages data-live { (pages("keys", [("ns", ns), ("prefix", prefix)], after, next)) }
    };
    let head = html! { h1 { a href="keys" { "Keys" } span.dim { " / " } (ns) } };
    Page::new(Tab::Keys, ns, body).with_heading(head).show(&state, &visitor).await
}

pub async fn show(state: AppState, visitor: Visitor, PageQuery(query): PageQuery) -> PageResult {
    let name = name_in(&query)?;
    match unavailable_page(&state, &visitor).await? {
        Some(page) => page.show(&state, &visitor).await,
        None => page(&state, &visitor, &name, None).await,
    }
}

/// Deletes a key from the key-value store, unless it has changed since the user loaded the page.
pub async fn delete(state: AppState, visitor: Visitor, body: CommandBody) -> PageResult {
    let form = submitted(&body)?;
    let (name, expect) = (name_in(&form)?, Some(form.integer("version")?.unwrap_or(0)));
    if let Some(page) = unavailable_page(&state, &visitor).await? {
        return page.show(&state, &visitor).await;
    }
    let write = Write { name: name.clone(), change: Change::Delete { expect }, required: false };
    let state_ops = Arc::new(StateOperations { kv: vec![Operation::Write(write)], timers: Vec::new() });
    let producer = Producer { tenant: visitor.caller.tenant, sub: None, held: &body.held };
    let notice = match state.broker()?.change_keys(&state_ops, producer).await?.as_deref() {
        Ok([KeyResult::Written(written)]) if written.obstacle.is_none() => outcome(Health::Ok, "The key was deleted."),
        Ok([KeyResult::Written(written)]) if written.obstacle == Some(WriteRejection::Absent) => {
            outcome(Health::Warn, "The key had already been deleted or had expired.")
        }
        Ok(_) => outcome(
            Health::Warn,
            "The key was not deleted, because it changed after you loaded the page. Its current value is shown below.",
        ),
        Err(refusal) => outcome(Health::Bad, &format!("The key could not be deleted: {refusal}")),
    };
    state.broker()?.console().forget();
    page(&state, &visitor, &name, Some(notice)).await
}

async fn page(state: &AppState, visitor: &Visitor, name: &KeyName, notice: Option<Html>) -> PageResult {
    let KeyName { ns, key } = name;
    let held = state.memory.take(Purpose::Request, 16 * state.state_limits.keys.value_bytes_max).await?;
    let found = state.broker()?.keys().read(visitor.caller.tenant, &[Operation::Get(name.clone())]).await?;
    let body = match (found.first(), notice) {
        (Some(KeyResult::Row(Some(row))), notice) => {
            html! { (notice.unwrap_or_default()) (details(visitor, name, row)) }
        }
        (_, Some(notice)) => notice,
        (_, None) => {
            return not_found(state, visitor, Tab::Keys, &format!("Key {key} not found in namespace {ns}")).await;
        }
    };
    let head = html! { h1 { a href=(link("keys", &[("ns", ns)])) { (ns) } span.dim { " / " } (key) } };
    Page { held: Some(held), is_static: true, ..Page::new(Tab::Keys, key, body).with_heading(head) }
        .show(state, visitor)
        .await
}

/// Renders a key's value and the form that deletes it. The page does not refresh itself, so that the form deletes only
/// the version that the user has seen.
fn details(visitor: &Visitor, KeyName { ns, key }: &KeyName, row: &KeyRow) -> Html {
    let is_permit = ns == NAMESPACE;
    let (path, expect) =
        (format!("api/v1/kv/{}/{}", escaped(ns), escaped(key)), format!(r#"{{"expect":{}}}"#, row.version));
    html! {
        dl.facts {
            div { dt { @if is_permit { "Fencing token" } @else { "Version" } } dd { (row.version) } }
            div { dt { "Last updated" } dd { (time(row.updated_at, "exact")) } }
            div { dt { "Expires" } dd { @if let Some(at) = row.expires_at { (time(at, "exact")) } @else { "never" } } }
            div { dt { "Size" } dd { (bytes(row.bytes as i64)) } }
        }
        div.split {
            section.first { div.bar { h2 { "Value" } } (content(visitor, value_of(row))) }
            @if visitor.rights.may("delete-key") {
                form.panel method="post" action="delete-key" {
                    h2 { @if is_permit { "Force-release this lock" } @else { "Delete this key" } }
                    ul {
                        @if is_permit {
                            li { "Another client can acquire the lock immediately. The current holder is not notified, but its transactions that require the lock will fail." }
                        } @else {
                            li { "The value is deleted permanently. If an application uses this key to mark work as done, it may repeat that work." }
                        }
                        li { "Nothing is changed if the key has been updated since you loaded this page (version " (row.version) ")." }
                    }
                    input type="hidden" name="ns" value=(ns);
                    input type="hidden" name="key" value=(key);
                    input type="hidden" name="version" value=(row.version);
                    button.go { @if is_permit { "Release lock" } @else { "Delete key" } }
                    div { (curl("delete", &visitor.endpoint, "DELETE", &path, Some(&expect))) }
                }
            }
        }
    }
}
