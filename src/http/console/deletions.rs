//! Handlers that delete a queue or a consumer group. Unless the request confirms the deletion with `sure=1`, they only
//! show what would be lost. A group that is in use also needs `force=1`.

use axum::http::StatusCode;
use maud::{Html, html};

use super::delete_button::Deletion;
use super::forms::{is_confirmed, outcome, question_limit, required, submitted};
use super::frame::{PageResult, Tab, Visitor};
use super::group::group_not_found;
use super::page::Page;
use super::problems::group_name;
use super::queue::{queue_not_found, queue_page};
use super::queues::queues_page;
use super::text::{State as Health, count, counted, curl, escaped, link};
use crate::broker::admin::group_use::Reports;
use crate::http::request::audited::nothing_done;
use crate::http::request::body::CommandBody;
use crate::http::request::extract::Query;
use crate::http::routes::{Route, route};
use crate::http::state::AppState;

pub const ROUTES: &[Route] = &[
    route!(post "/console/delete-queue" Admin Tenant "Delete a queue" => delete_queue).page(),
    route!(post "/console/delete-group" Admin Tenant "Delete a consumer group from one queue" => delete_group).page(),
];

/// The maximum number of consumer groups that are listed on the confirmation page for deleting a queue.
const NAMED_MAX: usize = 10;

impl Deletion<'_> {
    async fn ask(&self, state: &AppState, visitor: &Visitor, consequences: Html) -> PageResult {
        let ((action, what), queue) = (self.kind(), escaped(self.queue));
        let (tab, name, back, path) = match self.group {
            Some(group) => (
                Tab::Groups,
                format!("“{}” from queue “{}”", group_name(group), self.queue),
                link("group", &[("queue", self.queue), ("name", group)]),
                format!("api/v1/consumer-groups/{}/queues/{queue}?ifUnused=true", escaped(group)),
            ),
            None => (
                Tab::Queues,
                format!("“{}”", self.queue),
                link("queue", &[("name", self.queue)]),
                format!("api/v1/resources/queues/{queue}"),
            ),
        };
        let body = html! {
            form.outcome.question #outcome method="post" action=(action) {
                (self.fields())
                (consequences)
                div { (curl("deletion", &visitor.endpoint, "DELETE", &path, None)) }
                div.acts { button.danger name="sure" value="1" { "Delete " (what) } a href=(back) { "Cancel" } }
            }
        };
        let page = Page::new(tab, format!("Delete {what} {name}?"), body);
        Page { is_static: true, ..page }.show(state, visitor).await.map(nothing_done)
    }
}

pub async fn delete_queue(state: AppState, visitor: Visitor, body: CommandBody) -> PageResult {
    let (form, broker, caller) = (submitted(&body)?, state.broker()?, visitor.caller);
    let name = required(&form, "queue")?;
    // Count the messages now, because the cached counts on the queue's page may miss the latest ones.
    let Some(totals) = broker.inspection().queue(caller.queue(name)).await?.map(|detail| detail.totals) else {
        return queue_not_found(&state, &visitor, name).await;
    };
    let groups = broker.console().group_names(caller.queue(name)).await?;
    let named: Vec<&str> = groups.iter().take(NAMED_MAX).map(|group| group_name(group)).collect();
    let timers = broker.timers().count(caller.tenant, name, "").await?;
    let counts = [totals.total, totals.dead_letters, groups.len() as i64, timers];
    if is_confirmed(&form, &counts) {
        if !broker.queue_admin().delete(caller.queue(name)).await? {
            return queue_not_found(&state, &visitor, name).await;
        }
        broker.console().forget();
        let notice = outcome(Health::Ok, &html! { "The queue " (name) " was deleted." });
        return queues_page(&state, &visitor, &Query::default(), notice).await;
    }
    let consequences = html! {
        (question_limit(&form, &counts))
        p { "This permanently deletes the queue with its options, and:" }
        ul {
            li { b { (counted(totals.total, "message")) } ", including " (count(totals.pending)) " still pending" }
            li { b { (counted(totals.dead_letters, "dead letter")) } }
            li {
                b { (counted(groups.len() as i64, "consumer group")) }
                @if !named.is_empty() { ": " (named.join(", ")) @if groups.len() > NAMED_MAX { " and others" } }
            }
            li { b { (counted(timers, "timer")) } ", and the stream queries that read this queue" }
        }
        p { "The deletion cannot be undone. A later push to this name creates a new, empty queue with default options." }
    };
    Deletion { queue: name, group: None }.ask(&state, &visitor, consequences).await
}

pub async fn delete_group(state: AppState, visitor: Visitor, body: CommandBody) -> PageResult {
    let (form, broker, caller) = (submitted(&body)?, state.broker()?, visitor.caller);
    let (queue, group) = (required(&form, "queue")?, required(&form, "name")?);
    if !broker.group_admin().exists(group, caller.queue(queue)).await? {
        return group_not_found(&state, &visitor, queue, group).await;
    }
    let is_sure = form.text("sure") == Some("1");
    let in_use = if is_sure && form.text("force") == Some("1") {
        None
    } else {
        let reports = if is_sure { Reports::Next } else { Reports::Latest };
        broker.group_admin().find_use(caller.tenant, group, Some(queue), reports).await?
    };
    if is_sure && in_use.is_none() {
        broker.group_admin().delete(caller.tenant, group, Some(queue), true).await?;
        broker.console().forget();
        let notice =
            outcome(Health::Ok, &html! { "The consumer group " (group_name(group)) " was deleted from this queue." });
        return queue_page(&state, &visitor, queue, &Query::default(), notice).await;
    }
    let all = broker.group_list().totals(caller.tenant).await?;
    let totals = all.iter().find(|totals| totals.queue == queue && totals.group == group);
    let (cursors, lag, leases) = totals.map_or((0, 0, 0), |totals| (totals.cursors, totals.lag, totals.leases));
    let consequences = html! {
        ul {
            li { "The group loses its position on " b { (counted(cursors, "partition")) } ". This cannot be undone." }
            @if lag > 0 { li { "It has " b { (counted(lag, "pending message")) } ", which it may then never receive." } }
            @if leases > 0 { li { "It holds " b { (counted(leases, "active lease")) } ". Acks for those messages will be rejected." } }
            li { "The queue keeps its messages, dead letters and other groups. If the queue is set to delete consumed messages, it can then delete messages that only the other groups have consumed." }
        }
        @if let Some(why) = &in_use {
            p { span.state.bad { @if is_sure { "Nothing was deleted. " } "The group is in use: " (why.to_string()) "." } }
            p { "Stop its consumers first. Otherwise their next pop creates the group again, and they either repeat or skip the stored messages." }
            p { label { input type="checkbox" name="force" value="1" required; " Delete the group although it is in use" } }
        }
    };
    let mut response = Deletion { queue, group: Some(group) }.ask(&state, &visitor, consequences).await?;
    if is_sure {
        *response.status_mut() = StatusCode::CONFLICT;
    }
    Ok(response)
}
