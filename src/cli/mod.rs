//! The command line. It either runs the broker or one of the other commands, most of which are clients of a broker's
//! HTTP API.

mod client;
mod compact;
mod confirm;
mod consumer;
mod contexts;
mod dead_letters;
mod doctor;
mod erase;
mod filter;
mod group;
mod jobs;
mod keys;
mod listings;
mod manual;
mod migrate;
mod move_tenant;
mod names;
mod output;
mod psql;
mod push;
mod queries;
mod queue;
mod records;
mod seek;
mod sqs;
mod tail;
#[cfg(test)]
mod tests;
mod timers;
mod token;
mod transfer;
mod validate;
mod values;

use std::ffi::OsString;
use std::process::ExitCode;

use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{Args, Command, CommandFactory, Parser, Subcommand};

use crate::config::serve_command;
use migrate::Migrate;
use output::{Failure, Out};

const AFTER_HELP: &str = "\
Run regent COMMAND --help for details, or regent --help-all for all broker settings.";

/// The clap template for `regent --help`. It merges all options into one list, so that the help fits on a screen.
const OVERVIEW: &str =
    "Usage: {usage} (details: COMMAND --help; all broker settings: --help-all)\nCommands:\n{subcommands}\n{options}";

const CONSUME_HELP: &str = "\
Without --exec, each message is printed and then acknowledged.

The messages of a partition are processed one at a time, in order. A message can be delivered more
than once, for example after a crash. The command waits while the broker restarts or is overloaded.

A failed message is retried after a delay, and on an ordered queue its partition waits meanwhile. In a
named partition, it keeps its place until it succeeds, unless --retry-limit or the queue sets a limit.
Other messages become dead letters after three retries.

SIGINT or SIGTERM stops the command after its running programs have finished. A second signal
terminates those programs, and their messages are delivered again.

The program and its children get SIGTERM and then SIGKILL if the command dies, even by kill -9, or
if the lease is about to expire because it could not be extended. Children that are still running
a second after the program has exited are ended too. On systems other than Linux, this covers only
the program's process group. A seek is noticed at the next extension, within a third of --lease.

If the program cannot be run, or fails after a file that --exec names has been removed, the command
releases the message without counting a failure and exits with code 1.

The program gets these environment variables:
  REGENT_MESSAGE_QUEUE      the queue
  REGENT_MESSAGE_PARTITION  the partition
  REGENT_MESSAGE_ID         the transactionId that the producer gave, also after a replay
  REGENT_MESSAGE_TIME       when the message was stored
  REGENT_MESSAGE_ATTEMPT    the number of this run, from 1
  REGENT_MESSAGE_HEADERS    the headers, as a JSON object
  REGENT_MESSAGE_DEAD_LETTERS_BEFORE
                            for a message pushed with --wait-for-earlier, how many earlier messages
                            of its partition are dead letters; otherwise 0

Examples:
  regent consume orders --group billing --exec ./charge.py --concurrency 4
  regent consume --namespace mail --group senders --exec ./send.py
  regent consume orders --group export --idle 2s --json > orders.jsonl";

/// Commands from other brokers' tools and other likely guesses, each mapped to the equivalent Regent command.
const SYNONYMS: [(&[&str], &str); 13] = [
    (&["purge", "empty", "clear", "cancel"], "erase"),
    (&["produce", "publish", "pub", "send"], "push"),
    (&["dump", "backup"], "export"),
    (&["load", "restore"], "import"),
    (&["subscribe", "sub", "work", "worker"], "consume"),
    (&["next", "receive", "pull"], "pop"),
    (&["nack", "nak"], "ack"),
    (&["peek", "view", "messages"], "tail"),
    (&["topic", "stream", "create", "configure", "delete"], "queue"),
    (&["topics", "streams", "list", "ls"], "queues"),
    (&["consumer", "consumers"], "groups"),
    (&["start", "run"], "serve"),
    (&["status", "health"], "doctor"),
];

#[derive(Debug, Parser)]
#[command(
    name = "regent",
    version,
    about = "A message broker on PostgreSQL that speaks the Queen MQ 1.x HTTP protocol",
    override_usage = "regent [COMMAND] [OPTIONS]",
    help_template = OVERVIEW,
    after_help = AFTER_HELP,
    max_term_width = 120
)]
struct CommandLine {
    #[command(subcommand)]
    command: Task,
    #[command(flatten)]
    options: ClientOptions,
}

// The options of all client commands. They are listed after a command's own options.
#[derive(Clone, Debug, Args)]
#[command(next_help_heading = "Client options")]
struct ClientOptions {
    /// Broker URL [default: current context, or 127.0.0.1:6632]
    #[arg(long, global = true, env = "REGENT_URL", hide_env_values = true, value_name = "URL")]
    url: Option<String>,
    /// Use this saved connection instead of --url (see regent context)
    #[arg(long, global = true, value_name = "NAME")]
    context: Option<String>,
    /// Bearer token to send to the broker
    #[arg(long, global = true, env = "REGENT_TOKEN", value_name = "TOKEN", hide_env_values = true)]
    token: Option<String>,
    /// UUID of the tenant to act on [default: the token's tenant, or "default"]
    #[arg(long, global = true, value_name = "TENANT", value_parser = values::tenant)]
    tenant: Option<uuid::Uuid>,
    /// Also trust the authorities in this PEM file
    #[arg(long, global = true, env = "REGENT_CA_FILE", hide_env_values = true, value_name = "FILE")]
    ca_file: Option<std::path::PathBuf>,
    /// Print the result as JSON
    #[arg(long, global = true)]
    json: bool,
    /// Do not ask for confirmation
    #[arg(long, short, global = true)]
    yes: bool,
}

#[derive(Debug, Subcommand)]
enum Task {
    /// Run the broker (the default if no command is given)
    Serve,
    /// Push messages to a queue, from arguments, a file or standard input
    #[command(
        after_help = "After SIGINT or SIGTERM, the command stops reading, and takes up to 8 seconds to store what it has read. Unless that\nwas the whole input, it says where it stopped, and exits with code 1.\n\nExamples:\n  regent push orders '{\"total\": 19.99}' --partition customer-42\n  regent push orders < orders.jsonl\n  regent push orders --file orders.json --each --id-field id\n  regent push orders --file orders.csv --csv --partition-field customer"
    )]
    Push(Box<push::Push>),
    /// Receive the next messages of a consumer group
    #[command(
        after_help = "Examples:\n  regent pop orders --group billing --wait 30s\n  regent pop orders --group billing --count 10 --ack"
    )]
    Pop(consumer::pop::Pop),
    /// Acknowledge popped messages, or report them as failed
    #[command(
        after_help = "Examples:\n  regent pop orders --group billing --json > message.json\n  regent ack --status failed --error 'card declined' < message.json"
    )]
    Ack(consumer::ack::Ack),
    /// Keep receiving messages, and print each one or run a program for it
    #[command(after_help = CONSUME_HELP)]
    Consume(consumer::consume::Consume),
    /// Show the newest messages in a queue without consuming them
    #[command(after_help = "Examples:\n  regent tail orders --follow")]
    Tail(tail::Tail),
    /// List queues with their message counts
    Queues(listings::Queues),
    /// Show, create, configure, pause, resume or delete a queue
    #[command(
        after_help = queue::EXAMPLES, after_long_help = queue::long_help()
    )]
    Queue(queue::Queue),
    /// Empty a queue, erase a partition, or remove one message
    #[command(
        after_help = "Examples:\n  regent erase orders --partition customer-42 --dry-run\n  regent erase jobs --id report-7\n  regent erase orders --all"
    )]
    Erase(erase::Erase),
    /// List consumer groups with their lag
    Groups(listings::Groups),
    /// Show, pause, resume, filter or delete a consumer group, or retry its jobs
    #[command(
        after_help = "Examples:\n  regent group billing --pause\n  regent group mailer --retry --all\n  regent group mailer --dead-letter --id mail-7\n  regent group billing --queue orders --delete"
    )]
    Group(group::Group),
    /// Show the state of one message in each consumer group
    #[command(after_help = "Examples:\n  regent message orders order-1001 --partition customer-42")]
    Message(jobs::Message),
    /// Show consumer lag, worst first
    #[command(after_help = "Examples:\n  regent lag --max 5m || echo 'a consumer group is more than 5 minutes behind'")]
    Lag(listings::Lag),
    /// Move a consumer group's position to replay or skip messages
    #[command(
        after_help = "Examples:\n  regent seek billing orders --to 1h --dry-run\n  regent seek billing orders --to '2030-01-31 14:00 Europe/Berlin'"
    )]
    Seek(seek::Seek),
    /// List, replay or delete dead letters
    #[command(
        after_help = "Examples:\n  regent dlq replay --queue orders --text timeout\n  regent dlq replay --queue webhooks --partition customer-42"
    )]
    Dlq(dead_letters::DeadLetters),
    /// Export a queue, or all of a tenant's data, as JSON Lines
    #[command(
        after_help = "Examples:\n  regent export orders --output orders.jsonl\n  regent export | gzip > tenant.jsonl.gz\n  regent export orders | regent import --context production"
    )]
    Export(transfer::export::Export),
    /// Import a queue or a tenant's data from the output of regent export
    #[command(
        after_help = "Nothing is visible until the whole file is stored and verified. After an interruption, run the same\ncommand again to continue.\n\nExamples:\n  regent import orders.jsonl\n  regent import --as orders-restored < orders.jsonl"
    )]
    Import(transfer::import::Import),
    /// Read and write keys in the key-value store
    #[command(
        subcommand,
        after_help = "Examples:\n  regent kv put billing rate/eur 19 --ttl 1d\n  # Locks are keys in the namespace queen-locks\n  regent kv list queen-locks"
    )]
    Kv(keys::Keys),
    /// List, schedule or cancel timers (scheduled messages)
    #[command(
        subcommand,
        after_help = "Examples:\n  regent timers set reports nightly '{}' --cron '30 6 * * *' --zone Europe/Berlin"
    )]
    Timers(timers::Timers),
    /// List or delete stream queries
    Queries(queries::Queries),
    /// Sign a token with the broker's shared secret
    #[command(after_help = token::HELP)]
    Token(token::Token),
    /// Get an access key for Amazon SQS clients
    #[command(subcommand, after_help = "Examples:\n  regent sqs credentials --expires-in 90d")]
    Sqs(sqs::Sqs),
    /// Move a tenant to another database while the tenant stays in use
    #[command(after_help = move_tenant::HELP)]
    Move(Box<move_tenant::Move>),
    /// List current problems, check the setup, and suggest fixes
    Doctor(doctor::Doctor),
    /// Return the space of deleted messages to the operating system
    Compact,
    /// Update the database schema without starting a broker
    Migrate(Migrate),
    /// Open psql on the embedded database of a broker on this machine
    #[command(
        after_help = "Examples:\n  regent psql -c 'SELECT name FROM queen.queues'\n  sudo regent psql --data-dir /var/lib/regent"
    )]
    Psql(psql::Psql),
    /// Manage saved broker connections
    #[command(
        subcommand,
        after_help = "Examples:\n  regent context set production --url https://queue.example.com --token \"$TOKEN\"\n  regent context use production"
    )]
    Context(contexts::ContextCommand),
    /// Print a shell completion script
    #[command(after_help = "Examples:\n  source <(regent completions bash)")]
    Completions {
        /// Shell to generate the script for
        shell: clap_complete::Shell,
    },
    /// Print the manual page in roff format
    #[command(after_help = "Examples:\n  regent man > regent.1 && man ./regent.1")]
    Man,
}

/// Tells `main` what to do next: start the broker, or exit.
#[derive(Debug)]
pub enum Outcome {
    /// Run the broker with these arguments: the program name, then the settings.
    Serve(Vec<OsString>),
    /// A command has run. Exit with this code.
    Exit(ExitCode),
}

/// Parses the process's arguments and runs the command. For `serve`, it only returns the broker's arguments.
pub fn run() -> Outcome {
    let mut args: Vec<OsString> = std::env::args_os().collect();
    if args.get(1).is_some_and(|first| first == "version") {
        args[1] = "--version".into();
    }
    if args.get(1).is_some_and(|first| first == consumer::supervisor::ARGUMENT) {
        return complete(async { Ok(consumer::supervisor::run().await?) });
    }
    if let Some(settings) = serve_settings(args.get(1..).unwrap_or_default()) {
        return Outcome::Serve(std::iter::once("regent".into()).chain(settings).collect());
    }
    let line = match CommandLine::try_parse_from(args) {
        Ok(line) => line,
        Err(mut error) => {
            suggest_synonym(&mut error);
            let _ = error.print();
            return Outcome::Exit(ExitCode::from(u8::try_from(error.exit_code()).unwrap_or(2)));
        }
    };
    let tenant = line.options.tenant;
    complete(async { execute(line).await.map_err(|failure| with_tenant_hint(failure, tenant)) })
}

/// A command that an error suggests would otherwise act on another tenant.
fn with_tenant_hint(failure: Failure, tenant: Option<uuid::Uuid>) -> Failure {
    let text = failure.to_string();
    match tenant.filter(|_| text.contains(": regent ") && !text.contains(": regent context ")) {
        Some(tenant) => failure.and(&format!("Add --tenant {tenant} to that command.")),
        None => failure,
    }
}

/// Runs a command on one thread, and reports its failure.
fn complete(command: impl Future<Output = Result<(), Failure>>) -> Outcome {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let result = runtime.map_err(Failure::from).and_then(|runtime| {
        let result = runtime.block_on(command);
        // Do not wait for blocking tasks, because one may still be blocked on standard input or output.
        runtime.shutdown_background();
        result
    });
    Outcome::Exit(result.map_or_else(|failure| output::report_failure(&failure), |()| ExitCode::SUCCESS))
}

/// If an unknown command is in [`SYNONYMS`], suggests its equivalent instead of clap's spelling-based guess.
fn suggest_synonym(error: &mut clap::Error) {
    let text = |kind| error.get(kind).map(ToString::to_string).unwrap_or_default();
    let (typed, usage) = (text(ContextKind::InvalidSubcommand).to_lowercase(), text(ContextKind::Usage));
    let is_top_level = error.kind() == ErrorKind::InvalidSubcommand && usage.contains("regent [COMMAND]");
    if let Some((_, command)) = SYNONYMS.iter().find(|(words, _)| is_top_level && words.contains(&typed.as_str())) {
        error.insert(ContextKind::SuggestedSubcommand, ContextValue::String((*command).to_owned()));
    }
}

/// Returns the broker's settings if the command line asks to run the broker. That is the case if `args` is empty,
/// starts with `serve`, or starts with a flag that only the broker could take.
fn serve_settings(args: &[OsString]) -> Option<Vec<OsString>> {
    match args {
        [] => Some(Vec::new()),
        [first, settings @ ..] if first == "serve" => Some(settings.to_vec()),
        [first, second] if first == "help" && second == "serve" => Some(vec!["--help".into()]),
        [first, ..] => {
            let first = first.to_string_lossy();
            let flag = first.strip_prefix("--")?.split('=').next();
            let mut client = CommandLine::command();
            // Building the command adds `--help` and `--version` to its arguments.
            client.build();
            let is_client_option = client.get_arguments().any(|arg| arg.get_long() == flag);
            (!is_client_option).then(|| args.to_vec())
        }
    }
}

async fn execute(line: CommandLine) -> Result<(), Failure> {
    let mut out = Out::new(line.options.json, line.options.yes);
    // Create the client lazily, so that commands that need no broker work even if saved connections are unreadable.
    let broker = || contexts::broker(&line.options).map(|broker| broker.for_tenant(line.options.tenant));
    match line.command {
        Task::Serve => {
            Err(Failure::Usage("serve must be the first argument, and it takes no client options.".to_owned()))
        }
        Task::Compact | Task::Migrate(_) | Task::Psql(_) | Task::Context(_) if line.options.tenant.is_some() => {
            Err(Failure::Usage("This command is not limited to a tenant, so it does not take --tenant.".to_owned()))
        }
        Task::Push(push) => push.run(&broker()?, &mut out).await,
        Task::Pop(pop) => pop.run(&broker()?, &mut out).await,
        Task::Ack(ack) => ack.run(&broker()?, &mut out).await,
        Task::Consume(consume) => consume.run(&broker()?, &mut out).await,
        Task::Tail(tail) => tail.run(&broker()?, &mut out).await,
        Task::Queues(queues) => queues.run(&broker()?, &mut out).await,
        Task::Queue(queue) => queue.run(&broker()?, &mut out).await,
        Task::Erase(erase) => erase.run(&broker()?, &mut out).await,
        Task::Groups(groups) => groups.run(&broker()?, &mut out).await,
        Task::Message(message) => message.run(&broker()?, &mut out).await,
        Task::Group(group) => group.run(&broker()?, &mut out).await,
        Task::Lag(lag) => lag.run(&broker()?, &mut out).await,
        Task::Seek(seek) => seek.run(&broker()?, &mut out).await,
        Task::Dlq(letters) => letters.run(&broker()?, &mut out).await,
        Task::Export(export) => export.run(broker()?, &mut out).await,
        Task::Import(import) => import.run(broker()?, &mut out).await,
        Task::Kv(keys) => keys.run(&broker()?, &mut out).await,
        Task::Timers(timers) => timers.run(&broker()?, &mut out).await,
        Task::Token(token) => token.run(line.options.tenant, &mut out),
        Task::Sqs(sqs) => sqs.run(&broker()?, &mut out).await,
        Task::Move(task) => task.run(&line.options, &mut out).await,
        Task::Queries(queries) => queries.run(&broker()?, &mut out).await,
        Task::Compact => compact::run(broker()?, &mut out).await,
        Task::Doctor(doctor) => doctor.run(&broker()?, &mut out).await,
        Task::Migrate(migrate) => migrate.run(&mut out).await,
        Task::Psql(psql) => psql.run(),
        Task::Context(act) => act.run(&line.options, &mut out),
        Task::Completions { shell } => {
            let mut script = Vec::new();
            clap_complete::generate(shell, &mut completable(), "regent", &mut script);
            out.text(&String::from_utf8_lossy(&script))
        }
        Task::Man => out.text(&manual::page()),
    }
}

/// Every command with all of its options, including the settings of `serve`.
fn all_commands() -> Command {
    let mut root = CommandLine::command().disable_help_subcommand(true);
    // `build` copies the global client options, such as `--url`, to every subcommand. `serve` must not have them, so it
    // is replaced afterwards.
    root.build();
    root.mut_subcommands(|command| match command.get_name() {
        "serve" => serve_command().name("serve"),
        _ => command,
    })
}

/// The command definition for shell completion. It has the broker's settings at the top level, because `serve` is
/// optional.
fn completable() -> Command {
    serve_command().subcommands(all_commands().get_subcommands().cloned())
}
