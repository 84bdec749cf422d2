//! Generates `docs/reference/configuration.md` from the settings, and checks that the committed page is current.

use std::path::Path;

use clap::{Arg, CommandFactory};

use crate::config::{Config, environment, help, number, unused};
use crate::tests::{assert_current, markdown};

const INTRODUCTION: &str = "\
This page lists every setting of the broker (`regent serve`). `regent serve --help` shows the most common ones, which are
in bold here, and `regent serve --help-all` shows all of them. The other commands are in the [command reference](cli.md).

## How settings are read

Each setting is both a command-line flag and an environment variable. The variable is `REGENT_` followed by the flag's name,
such as `REGENT_POOL_SIZE` for `--pool-size`. Many variables also have an [alias](#aliases), such as `DATABASE_URL`.

The flag overrides the variables, and a variable overrides the default. The `REGENT_` variable overrides its
aliases. For a [critical setting](#critical-settings), they must agree, except that `REGENT_DATABASE_URL` overrides `DATABASE_URL`.

The broker treats an empty environment variable as unset. But an empty database URL ends the start, as does an empty key for
tokens that would leave the broker open. An empty `REGENT_JWT_SKIP_PATHS` means an empty list.

A boolean setting accepts `true`/`false`, `1`/`0`, `yes`/`no` or `on`/`off`. With any other value, the broker refuses to
start. A boolean flag without a value means `true`.

A duration can have a unit: `500ms`, `30s`, `15m`, `1h30m` or `7d`. A size can have one too: `512kB`, `64MB` or `2GB`. Size
units are powers of 1024, so `MB` and `MiB` are the same. A limit per second also takes a rate such as `600/min`. A number without a unit is in the unit that the description names.

The broker removes quotes and whitespace around the value of a variable, because some tools leave them in when they read an
env file. `REGENT_JWT_SECRET`, `REGENT_JWT_ISSUER`, `REGENT_JWT_AUDIENCE` and `REGENT_PG_PASSWORD` are used exactly as given, and the broker logs a warning
if they have quotes or whitespace around them.

An integer setting must be at least 1, unless its description gives another minimum or a meaning for 0. The intervals of
background tasks and the database timeouts must be at least 100 ms. The description of each such setting says so.

If a command-line flag has an invalid number, the broker refuses to start. The broker is more lenient with environment
variables. It raises a number that is too small to the minimum, and replaces a value that it cannot parse with the
default. In both cases it logs a warning. A [critical setting](#critical-settings) never falls back to its default.

Pass secrets as environment variables, because other users of the machine can read command lines. At startup the broker
logs every setting that differs from its default, with secrets hidden.
";

/// Environment variables that have no flag. Most of them are read by a library.
const OTHER_VARIABLES: &[(&[&str], &str)] = &[
    (
        &["MIMALLOC_PURGE_DELAY"],
        "How long the allocator keeps freed memory before it returns it to the system, in milliseconds. The default is 100.",
    ),
    (
        &["OTEL_EXPORTER_OTLP_ENDPOINT"],
        "Base URL of the OpenTelemetry collector that receives traces. The default is `http://localhost:4318`.",
    ),
    (
        &["OTEL_EXPORTER_OTLP_HEADERS"],
        "Extra HTTP headers to send to the OpenTelemetry collector, as `name=value` pairs separated by commas.",
    ),
    (&["OTEL_EXPORTER_OTLP_TIMEOUT"], "Timeout for one export of spans, in milliseconds. The default is 10000."),
    (
        &["OTEL_EXPORTER_OTLP_CERTIFICATE", "OTEL_EXPORTER_OTLP_CLIENT_CERTIFICATE", "OTEL_EXPORTER_OTLP_CLIENT_KEY"],
        "PEM files with an additional certificate authority for the collector, and with the broker's client certificate and key.",
    ),
    (
        &["OTEL_TRACES_SAMPLER", "OTEL_TRACES_SAMPLER_ARG"],
        "`always_on`, `always_off` or `traceidratio`, each optionally with the prefix `parentbased_`, and the ratio. `--traces-ratio` overrides them.",
    ),
    (
        &["OTEL_SDK_DISABLED", "OTEL_TRACES_EXPORTER"],
        "The values `true` and `none`, respectively, turn trace export off. The broker logs each `OTEL_` variable that it does not follow, such as a protocol other than `http/protobuf`.",
    ),
    (&["OTEL_SERVICE_NAME"], "Service name in exported traces. The default is `regent`."),
    (&["OTEL_RESOURCE_ATTRIBUTES"], "Extra attributes for exported traces, as `name=value` pairs separated by commas."),
    (
        &["OTEL_BSP_MAX_QUEUE_SIZE"],
        "Maximum number of spans that wait for export. Further spans are dropped. The default is 2048.",
    ),
    (
        &["OTEL_BSP_MAX_EXPORT_BATCH_SIZE"],
        "Maximum number of spans in one request to the collector. The default is 512.",
    ),
    (&["OTEL_BSP_SCHEDULE_DELAY"], "Interval between exports of spans, in milliseconds. The default is 5000."),
    (
        &["PGHOST", "PGHOSTADDR", "PGPORT", "PGUSER", "PGPASSWORD", "PGPASSFILE", "PGDATABASE", "PGOPTIONS"],
        "These standard PostgreSQL variables supply any connection parameter that `--database-url` leaves out. They do not replace that flag: if you set only these variables, the broker still starts its own embedded PostgreSQL server.",
    ),
    (
        &["PGSSLMODE", "PGSSLROOTCERT", "PGSSLCERT", "PGSSLKEY"],
        "These and libpq's other [security variables](../operate/database.md#tls) supply what `--database-url` leaves out. They also apply with `--pg-host`.",
    ),
    (
        &["PGSERVICEFILE", "PGSYSCONFDIR"],
        "Where to find the [connection service file](../operate/database.md#connecting), as in psql.",
    ),
    (
        &["SSL_CERT_FILE", "SSL_CERT_DIR"],
        "The certificate authorities that the broker trusts with `sslrootcert=system`, and for HTTPS calls to other services.",
    ),
    (
        &["PATH"],
        "The broker searches these directories for the PostgreSQL programs if they are not in a usual location.",
    ),
    (
        &["LD_LIBRARY_PATH", "DYLD_LIBRARY_PATH"],
        "Search paths for shared libraries. The broker passes them on to its embedded PostgreSQL server, along with `PATH` and `TMPDIR`, and withholds the rest of its environment.",
    ),
    (&["TMPDIR"], "The broker also drains a spool that release 0.7.0 or older has left in this directory."),
    (&["NOTIFY_SOCKET"], "Set by systemd. The broker reports on this socket that it has started."),
    (&["TOKIO_WORKER_THREADS"], "Number of threads that handle requests. The default is one per CPU core."),
    (&["RUST_BACKTRACE"], "Set this to `1` to include a stack trace when the broker logs a panic."),
    (
        &["REGENT_URL", "REGENT_TOKEN", "XDG_CONFIG_HOME", "HOME"],
        "Used only by the [client commands](cli.md), to find the broker, the token and the saved connections.",
    ),
    (
        &["REGENT_HAPROXY", "REGENT_TENANT_MAP"],
        "Used only by [`regent move`](../operate/moving.md), to switch a tenant's route.",
    ),
];

fn code_list<'a>(names: impl IntoIterator<Item = &'a str>) -> String {
    names.into_iter().map(|name| format!("`{name}`")).collect::<Vec<_>>().join(", ")
}

fn row(arg: &Arg) -> String {
    let (flag, help) = (arg.get_long().unwrap(), arg.get_help().unwrap().to_string());
    // A default that depends on the machine or on other settings is described at the end of the help text.
    let (help, default) = match (help.split_once(" [default: "), arg.get_default_values()) {
        (Some((help, described)), _) => (help, markdown(described.trim_end_matches(']'))),
        (None, [value]) => (help.as_str(), format!("`{}`", value.to_string_lossy())),
        (None, _) => (help.as_str(), "not set".to_owned()),
    };
    let mut description = format!("{}.", markdown(help.trim_end_matches('.')));
    let values = arg.get_possible_values();
    if !values.is_empty() {
        let names = code_list(values.iter().map(|value| value.get_name()));
        description.push_str(&format!(" Values: {names}."));
    }
    for value in values.iter().filter(|value| value.get_name_and_aliases().count() > 1) {
        let aliases = code_list(value.get_name_and_aliases().skip(1));
        description.push_str(&format!(" Aliases of `{}`: {aliases}.", value.get_name()));
    }
    if number::is_integer(arg) && number::raised(arg, 1) > 1 {
        let otherwise = if number::raised(arg, 0) == 0 { "Otherwise the" } else { "The" };
        description.push_str(&format!(" {otherwise} minimum is {}.", number::raised(arg, 1)));
    }
    let bold = if help::COMMON.contains(&flag) { "**" } else { "" };
    let variable = &environment::names(arg)[0];
    format!("| {bold}`--{flag}`{bold}<br>`{variable}` | {default} | {description} |\n")
}

#[test]
fn the_configuration_reference_is_current() {
    let (mut page, mut section) = (INTRODUCTION.to_owned(), "");
    for arg in Config::command().get_arguments() {
        let heading = arg.get_help_heading().unwrap_or("General");
        if heading != section {
            page.push_str(&format!("\n## {heading}\n\n| Flag and variable | Default | Description |\n|---|---|---|\n"));
            section = heading;
        }
        page.push_str(&row(arg));
    }
    let critical =
        environment::CRITICAL.iter().map(|flag| format!("`--{flag}{}`", if flag.ends_with('-') { "*" } else { "" }));
    page.push_str(&format!(
        "\n## Critical settings\n\n\
         Some settings decide who has access, how much a client may use, where data is stored, or when it is deleted. The broker\n\
         refuses to start if one of them has a malformed value, or gets different values from two environment variables:\n\n{}.\n",
        critical.collect::<Vec<_>>().join(", "),
    ));
    page.push_str("\n## Variables without a flag\n\n| Variable | Description |\n|---|---|\n");
    for (names, description) in OTHER_VARIABLES {
        page.push_str(&format!("| {} | {description} |\n", code_list(names.iter().copied())));
    }
    page.push_str(
        "\n## Aliases\n\n\
         Most of these names come from Queen MQ, the broker whose HTTP protocol Regent implements. If a variable has several\n\
         aliases that are set, the first is used.\n\n| Variable | Aliases |\n|---|---|\n",
    );
    for names in Config::command().get_arguments().map(environment::names).filter(|names| names.len() > 1) {
        page.push_str(&format!("| `{}` | {} |\n", names[0], code_list(names[1..].iter().map(String::as_str))));
    }
    let ignored = unused::WITHOUT_EFFECT.iter().chain(unused::REMOVED);
    page.push_str(&format!(
        "\n## Ignored variables\n\n\
         So that an existing Queen MQ deployment starts unchanged, Regent accepts the Queen MQ variables that it does not need.\n\
         It logs a warning and ignores any variable that is not listed above and starts with one of these prefixes:\n\n{}.\n\n\
         To help you find typing mistakes, the broker also warns about unknown variables with these prefixes: {}.\n\
         If a variable is close to the name of a setting, the warning suggests that name. An unknown variable that asks for a\n\
         protection, such as `REGENT_JWT_SECRET_FILE` or `REGENT_TLS_CRT`, stops the broker from starting.\n",
        code_list(ignored.copied().filter(|prefix| !prefix.starts_with("REGENT_"))),
        code_list(unused::OURS.iter().copied()),
    ));
    assert_current("docs/reference/configuration.md", "Configuration reference", &page);
}

#[test]
fn variables_that_the_code_reads_directly_are_documented() {
    let (mut paths, mut read) = (vec![Path::new(env!("CARGO_MANIFEST_DIR")).join("src")], Vec::new());
    while let Some(path) = paths.pop() {
        if path.file_stem().is_some_and(|name| name == "tests") {
            continue;
        }
        if path.is_dir() {
            paths.extend(std::fs::read_dir(&path).unwrap().map(|entry| entry.unwrap().path()));
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            let source = std::fs::read_to_string(&path).unwrap();
            let readers = ["env::var(\"", "env::var_os(\"", " variable(\"", "(variable(\""];
            let calls = readers.into_iter().flat_map(|call| source.split(call).skip(1));
            read.extend(calls.map(|rest| rest.split('"').next().unwrap().to_owned()));
        }
    }
    assert!(read.iter().any(|name| name == "OTEL_SERVICE_NAME"), "the search finds nothing: {read:?}");
    read.retain(|name| !OTHER_VARIABLES.iter().any(|(names, _)| names.contains(&name.as_str())));
    assert!(read.is_empty(), "add these to OTHER_VARIABLES: {read:?}");
}

#[test]
fn every_common_setting_exists() {
    let command = Config::command();
    for flag in help::COMMON {
        assert!(command.get_arguments().any(|arg| arg.get_long() == Some(flag)), "--{flag}");
    }
}

#[test]
fn the_manual_and_the_shipped_files_use_no_alias() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let aliases: Vec<String> =
        Config::command().get_arguments().flat_map(|arg| environment::names(arg).split_off(1)).collect();
    // Applications and examples have variables of these names too.
    let is_alias =
        |word: &&str| aliases.iter().any(|alias| alias == word) && !["DATABASE_URL", "HOST", "PORT"].contains(word);
    let folders = ["docs/start", "docs/guides", "docs/operate", "docs/reference/protocol"];
    let pages = folders
        .into_iter()
        .flat_map(|folder| std::fs::read_dir(root.join(folder)).unwrap())
        .map(|entry| entry.unwrap().path());
    let others = ["docs/runbooks.md", "packaging/regent.env", "packaging/compose.yaml", "packaging/kubernetes.yaml"];
    for path in pages
        .chain(others.map(|file| root.join(file)))
        .filter(|path| path.is_file() && !path.ends_with("upgrade-steps.md"))
    {
        let text = std::fs::read_to_string(&path).unwrap();
        assert_eq!(text.split(|c: char| !c.is_alphanumeric() && c != '_').find(is_alias), None, "{}", path.display());
    }
}
