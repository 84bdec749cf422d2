//! A connection string means to the broker what it means to psql. The rows are in `cases.txt`.

mod changed_files;
mod failover;
mod stand;

use std::path::PathBuf;
use std::process::Stdio;

use tokio::process::Command;

use crate::harness::{PATIENCE, comes_true, report_skipped};
use stand::Stand;

/// Every password and secret in the rows contains this.
const SECRET: &str = "hunter2";
/// How a session is connected, for example `tls postgres@postgres`. A session that is still starting has no user or database yet.
const SESSIONS: &str = "SELECT DISTINCT CASE WHEN ssl THEN 'tls ' ELSE 'plain ' END || usename || '@' || datname \
    FROM pg_stat_activity JOIN pg_stat_ssl USING (pid) WHERE usename IS NOT NULL AND datname IS NOT NULL";

struct Case<'a> {
    broker: &'a str,
    psql: &'a str,
    connection: &'a str,
    environment: &'a str,
    logged: &'a str,
}

impl Case<'_> {
    fn parse(line: &str) -> Case<'_> {
        let mut columns = line.split('|').map(str::trim);
        let [broker, psql, connection, environment, logged] = [(); 5].map(|()| columns.next().unwrap_or_default());
        Case { broker, psql, connection, environment, logged }
    }

    /// A command that sees only this row's environment. The defaults lead to no server.
    fn command(&self, program: PathBuf, stand: &Stand) -> Command {
        let mut command = Command::new(program);
        command.env_clear().envs(std::env::var_os("PATH").map(|path| ("PATH", path))).kill_on_drop(true);
        command.envs(["HOME", "PGHOST", "PGSYSCONFDIR"].map(|name| (name, stand.file("empty"))));
        command.env("PGPORT", stand.expand("$CLOSED"));
        command.envs(self.environment.split_whitespace().map(|pair| pair.split_once('=').unwrap()));
        command.stdin(Stdio::null());
        command
    }

    /// How psql is connected, or `ends`.
    async fn run_psql(&self, stand: &Stand) -> String {
        let sql = format!("{SESSIONS} AND pid = pg_backend_pid()");
        let output = self.command(psql(), stand).args(["-XwAtc", &sql, self.connection]).output().await.unwrap();
        if output.status.success() {
            String::from_utf8(output.stdout).unwrap().trim().to_owned()
        } else {
            "ends".into()
        }
    }

    /// How the broker's sessions are connected, or `ends` or `waits`, and its log.
    async fn run_broker(&self, stand: &Stand) -> (String, String) {
        let since: String = sqlx::query_scalar("SELECT clock_timestamp()::text").fetch_one(&stand.admin).await.unwrap();
        let (data, path) = (tempfile::tempdir().unwrap(), stand.file("broker.log"));
        let file = std::fs::File::create(&path).unwrap();
        let binary = std::env::var_os("REGENT_IT_BROKER").unwrap_or_else(|| env!("CARGO_BIN_EXE_regent").into());
        let mut command = self.command(binary.into(), stand);
        command.args(["--port", "0", "--pool-size", "2", "--claim-pool-size", "1", "--data-dir"]).arg(data.path());
        // A secret must stay out of the log at every level.
        let has_secret = self.connection.contains(SECRET)
            || self.connection.contains("secret@")
            || self.environment.contains(SECRET);
        let level = if has_secret { "debug" } else { "info" };
        command.envs([("DATABASE_URL", self.connection), ("RUST_LOG", level), ("NO_COLOR", "1")]);
        let mut child = command.stdout(file.try_clone().unwrap()).stderr(file).spawn().unwrap();
        // On a slow machine, a broker may need several attempts before it boots or ends.
        let attempts = if self.broker == "waits" { 1 } else { 8 };
        let (mut outcome, mut log) = ("hangs".to_owned(), String::new());
        comes_true(6 * PATIENCE, async || {
            let has_ended = child.try_wait().unwrap().is_some();
            log = String::from_utf8_lossy(&std::fs::read(&path).unwrap()).into_owned();
            if has_ended {
                outcome = "ends".to_owned();
            } else if log.contains("the broker has booted") {
                let sql = format!("{SESSIONS} AND application_name = 'regent' AND backend_start > $1::timestamptz");
                let sessions = sqlx::query_scalar::<_, String>(sqlx::AssertSqlSafe(sql)).bind(&since);
                outcome = sessions.fetch_all(&stand.admin).await.unwrap().join(" and ");
            } else if log.matches("serving 503").count() >= attempts && log.contains("regent serves on") {
                outcome = "waits".to_owned();
            }
            outcome != "hangs"
        })
        .await;
        if outcome != "ends" {
            child.kill().await.unwrap();
        }
        (outcome, log)
    }

    async fn check(&self, stand: &Stand, psql_version: u32) -> Result<(), String> {
        let (broker, log) = self.run_broker(stand).await;
        let kind = |outcome: &str| outcome.split(' ').next().unwrap_or_default().to_owned();
        let complaint = log.lines().rfind(|line| line.contains("FATAL") || line.contains("WARN")).unwrap_or_default();
        if kind(&broker) != self.broker || broker.contains(" and ") {
            return Err(format!("the broker: {broker}: {complaint}"));
        }
        let causes: Vec<&str> = complaint.split(": ").collect();
        if broker == "ends" && (complaint.contains(" at line ") || causes.windows(2).any(|pair| pair[0] == pair[1])) {
            return Err(format!("the error repeats its cause, or cites PostgreSQL's source code: {complaint}"));
        }
        if log.contains(SECRET) {
            return Err("the log contains a secret".to_owned());
        }
        if let Some(missing) = self.logged.split(", ").find(|text| !log.contains(text)) {
            return Err(format!("the log lacks {missing:?}: {complaint}"));
        }
        let needed_version = self.psql.strip_prefix('=').map(|version| version.parse().unwrap_or(0));
        if self.psql == "-" || needed_version > Some(psql_version) {
            return Ok(());
        }
        let psql = self.run_psql(stand).await;
        let agrees = match needed_version {
            Some(_) => psql == broker.replace("waits", "ends"),
            None => kind(&psql) == self.psql,
        };
        if agrees { Ok(()) } else { Err(format!("the broker: {broker}, but psql: {psql}")) }
    }
}

fn psql() -> PathBuf {
    std::env::var_os("PG_BIN_DIR").map_or("psql".into(), |directory| PathBuf::from(directory).join("psql"))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_connection_string_has_the_same_outcome_as_with_psql() {
    check_part(0).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn certificate_settings_have_the_same_outcome_as_with_psql() {
    check_part(1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_certificate_chain_has_the_same_outcome_as_with_psql() {
    check_part(2).await;
}

async fn check_part(part: usize) {
    let parts: Vec<&str> = include_str!("cases.txt").split("\n---\n").collect();
    assert_eq!(parts.len(), 3, "each part needs a test");
    let stand = Stand::start().await;
    let version = String::from_utf8(Command::new(psql()).arg("--version").output().await.unwrap().stdout).unwrap();
    let version = version.split(|c: char| !c.is_ascii_digit()).find_map(|digits| digits.parse().ok()).unwrap();
    let mut failures = Vec::new();
    for line in parts[part].lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
        match line.strip_circumfix('[', ']') {
            Some(change) => match change.split_once('=') {
                Some((setting, value)) => stand.set(setting, value).await,
                None => stand.set("ssl_cert_file", &stand.file(format!("{change}.crt"))).await,
            },
            // Some containers have no IPv6 loopback address.
            None if line.contains("$IPV6") && !stand.has_ipv6() => report_skipped(&format!("no IPv6 for {line}")),
            None => {
                let checked = Case::parse(&stand.expand(line)).check(&stand, version).await;
                failures.extend(checked.err().map(|failure| format!("{line}\n    {failure}")));
            }
        }
    }
    assert!(failures.is_empty(), "\n{}", failures.join("\n"));
}
