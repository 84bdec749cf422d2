//! `regent move`: moves a tenant to another cell (a database with its brokers) while the tenant stays in use. See
//! `docs/operate/moving.md`.

mod cell;
mod mover;
mod route;

use std::time::Duration;

use clap::Args;
use serde_json::json;
use uuid::Uuid;

use super::confirm::{Confirm, ask};
use super::output::{CliResult, Failure, Out, note};
use super::{ClientOptions, contexts, values};
use cell::{Cell, TenantStatus};
use mover::Mover;
use route::Routing;

pub const HELP: &str = "\
The command copies the tenant's data while the tenant stays in use. It then pauses the tenant's
writes briefly, copies the last changes, compares the two databases and routes the tenant's requests
to the new brokers. Name the source with --context or --url, and the target with --to. After an
interruption, run the same command again to continue, or add --abort to cancel the move.

Examples:
  regent move --tenant \"$TENANT\" --context cell-a --to cell-b \\
    --haproxy /run/haproxy/admin.sock --map /etc/haproxy/tenants.map
  regent move --tenant default --to managed --route-command true
  regent move --tenant \"$TENANT\" --context cell-a --to cell-b --status";

#[derive(Debug, Args)]
pub struct Move {
    /// UUID of the tenant, or "default"
    #[arg(long, value_parser = values::tenant, value_name = "TENANT")]
    tenant: Uuid,
    /// Name of the saved connection (see regent context) to the brokers that the tenant moves to
    #[arg(long, value_name = "CONTEXT", required_unless_present = "status")]
    to: Option<String>,
    #[command(flatten)]
    routing: Routing,
    /// Longest delay that the move may add to one of the tenant's requests, including the client's wait before a retry.
    /// Requests are paused while the last changes are copied. If that copy would take too long, the command resumes the
    /// requests and tries again
    #[arg(long, default_value = "5s", value_parser = hold_length, value_name = "DURATION")]
    max_hold: Duration,
    /// Id of a disk spool (a broker's local buffer of pushes not yet in the database) that the move should not wait
    /// for. Use this if the broker and its disk are permanently lost. Messages in that spool are not moved
    #[arg(long, value_name = "ID", conflicts_with_all = ["abort", "status"])]
    ignore_spool: Vec<Uuid>,
    /// Cancel an unfinished move, and delete the partial copy of the tenant's data from the target database
    #[arg(long, conflicts_with = "status")]
    abort: bool,
    /// Show how far the tenant's move has progressed in the source and target databases, without changing anything
    #[arg(long)]
    status: bool,
}

fn hold_length(text: &str) -> Result<Duration, String> {
    let length = values::duration(text).map_err(|error| error.to_string())?;
    let is_sensible = (Duration::from_millis(100)..=Duration::from_secs(3600)).contains(&length);
    if is_sensible { Ok(length) } else { Err("expected a duration from 100ms to 1h".to_owned()) }
}

impl Move {
    pub async fn run(&self, options: &ClientOptions, out: &mut Out) -> CliResult {
        let to = self.to.as_deref().unwrap_or_default();
        let route = if self.status || self.abort { None } else { Some(self.routing.route(self.tenant, to)?) };
        // The source's token must not be sent to the target.
        let target = self.to.clone().map(|name| ClientOptions {
            url: None,
            token: None,
            context: Some(name),
            ..options.clone()
        });
        let target = target.as_ref().map(contexts::broker).transpose()?;
        let (source, source_status) =
            Cell::open(contexts::broker(options)?, options.context.clone(), self.tenant).await?;
        let Some(target) = target else { return show(&source_status, None, out) };
        let (target, target_status) = Cell::open(target, self.to.clone(), self.tenant).await?;
        if self.status {
            return show(&source_status, Some(&target_status), out);
        }
        if source.id == target.id {
            let why = format!(
                "{to} is the source cell itself, or a copy of its database. Name the source with --context or --url."
            );
            return Err(Failure::Failed(why));
        }
        let Some(route) = route else {
            let is_aborted = mover::abort(&source, &target).await?;
            let text = match is_aborted {
                true => format!("The move was taken back. {to} deletes its copy in the background."),
                false => format!("There is no unfinished move of this tenant from this cell to {to}."),
            };
            return out.print_result(&json!({"tenant": self.tenant, "aborted": is_aborted}), |out| out.line(text));
        };
        let mover = Mover { tenant: self.tenant, source: &source, target: &target, route, hold_max: self.max_hold };
        let held = Box::pin(self.start_or_resume(&mover, [&source_status, &target_status], out)).await?;
        let text = match held {
            Some(held) => {
                format!("Moved tenant {} to {to}. Its writes were held for {:.2} s.", self.tenant, held.as_secs_f64())
            }
            None => format!("Tenant {} has already moved to {to}.", self.tenant),
        };
        out.print_result(&json!({"tenant": self.tenant, "to": to, "heldMs": held.map(values::milliseconds)}), |out| {
            out.line(text)
        })
    }

    /// Starts or resumes the tenant move. Returns how long writes were paused, or `None` if the tenant had already
    /// moved.
    async fn start_or_resume(
        &self,
        mover: &Mover<'_>,
        [source_status, target_status]: [&TenantStatus; 2],
        out: &Out,
    ) -> CliResult<Option<Duration>> {
        let routed_to = mover.route.check().await?;
        if let Some(state) = &source_status.state {
            let (other, is_this_move) = (state.other_cell(), state.is_with(mover.target));
            let refuse = |why: String| Err(Failure::Failed(why));
            match state.name.as_str() {
                "moved" if is_this_move => return mover.switch_route().await.map(|()| None),
                "moved" => return refuse(format!("The tenant has moved to {other}. Use that cell as the source.")),
                "switching" if is_this_move => {
                    let held = Duration::try_from_secs_f64(state.age_seconds).unwrap_or_default();
                    if let Some(held) = mover.resume(state.move_id, held).await? {
                        return Ok(Some(held));
                    }
                    note("The interrupted move had been aborted, so a new one begins.");
                }
                "switching" => {
                    return refuse(format!(
                        "A move of the tenant to {other} was interrupted. Finish or abort it first."
                    ));
                }
                "draining" | "held" => {}
                _ => return refuse(format!("The source has only an incomplete copy of the tenant, from {other}.")),
            }
        }
        if let Some(doubt) = doubt_about_source(mover, routed_to.as_deref(), source_status.has_data) {
            let risk = "If the tenant has data in another cell, its clients will lose access to that data.";
            ask(out, Confirm::Always, &format!("{doubt} {risk} Move it anyway?"))?;
        }
        if source_status.asynchronous_standbys || target_status.asynchronous_standbys {
            note(
                "A cell has no synchronous standby at the moment, only asynchronous ones. A failover during the move, or just after it, can lose data of the tenant.",
            );
        }
        for id in &self.ignore_spool {
            if mover.source.broker.delete(&format!("/api/v1/system/spools/{id}")).await?["deleted"] != true {
                note(&format!("The source has no record of the spool {id}."));
            }
        }
        mover.run().await.map(Some)
    }
}

/// Returns a warning if the user may have named the wrong source cell or mistyped the tenant id. `routed_to` is the
/// cell to which HAProxy currently routes the tenant.
fn doubt_about_source(mover: &Mover<'_>, routed_to: Option<&str>, has_data: bool) -> Option<String> {
    let source = mover.source.name.as_deref();
    match routed_to {
        Some(cell) if cell == mover.route.cell || Some(cell) == source => None,
        // HAProxy routes the tenant to neither the source nor the target. A source given by URL has no name to compare,
        // so in that case warn only if it holds no data of the tenant.
        Some(cell) if source.is_some() || !has_data => {
            Some(format!("The map routes this tenant to {cell}, which may not be the source."))
        }
        None if !has_data => Some("The source has no queues, keys or timers of this tenant.".to_owned()),
        _ => None,
    }
}

fn show(source: &TenantStatus, target: Option<&TenantStatus>, out: &mut Out) -> CliResult {
    out.print_result(&json!({"source": source, "target": target}), |out| {
        out.line(format!("source: {}", source.describe()))?;
        source.obstacles.iter().try_for_each(|obstacle| out.line(format!("  {obstacle}")))?;
        target.map_or(Ok(()), |target| out.line(format!("target: {}", target.describe())))
    })
}
