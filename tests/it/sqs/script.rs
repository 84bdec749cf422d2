//! Runs the tables in `cases/`. Each line is a step, optionally followed by ` => ` and its expected result. A step without one must
//! succeed. Indented lines continue a step, and `#` starts a comment line.
//!
//! | Step | Meaning |
//! |---|---|
//! | `queue NAME [ATTRIBUTES]`, `use NAME` | Creates or selects the queue of the following steps. |
//! | `ACTION [PARAMETERS]` | Calls an SQS action. A null removes a default parameter, such as `QueueUrl`. |
//! | `send BODY... [PARAMETERS]` | Sends messages, as [`outgoing`] describes. |
//! | `receive [PARAMETERS]` | Returns up to ten bodies, and stores each handle in the variable named like the body. |
//! | `poll`, then `polled` | Starts a long poll, and later returns what `receive` would. |
//! | `delete VARIABLE`, `hide VARIABLE SECONDS` | Deletes a message, or changes its visibility. |
//! | `counts` | Returns the numbers of visible, hidden and delayed messages. |
//! | `METHOD PATH [BODY]`, `sql STATEMENT`, `regent ARGUMENTS` | Uses Regent's own interfaces. |
//! | `stored TEXT` | Returns whether the text is readable in a stored segment. |
//! | `pass SECONDS` | Advances the database's clock. |
//! | `let VARIABLE TEXT` | Sets a variable. |
//! | `eventually STEP` | Repeats a step until it has the expected result. |
//!
//! An expected result is an error (`Code` or `Code: message`) or JSON. After ` ~> ` instead of ` => `, objects may have more fields,
//! and a null stands for an absent one. `"?"` matches any value, `"?name"` also stores it, and `"~regex"` matches text.
//!
//! | Abbreviation | Expands to |
//! |---|---|
//! | `${name}` | A variable. `url` and `arn` are the prefixes of queue URLs and ARNs. |
//! | `${x*80}` | `x`, 80 times |
//! | `[[3 "e#"]]` | `"e0","e1","e2"` |
//! | `<<a\|b>>` | One step with `a`, and one with `b` |

use std::collections::HashMap;
use std::sync::LazyLock;

use regex::{Captures, Regex};
use serde_json::{Value, json};
use sqlx::{AssertSqlSafe, Executor};
use tempfile::TempDir;
use tokio::task::JoinHandle;

use super::client::{ARN, Outcome, Protocol, Refusal, Sqs, bodies, merged, outgoing, text};
use crate::harness::{Broker, Clock, Database, PATIENCE, comes_true};

static VARIABLE: LazyLock<Regex> = LazyLock::new(|| Regex::new(r"\$\{([^}]+)\}").unwrap());
static LIST: LazyLock<Regex> = LazyLock::new(|| Regex::new(r"\[\[([0-9]+) (.*?)\]\]").unwrap());

struct Script<'a> {
    broker: Broker,
    sqs: Sqs,
    db: &'a Database,
    clock: Option<&'a Clock>,
    seconds_passed: i64,
    queue: String,
    variables: HashMap<String, String>,
    poll: Option<JoinHandle<Result<Vec<Value>, Refusal>>>,
    folder: TempDir,
}

/// Runs a table on a new broker, and returns a description of each step that failed.
pub async fn run(name: &str, protocol: Protocol, db: &Database, clock: Option<&Clock>) -> Vec<String> {
    let path = format!("tests/it/sqs/cases/{name}.txt");
    let table = std::fs::read_to_string(&path).unwrap();
    let key = regent::config::EncryptionKey::parse(&"1".repeat(64)).unwrap();
    let broker = Broker::tuned(&db.url, |config| {
        config.security.encryption_key = Some(key);
        config.authentication.tenancy_header = name == "limits";
        if clock.is_some() {
            // Only a poll finds a timer that `pass` has made due, and a receive waits barely longer than the default interval.
            config.state.timers.pause_max_ms = 100;
        }
    })
    .await;
    let url = format!("http://{}/123456789012", broker.address);
    let mut script = Script {
        sqs: Sqs::new(broker.address, protocol),
        broker,
        db,
        clock,
        seconds_passed: 0,
        queue: String::new(),
        variables: HashMap::from([("url".to_owned(), url), ("arn".to_owned(), ARN.to_owned())]),
        poll: None,
        folder: TempDir::new().unwrap(),
    };
    let (mut failures, mut number) = (Vec::new(), 1);
    for line in table.replace("\n ", "\r ").lines() {
        for step in alternatives(line).iter().filter(|step| !step.is_empty() && !step.starts_with('#')) {
            if let Err(actual) = Box::pin(script.check(step)).await {
                failures.push(format!(
                    "{path}:{number} ({protocol:?}): {}\n    got {actual:.1200}",
                    step.replace('\r', "\n")
                ));
            }
        }
        number += line.split('\r').count();
    }
    // A stopping broker would wait for the client's idle connections.
    drop(script.sqs);
    script.broker.stop().await;
    failures
}

fn alternatives(line: &str) -> Vec<String> {
    let Some((before, rest)) = line.split_once("<<") else { return vec![line.to_owned()] };
    let (choices, after) = rest.split_once(">>").unwrap();
    choices.split('|').flat_map(|choice| alternatives(&format!("{before}{}{after}", choice.trim()))).collect()
}

impl Script<'_> {
    fn variable(&self, name: &str) -> String {
        self.variables.get(name).cloned().unwrap_or_else(|| format!("unset-{name}"))
    }

    fn expand(&self, text: &str) -> String {
        let text = LIST.replace_all(text, |found: &Captures| {
            let count: usize = found[1].parse().unwrap();
            (0..count).map(|nth| found[2].replace('#', &nth.to_string())).collect::<Vec<_>>().join(",")
        });
        let text = VARIABLE.replace_all(&text, |found: &Captures| match found[1].rsplit_once('*') {
            Some((part, count)) => part.repeat(count.parse().unwrap()),
            None => self.variable(&found[1]),
        });
        text.trim().to_owned()
    }

    /// Returns the actual result if it is not the expected one.
    async fn check(&mut self, line: &str) -> Result<(), String> {
        let Some(line) = line.strip_prefix("eventually ") else { return self.check_once(line).await };
        let mut last = Ok(());
        comes_true(2 * PATIENCE, async || {
            last = self.check_once(line).await;
            last.is_ok()
        })
        .await;
        last
    }

    async fn check_once(&mut self, line: &str) -> Result<(), String> {
        let (step, expected) = line.split_once(" =>").or(line.split_once(" ~>")).unwrap_or((line, ""));
        let (step, expected) = (self.expand(step), self.expand(expected));
        match Box::pin(self.perform(&step)).await {
            Ok(_) if expected.is_empty() => Ok(()),
            Ok(actual) => match serde_json::from_str::<Value>(&expected) {
                Ok(expected) if self.matches(&expected, &actual, line.contains(" =>")) => Ok(()),
                _ => Err(actual.to_string()),
            },
            Err(Refusal { code, message }) => {
                let actual = format!("{code}: {message}");
                if expected == code || expected == actual { Ok(()) } else { Err(actual) }
            }
        }
    }

    fn matches(&mut self, expected: &Value, actual: &Value, is_exact: bool) -> bool {
        let as_text = || actual.as_str().map_or_else(|| actual.to_string(), str::to_owned);
        match (expected, actual) {
            (Value::String(name), _) if name.starts_with('?') => {
                self.variables.insert(name[1..].to_owned(), as_text());
                !actual.is_null()
            }
            (Value::String(pattern), _) if pattern.starts_with('~') => {
                Regex::new(&pattern[1..]).unwrap().is_match(&as_text())
            }
            (Value::Array(wanted), Value::Array(found)) => {
                wanted.len() == found.len()
                    && wanted.iter().zip(found).all(|(one, other)| self.matches(one, other, is_exact))
            }
            (Value::Object(wanted), Value::Object(found)) => {
                wanted.iter().all(|(name, field)| self.matches(field, &actual[name], is_exact))
                    && (!is_exact || wanted.len() == found.len())
            }
            _ => expected == actual,
        }
    }

    async fn perform(&mut self, step: &str) -> Outcome {
        if let Some(statement) = step.strip_prefix("sql ") {
            self.db.application().await.execute(AssertSqlSafe(statement.to_owned())).await.unwrap();
            return Ok(Value::Null);
        }
        let (words, body) = step.split_at(step.find('{').unwrap_or(step.len()));
        let parameters: Value = match body {
            "" => json!({}),
            _ => serde_json::from_str(body).unwrap_or_else(|error| panic!("{error} in {step:.300}")),
        };
        let (sqs, queue) = (self.sqs.clone(), self.queue.clone());
        let words: Vec<&str> = words.split_whitespace().collect();
        let mut result = Value::Null;
        match words[..] {
            ["use", name] => self.queue = name.to_owned(),
            ["queue", name] => {
                self.queue = name.to_owned();
                result = sqs.create(name, parameters).await?;
            }
            ["send", ..] => {
                for body in &words[1..] {
                    let message = merged(outgoing(&queue, body), &parameters);
                    result = sqs.on(&queue, "SendMessage", message).await?;
                }
            }
            ["receive"] => result = self.keep_handles(&sqs.receive(&queue, parameters).await?),
            ["poll"] => {
                let parameters = merged(json!({ "WaitTimeSeconds": 20 }), &parameters);
                let poll = tokio::spawn(async move { sqs.receive(&queue, parameters).await });
                comes_true(PATIENCE, async || self.broker.parked() > 0 || poll.is_finished()).await;
                self.poll = Some(poll);
            }
            ["polled"] => {
                // A poll that was not woken must not pass by finding its message at the end of its wait.
                if let Ok(messages) = tokio::time::timeout(PATIENCE, self.poll.take().unwrap()).await {
                    result = self.keep_handles(&messages.unwrap()?);
                }
            }
            ["delete", name] => result = sqs.delete(&queue, &self.variable(name)).await?,
            ["hide", name, seconds] => {
                result = sqs.hide(&queue, &self.variable(name), seconds.parse().unwrap()).await?
            }
            ["counts"] => result = Value::from(sqs.counts(&queue).await?.to_vec()),
            ["stored", part] => {
                let sql = "SELECT EXISTS (SELECT FROM queen.log_segments WHERE position($1 IN frames) > 0)";
                let found = sqlx::query_scalar(sql).bind(part.as_bytes()).fetch_one(&self.db.pool);
                result = Value::Bool(found.await.unwrap());
            }
            ["let", name, value] => {
                self.variables.insert(name.to_owned(), value.to_owned());
            }
            ["pass", seconds] => {
                self.seconds_passed += seconds.parse::<i64>().unwrap();
                self.clock.unwrap().set_ahead(self.seconds_passed);
            }
            ["regent", ..] => result = self.command(&words[1..]).await?,
            [method, path] => result = self.native(method, path, body).await?,
            [action] => result = sqs.on(&queue, action, parameters).await?,
            _ => panic!("unknown step: {step}"),
        }
        Ok(result)
    }

    fn keep_handles(&mut self, messages: &[Value]) -> Value {
        for message in messages {
            let handle = text(&message["ReceiptHandle"]);
            let earlier = self.variables.insert(text(&message["Body"]).to_owned(), handle.to_owned());
            assert_ne!(earlier.as_deref(), Some(handle), "every receive issues a new handle");
        }
        json!(bodies(messages))
    }

    async fn native(&self, method: &str, path: &str, body: &str) -> Outcome {
        let body = (!body.is_empty()).then(|| reqwest::Body::from(body.to_owned()));
        let reply = self.broker.try_send(method.parse().unwrap(), path, body).await.unwrap();
        if reply.status >= 400 {
            return Err(Refusal { code: reply.status.to_string(), message: reply.text });
        }
        Ok(serde_json::from_str(&reply.text).unwrap_or_else(|_| json!(reply.text)))
    }

    async fn command(&self, arguments: &[&str]) -> Outcome {
        let mut command = tokio::process::Command::new(env!("CARGO_BIN_EXE_regent"));
        command.args(arguments).env("REGENT_URL", self.broker.address.to_string()).current_dir(self.folder.path());
        let output = command.output().await.unwrap();
        let printed = String::from_utf8_lossy_owned([output.stdout, output.stderr].concat());
        if output.status.success() {
            Ok(json!(printed))
        } else {
            Err(Refusal { code: "Failed".to_owned(), message: printed })
        }
    }
}
