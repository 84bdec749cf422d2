//! The two safeguards of commands that delete, overwrite or replay: `--dry-run`, and a confirmation prompt.

use std::io::{self, BufRead, IsTerminal, Write};

use clap::Args;
use serde_json::{Value, json};

use super::output::{CliResult, Failure, Out, escape_controls};

#[derive(Clone, Copy, Debug, Default, Args)]
pub struct DryRun {
    /// Show what the command would do, without changing anything
    #[arg(long = "dry-run", id = "dry_run")]
    pub is_set: bool,
}

/// When a change needs the user's confirmation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Confirm {
    /// Prompt on a terminal. A script must pass `--yes`.
    Always,
    /// Prompt on a terminal. A script proceeds without confirmation.
    OnTerminal,
    /// Never prompt, because the change destroys nothing.
    Never,
}

impl DryRun {
    /// Asks the user to confirm `action`, a phrase such as "delete queue orders". Returns whether to go ahead.
    ///
    /// A dry run only prints the action (with `--json`, as a field of the object `facts`) and returns `false`.
    pub fn allows(self, out: &mut Out, confirm: Confirm, action: &str, mut facts: Value) -> CliResult<bool> {
        if self.is_set {
            (facts["dryRun"], facts["action"]) = (json!(true), json!(action));
            out.print_result(&facts, |out| out.line(format!("Would {action}. Nothing was changed.")))?;
            return Ok(false);
        }
        let (first, rest) = action.split_at_checked(1).unwrap_or_default();
        ask(out, confirm, &format!("{}{rest}?", first.to_uppercase()))?;
        Ok(true)
    }
}

fn is_needed(out: &Out, confirm: Confirm) -> bool {
    !out.is_confirmed
        && match confirm {
            Confirm::Always => true,
            // The prompt goes to standard error. If that is redirected, the user would not see the question.
            Confirm::OnTerminal => io::stdin().is_terminal() && io::stderr().is_terminal(),
            Confirm::Never => false,
        }
}

/// Follows a question that has named the fields `counts` of `shown`. If `recount` finds that one of them has grown while
/// the user was deciding, it asks again. A busy queue never stops growing, so the second question covers later arrivals.
pub async fn ask_again_if_more(
    out: &Out,
    confirm: Confirm,
    shown: &Value,
    counts: &[&str],
    recount: impl Future<Output = CliResult<Value>>,
    action: impl FnOnce(&Value) -> String,
) -> CliResult {
    if !is_needed(out, confirm) {
        return Ok(());
    }
    let current = recount.await?;
    if counts.iter().all(|field| current[field].as_i64() <= shown[field].as_i64()) {
        return Ok(());
    }
    ask(out, confirm, &format!("More has arrived. Still {}, including whatever else arrives now?", action(&current)))
}

/// Asks a yes/no question if `confirm` requires it and `--yes` was not passed. Fails if the user does not agree.
pub fn ask(out: &Out, confirm: Confirm, question: &str) -> CliResult {
    if !is_needed(out, confirm) {
        return Ok(());
    }
    let question = escape_controls(question);
    if !io::stdin().is_terminal() {
        return Err(Failure::Usage(format!("{question} Standard input is not a terminal; pass --yes to confirm.")));
    }
    write!(io::stderr(), "{question} [y/N] ")?;
    let mut reply = String::new();
    io::stdin().lock().read_line(&mut reply)?;
    if ["y", "yes"].contains(&reply.trim().to_lowercase().as_str()) {
        return Ok(());
    }
    Err(Failure::Failed("Nothing was changed.".to_owned()))
}
