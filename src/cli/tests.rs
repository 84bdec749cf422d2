use clap::Arg;

use super::manual::{about, descendants, description, own_arguments, syntax, usage};
use super::output::EXIT_CODES;
use super::*;
use crate::tests::{assert_current, markdown};

const INTRODUCTION: &str = "\
`regent serve`, or `regent` with no command, runs the broker. Most other commands are clients
that call the HTTP API of a running broker.

`regent COMMAND --help` describes a command, and `regent version` prints the version.
";

const CLIENT_NOTES: &str = "
A client command takes the broker's address from the first of these that is set: `--context`, `--url`, `REGENT_URL`, or
the saved connection selected with `regent context use`. If none is set, it connects to `http://127.0.0.1:6632`.

`regent context` saves connections and their tokens in `$XDG_CONFIG_HOME/regent/contexts.json`, which is
`~/.config/regent/contexts.json` by default. Only your user can read the file.

Every command that deletes, overwrites or replays data accepts `--dry-run`, and asks for confirmation on a terminal. In a
script, pass `--yes` to confirm. Without a terminal and without `--yes`, such a command exits with code 2. Two commands
ask only on a terminal, and go ahead in a script: `regent dlq replay` with a filter, and `regent queue` when it changes a
queue's retention or history recording. `regent context` never asks.

Results go to standard output, and `--json` prints them as JSON. Notes, progress and errors go
to standard error.

A time can be a date (`2030-01-31`), a timestamp (`2030-01-31 14:00`, `2030-01-31T14:00:00+01:00`), a Unix time
(`@1896098400`) or an age (`1h30m`). A time without a zone is in UTC, like the times that the commands print. A duration is
written like `500ms`, `90s`, `1h30m` or `2d`.

Files and standard input can be in UTF-8, or in UTF-16 with a byte order mark, and have LF, CRLF or CR line ends.

The commands send and print JSON data without rounding its numbers or reordering its fields. They print control
characters as escape sequences, so that stored data cannot affect your terminal.
";

fn table<'a>(arguments: impl Iterator<Item = &'a Arg>) -> String {
    let row = |arg| format!("| `{}` | {} |\n", syntax(arg), markdown(&description(arg)));
    let rows = arguments.map(row).collect::<Vec<_>>().concat();
    if rows.is_empty() { rows } else { format!("\n| Argument | Description |\n|---|---|\n{rows}") }
}

/// The table of a command's arguments. It refers to an earlier command for the options that both have, if they are several.
fn table_after(command: &clap::Command, earlier: &[(String, &clap::Command)]) -> String {
    let is_in = |arg: &Arg, other: &clap::Command| {
        !arg.is_positional()
            && own_arguments(other).any(|its| syntax(its) == syntax(arg) && description(its) == description(arg))
    };
    let shared_with = |other| own_arguments(command).filter(|arg| is_in(arg, other)).count();
    let closest = earlier.iter().rev().max_by_key(|(_, other)| shared_with(other));
    let Some((name, other)) = closest.filter(|(_, other)| shared_with(other) >= 3) else {
        return table(own_arguments(command));
    };
    let (shared, own): (Vec<&Arg>, Vec<&Arg>) = own_arguments(command).partition(|arg| is_in(arg, other));
    let flags: Vec<String> = shared.iter().filter_map(|arg| arg.get_long()).map(|long| format!("`--{long}`")).collect();
    format!("\nAs in [`{name}`](#{}): {}.\n{}", name.replace(' ', "-"), flags.join(", "), table(own.into_iter()))
}

#[test]
fn the_command_reference_is_current() {
    let root = all_commands();
    let mut page = format!("{INTRODUCTION}\n| Command | Purpose |\n|---|---|\n");
    for command in root.get_subcommands() {
        let (name, summary) = (command.get_name(), markdown(&command.get_about().unwrap().to_string()));
        page.push_str(&format!("| [`{name}`](#regent-{name}) | {summary} |\n"));
    }
    let options = table(root.get_arguments().filter(|arg| arg.is_global_set()));
    page.push_str(&format!("\n## Options of all client commands\n{options}{CLIENT_NOTES}"));
    page.push_str("\n## Exit codes\n\n| Code | Meaning |\n|---|---|\n");
    page.extend(EXIT_CODES.map(|(code, meaning)| format!("| {code} | {} |\n", markdown(meaning))));
    let commands = descendants("regent", &root);
    for (nth, (name, command)) in commands.iter().enumerate() {
        let level = "#".repeat(name.split(' ').count());
        let purpose = about(command).trim_end_matches('.').lines().map(markdown).collect::<Vec<_>>().join("\n");
        page.push_str(&format!("\n{level} {name}\n\n{purpose}.\n\n```text\n{}\n```\n", usage(command)));
        if name == "regent serve" {
            page.push_str("\nThe [configuration reference](configuration.md) lists every option of `regent serve`.\n");
            continue;
        }
        page.push_str(&table_after(command, &commands[..nth]));
        if let Some(examples) = command.get_after_help() {
            page.push_str(&format!("\n```text\n{examples}\n```\n"));
        }
    }
    assert_current("docs/reference/cli.md", "Command reference", &page);
}

#[test]
fn the_commands_are_sound_and_every_argument_has_help() {
    CommandLine::command().debug_assert();
    completable().debug_assert();
    for (name, command) in descendants("regent", &all_commands()) {
        assert!(command.get_about().is_some(), "{name}");
        command.get_arguments().for_each(|arg| assert!(arg.get_help().is_some(), "{name}: {}", arg.get_id()));
    }
}

#[test]
fn the_manual_page_and_completions_cover_every_command_and_flag() {
    let mut script = Vec::new();
    clap_complete::generate(clap_complete::Shell::Bash, &mut completable(), "regent", &mut script);
    let (script, page) = (String::from_utf8(script).unwrap(), manual::page().replace("\\-", "-"));
    let root = all_commands();
    assert!(own_arguments(root.find_subcommand("serve").unwrap()).count() > 100);
    for (name, command) in descendants("regent", &root) {
        assert!(page.contains(&format!(".SS {name}\n")) && script.contains(command.get_name()), "{name}");
        for flag in command.get_arguments().filter_map(Arg::get_long).map(|long| format!("--{long}")) {
            assert!(page.contains(&flag) && script.contains(&flag), "{name} {flag}");
        }
    }
}

#[test]
fn the_broker_runs_with_or_without_serve() {
    let settings = |line: &str| {
        let args: Vec<OsString> = line.split_whitespace().map(OsString::from).collect();
        serve_settings(&args).map(|settings| settings.join(" ".as_ref()).into_string().unwrap())
    };
    for line in ["", "--port 1", "--port=1", "--log-json", "--data-dir push", "--server-id serve", "--help-all", "--"] {
        assert_eq!(settings(line).as_deref(), Some(line));
        assert_eq!(settings(&format!("serve {line}")).as_deref(), Some(line));
    }
    for line in ["push serve 1", "--json lag", "--url=http://h queues", "-y dlq", "--help", "-h", "help", "mistyped"] {
        assert_eq!(settings(line), None, "{line}");
    }
}
