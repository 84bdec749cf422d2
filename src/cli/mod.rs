//! The commands of `regent` beside serving: against any broker, by way of its API. Tables for people, JSON for programs.

mod client;
mod contexts;
mod doctor;
mod keys;
mod letters;
mod listings;
mod messages;
mod output;
mod seek;
mod timers;

use std::ffi::OsString;
use std::process::ExitCode;

use clap::{Args, Command, CommandFactory, Parser, Subcommand};

use crate::app::open_store;
use crate::config::{Config, ConfigError, Database, Environment};
use output::{Failure, Out};

const AFTER_HELP: &str = "\
Without a command, regent serves: see regent --help for its settings.

Exit codes: 0 done, 1 refused or failed, 2 wrong usage, 3 the broker cannot be reached,
4 something is not as it should be (lag --max, doctor).

Examples:
  regent push orders '{\"total\": 19.99}' --partition customer-42
  regent tail orders --follow
  regent lag --max 300 || echo 'somebody falls behind'
  regent seek billing orders --to 1h
  regent kv put billing rate/eur 19 --ttl 1d
  regent timers set reports nightly '{}' --cron '30 6 * * *' --zone Europe/Berlin
  regent dlq replay --text timeout";

#[derive(Debug, Parser)]
#[command(name = "regent", version, about = "A message broker on PostgreSQL", after_help = AFTER_HELP, max_term_width = 120)]
struct Line {
    #[command(subcommand)]
    command: Task,
    #[command(flatten)]
    how: How,
}

/// What every command takes.
#[derive(Clone, Debug, Args)]
struct How {
    /// Address of the broker; default that of the context in use, else http://127.0.0.1:6632
    #[arg(long, global = true, env = "REGENT_URL", value_name = "URL")]
    url: Option<String>,
    /// A broker by its name (see regent context), instead of --url
    #[arg(long, global = true, value_name = "NAME")]
    context: Option<String>,
    /// Bearer token, where the broker or a proxy wants one
    #[arg(long, global = true, env = "REGENT_TOKEN", value_name = "TOKEN", hide_env_values = true)]
    token: Option<String>,
    /// Answer in JSON
    #[arg(long, global = true)]
    json: bool,
    /// Do it without asking
    #[arg(long, short, global = true)]
    yes: bool,
}

#[derive(Debug, Subcommand)]
enum Task {
    /// Push messages: payloads in JSON from the command line, or one a line from standard input
    Push(messages::Push),
    /// Show the newest messages of a queue, without taking any from its consumers
    Tail(messages::Tail),
    /// List queues
    Queues(listings::Queues),
    /// Show one queue with its groups and options; pause, resume or delete it
    Queue(listings::Queue),
    /// List consumer groups
    Groups(listings::Groups),
    /// List groups that owe messages, the latest first
    Lag(listings::Lag),
    /// Move a group to another place in a queue; says first what will be read again
    Seek(seek::Seek),
    /// Dead letters by cause: list, replay, delete
    Dlq(letters::Letters),
    /// Keys: list, get, put, incr, delete. Locks are those of the namespace queen-locks
    #[command(subcommand)]
    Kv(keys::Keys),
    /// Pending timers of a queue: list, show, set, cancel
    #[command(subcommand)]
    Timers(timers::Timers),
    /// Look at the database, the clocks, the limits and the other brokers, and say what to do
    Doctor,
    /// Bring the schema of a database up to this version, without serving
    Migrate(Migrate),
    /// Keep brokers under names
    #[command(subcommand)]
    Context(contexts::Act),
    /// Print what a shell needs to complete commands
    Completions {
        /// Which shell
        shell: clap_complete::Shell,
    },
    /// Print the manual page
    Man,
}

#[derive(Debug, Args)]
struct Migrate {
    /// Settings as for serving, such as --database-url
    #[arg(trailing_var_arg = true, allow_hyphen_values = true, value_name = "SETTINGS")]
    settings: Vec<OsString>,
}

/// Carries out the command of this process; `None`: it has none, and serves.
pub fn run() -> Option<ExitCode> {
    let first = std::env::args_os().nth(1)?;
    let is_command = first == "help" || Line::command().find_subcommand(&first).is_some() || Line::try_parse().is_ok();
    is_command.then(|| {
        let line = match Line::try_parse() {
            Ok(line) => line,
            Err(answer) => {
                let _ = answer.print();
                return ExitCode::from(u8::try_from(answer.exit_code()).unwrap_or(2));
            }
        };
        let runtime = match tokio::runtime::Builder::new_current_thread().enable_all().build() {
            Ok(runtime) => runtime,
            Err(error) => return output::tell(&Failure::Failed(error.to_string())),
        };
        match runtime.block_on(carry_out(line)) {
            Ok(()) => ExitCode::SUCCESS,
            Err(failure) => output::tell(&failure),
        }
    })
}

async fn carry_out(line: Line) -> Result<(), Failure> {
    let mut out = Out::new(line.how.json, line.how.yes);
    let broker = contexts::broker(&line.how)?;
    match line.command {
        Task::Push(push) => push.run(&broker, &mut out).await,
        Task::Tail(tail) => tail.run(&broker, &mut out).await,
        Task::Queues(queues) => queues.run(&broker, &mut out).await,
        Task::Queue(queue) => queue.run(&broker, &mut out).await,
        Task::Groups(groups) => groups.run(&broker, &mut out).await,
        Task::Lag(lag) => lag.run(&broker, &mut out).await,
        Task::Seek(seek) => seek.run(&broker, &mut out).await,
        Task::Dlq(letters) => letters.run(&broker, &mut out).await,
        Task::Kv(keys) => keys.run(&broker, &mut out).await,
        Task::Timers(timers) => timers.run(&broker, &mut out).await,
        Task::Doctor => doctor::run(&broker, &mut out).await,
        Task::Migrate(migrate) => migrate.run(&mut out).await,
        Task::Context(act) => act.run(&line.how, &mut out),
        Task::Completions { shell } => {
            let mut script = Vec::new();
            clap_complete::generate(shell, &mut whole(), "regent", &mut script);
            out.text(&String::from_utf8_lossy(&script))
        }
        Task::Man => {
            let mut page = Vec::new();
            clap_mangen::Man::new(whole()).render(&mut page).map_err(|error| Failure::Failed(error.to_string()))?;
            out.text(&String::from_utf8_lossy(&page))
        }
    }
}

/// Serving with its settings, and every command.
fn whole() -> Command {
    let mut commands = Line::command();
    // Gives each command what all of them take.
    commands.build();
    let commands = commands.get_subcommands().filter(|command| command.get_name() != "help").cloned();
    Config::command().subcommands(commands)
}

impl Migrate {
    async fn run(self, out: &mut Out) -> Result<(), Failure> {
        let line = std::iter::once(OsString::from("regent")).chain(self.settings);
        let config = Config::from_parts(line, &Environment::of_process()).map_err(|error| match error {
            ConfigError::CommandLine(answer) => Failure::Usage(answer.to_string()),
            error => Failure::Usage(error.to_string()),
        })?;
        if config.postgres.database() == Database::Embedded {
            let why = "Name the database: --database-url or DATABASE_URL. One that the broker runs itself is migrated when it starts.";
            return Err(Failure::Usage(why.to_owned()));
        }
        let store = open_store(&config).await.map_err(|error| Failure::Failed(error.to_string()))?;
        store.close().await;
        let done = serde_json::json!({"migrated": true, "version": env!("CARGO_PKG_VERSION")});
        out.answer(&done, |out| out.line("The schema is that of this version."))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_commands_are_sound_alone_and_beside_serving() {
        Line::command().debug_assert();
        whole().debug_assert();
        assert!(whole().find_subcommand("dlq").is_some_and(|dlq| dlq.find_subcommand("replay").is_some()));
    }
}
