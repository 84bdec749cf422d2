//! `regent kv`: reads and writes the key-value store. A missing key or a rejected write results in exit code 1.
//!
//! Values and increments stay JSON text in both directions. A `serde_json::Value` would round numbers and reject deep
//! nesting.

use clap::{Args, Subcommand};
use hyper::Method;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::value::RawValue;
use serde_json::{Value, json};

use super::client::{Broker, decoded, with_raw};
use super::confirm::{Confirm, DryRun};
use super::output::{CliResult, Failure, Out, Table, count, json_line, shell_word};
use super::validate;
use super::values::seconds;

/// The number of characters after which a value is truncated in a table or prompt.
const VALUE_CHARS: usize = 60;
const NO_SUCH_KEY: &str = "There is no such key.";

#[derive(Debug, Subcommand)]
pub enum Keys {
    /// List the keys in a namespace, or list all namespaces
    List {
        /// Namespace whose keys to list. Omit it to list the namespaces
        namespace: Option<String>,
        #[command(flatten)]
        range: Range,
    },
    /// Print the JSON value of a key, exactly as it is stored
    Get(Name),
    /// Set the value of a key. Asks for confirmation if the key already exists
    Put {
        #[command(flatten)]
        name: Name,
        /// Value to store, as JSON. A string needs double quotes, as in '"text"'
        #[arg(value_parser = json_of, allow_negative_numbers = true)]
        value: Box<RawValue>,
        #[command(flatten)]
        expiry: Expiry,
        /// Write only if the key's current version number is this one, without asking for confirmation. Pass 0 to write
        /// only if the key does not exist yet
        #[arg(long, value_name = "VERSION")]
        expect: Option<u64>,
        #[command(flatten)]
        dry_run: DryRun,
    },
    /// Add to the numeric value of a key, and print the result. A missing key counts as 0, and an existing key keeps its expiry
    Incr {
        #[command(flatten)]
        name: Name,
        /// Number to add; a negative number subtracts
        #[arg(default_value = "1", value_parser = number_of, allow_negative_numbers = true)]
        delta: Box<RawValue>,
        #[command(flatten)]
        expiry: Expiry,
    },
    /// Delete a key, after asking for confirmation
    Delete {
        #[command(flatten)]
        name: Name,
        #[command(flatten)]
        dry_run: DryRun,
    },
}

/// Which part of a list by key.
#[derive(Debug, Args)]
pub struct Range {
    /// List only keys that start with this text
    #[arg(long, value_name = "TEXT")]
    pub prefix: Option<String>,
    /// List only keys that sort after this key. Use it to get the next page
    #[arg(long, value_name = "KEY")]
    pub after: Option<String>,
    /// Maximum number of entries to list, up to 1000
    #[arg(long, short = 'n', value_name = "N", default_value_t = 100)]
    pub limit: u16,
}

#[derive(Debug, Args)]
pub struct Name {
    /// Namespace that contains the key
    namespace: String,
    /// Name of the key
    key: String,
}

#[derive(Debug, Args)]
#[group(required = true, multiple = false)]
pub struct Expiry {
    /// Let the key expire after this duration, such as 90s, 15m, 1h or 2d
    #[arg(long, value_name = "TIME", value_parser = seconds)]
    ttl: Option<u64>,
    /// Keep the key until it is deleted, with no expiry
    #[arg(long)]
    forever: bool,
}

/// Parses a command-line argument as JSON, keeping its exact text.
pub fn json_of(text: &str) -> Result<Box<RawValue>, String> {
    serde_json::from_str(text.trim_start_matches('\u{feff}'))
        .map_err(|error| format!("not valid JSON ({error}); a string needs double quotes, as in '\"text\"'"))
}

fn number_of(text: &str) -> Result<Box<RawValue>, &'static str> {
    let is_number = text.starts_with(|c: char| c == '-' || c.is_ascii_digit());
    serde_json::from_str(text).ok().filter(|_| is_number).ok_or("expected a number such as 1, -5 or 0.25")
}

/// Returns a JSON string's text for display, or a dash if the value is not a string.
pub fn text_of(value: &Value) -> String {
    value.as_str().unwrap_or("–").to_owned()
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Page<Row> {
    rows: Vec<Row>,
    next_after: Option<String>,
}

/// A key-value entry as the broker returns it, either in a listing or as the result of a get, put or delete.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Entry {
    key: String,
    value: Option<Box<RawValue>>,
    /// 0 if the key does not exist.
    version: u64,
    expires_at: Option<String>,
    found: bool,
    applied: bool,
    reason: Option<String>,
}

#[derive(Deserialize)]
struct Results {
    results: [Box<RawValue>; 1],
}

impl Entry {
    fn value(&self) -> String {
        json_line(self.value.as_deref().unwrap_or(RawValue::NULL).get())
    }

    fn unexpected_version(&self) -> String {
        format!("Nothing was changed: the key has version {}, which is not the expected one.", self.version)
    }

    /// The value, truncated for a table or a confirmation prompt.
    fn brief(&self) -> String {
        let text = self.value();
        text.char_indices().nth(VALUE_CHARS).map_or_else(|| text.clone(), |(end, _)| format!("{}…", &text[..end]))
    }
}

/// Prints one page of a listing as a table, followed by the option that fetches the next page.
pub fn print_page<Row: DeserializeOwned, const N: usize>(
    out: &mut Out,
    page: &RawValue,
    heads: [&'static str; N],
    cells: fn(&Row) -> [String; N],
) -> CliResult {
    out.print_raw_result(page, |out| {
        let page: Page<Row> = decoded(page.get().as_bytes())?;
        let mut table = Table::new(&heads);
        page.rows.iter().for_each(|row| table.row(cells(row)));
        table.print(out, "No entries found.")?;
        page.next_after
            .map_or(Ok(()), |last| out.line(format!("For the next page, add: --after {}", shell_word(&last))))
    })
}

impl Expiry {
    fn of(&self, mut operation: Value) -> Value {
        match self.ttl {
            Some(ttl) => operation["ttlSeconds"] = json!(ttl),
            None => operation["forever"] = json!(self.forever),
        }
        operation
    }
}

impl Name {
    /// Sends one operation on this key to the broker. `raw_field` adds a field whose JSON text is sent unchanged.
    async fn call(
        &self,
        broker: &Broker,
        mut operation: Value,
        raw_field: Option<(&str, &RawValue)>,
    ) -> CliResult<Box<RawValue>> {
        (operation["ns"], operation["key"]) = (json!(self.namespace), json!(self.key));
        let operation = raw_field.map_or_else(|| operation.to_string(), |(name, raw)| with_raw(&operation, name, raw));
        let Results { results: [result] } =
            broker.call(Method::POST, "/api/v1/kv", Some(format!("[{operation}]"))).await?;
        Ok(result)
    }

    async fn get(&self, broker: &Broker) -> CliResult<Entry> {
        decoded(self.call(broker, json!({"op": "get"}), None).await?.get().as_bytes())
    }

    /// Asks for confirmation before the `current` value is overwritten or deleted. The caller must then write only if
    /// the key still has `current.version`, so that a concurrent update is not lost.
    fn allows(&self, dry_run: DryRun, out: &mut Out, verb: &str, current: &Entry) -> CliResult<bool> {
        let (confirm, action) = if current.found {
            (Confirm::Always, format!("{verb} key {}, which holds {}", self.key, current.brief()))
        } else {
            (Confirm::Never, format!("create key {}", self.key))
        };
        dry_run.allows(
            out,
            confirm,
            &action,
            json!({"key": self.key, "found": current.found, "version": current.version}),
        )
    }
}

impl Keys {
    pub async fn run(self, broker: &Broker, out: &mut Out) -> CliResult {
        let result = match &self {
            Keys::List { namespace: None, .. } => return namespaces(broker, out).await,
            Keys::List { namespace, range } => {
                let request =
                    json!({"namespace": namespace, "prefix": range.prefix, "after": range.after, "limit": range.limit});
                let page: Box<RawValue> =
                    broker.call(Method::POST, "/api/v1/resources/kv/list", Some(request.to_string())).await?;
                return print_page(out, &page, ["key", "version>", "expires", "value"], |row: &Entry| {
                    let expires = row.expires_at.as_deref().unwrap_or("never").to_owned();
                    [row.key.clone(), row.version.to_string(), expires, row.brief()]
                });
            }
            Keys::Get(name) => name.call(broker, json!({"op": "get"}), None).await?,
            Keys::Put { name, value, expiry, expect, dry_run } => {
                if dry_run.is_set {
                    let put = expiry.of(json!({"op": "put", "ns": name.namespace, "key": name.key}));
                    validate::operation(broker, "/api/v1/kv", &with_raw(&put, "value", value)).await?;
                }
                let expect = match expect {
                    Some(expect) if !dry_run.is_set => *expect,
                    _ => {
                        let current = name.get(broker).await?;
                        if expect.is_some_and(|expect| expect != current.version) {
                            return Err(Failure::Failed(current.unexpected_version()));
                        }
                        if !name.allows(*dry_run, out, "replace", &current)? {
                            return Ok(());
                        }
                        current.version
                    }
                };
                name.call(broker, expiry.of(json!({"op": "put", "expect": expect})), Some(("value", &**value))).await?
            }
            Keys::Incr { name, delta, expiry } => {
                name.call(broker, expiry.of(json!({"op": "incr"})), Some(("delta", &**delta))).await?
            }
            Keys::Delete { name, dry_run } => {
                let current = name.get(broker).await?;
                if !current.found && dry_run.is_set {
                    return Err(Failure::Failed(NO_SUCH_KEY.to_owned()));
                }
                if !name.allows(*dry_run, out, "delete", &current)? {
                    return Ok(());
                }
                name.call(broker, json!({"op": "delete", "expect": current.version}), None).await?
            }
        };
        let entry: Entry = decoded(result.get().as_bytes())?;
        if !entry.found && !entry.applied {
            out.print_raw_result(&result, |_| Ok(()))?;
            return Err(Failure::Failed(match entry.reason.as_deref() {
                None | Some("absent") => NO_SUCH_KEY.to_owned(),
                Some("type") => "Nothing was changed: the key's value is not a number.".to_owned(),
                Some(reason) if matches!(self, Keys::Incr { .. }) => {
                    format!("Nothing was changed: the broker rejected the increment ({reason}).")
                }
                Some(_) => entry.unexpected_version(),
            }));
        }
        out.print_raw_result(&result, |out| match self {
            Keys::Put { .. } => out.line(format!("Written, version {}.", entry.version)),
            Keys::Delete { .. } => out.line("Deleted."),
            _ => out.line(entry.value()),
        })
    }
}

async fn namespaces(broker: &Broker, out: &mut Out) -> CliResult {
    let all = broker.get("/api/v1/resources/kv/namespaces").await?;
    out.print_result(&all, |out| {
        let mut table = Table::new(&["namespace", "keys>"]);
        for row in all["namespaces"].as_array().into_iter().flatten() {
            table.row([text_of(&row["namespace"]), count(&row["keys"])]);
        }
        table.print(out, "There are no keys.")
    })
}
