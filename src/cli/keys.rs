//! `regent kv`: keys. A key that is not there, and a write that is not applied, end with code 1.

use chrono::TimeDelta;
use clap::{Args, Subcommand};
use hyper::Method;
use serde_json::value::RawValue;
use serde_json::{Number, Value, json};

use super::client::{Broker, with_raw};
use super::output::{Failure, Out, Table, count, shown};
use super::seek::length;

/// Characters of a value in a table.
const VALUE_CHARS: usize = 60;

#[derive(Debug, Subcommand)]
pub enum Keys {
    /// List the namespaces, or the keys of one
    List {
        /// The namespace
        namespace: Option<String>,
        #[command(flatten)]
        range: Range,
    },
    /// Print the value of a key
    Get(Name),
    /// Write a key; asks before it replaces one
    Put {
        #[command(flatten)]
        name: Name,
        /// The value, in JSON
        #[arg(value_parser = json_of, allow_negative_numbers = true)]
        value: Box<RawValue>,
        #[command(flatten)]
        life: Life,
        /// Only if it has this version, without asking; 0: only if it is not there
        #[arg(long, value_name = "VERSION")]
        expect: Option<u64>,
    },
    /// Add to a number, and print the sum
    Incr {
        #[command(flatten)]
        name: Name,
        /// What is added
        #[arg(default_value = "1", allow_negative_numbers = true)]
        delta: Number,
        #[command(flatten)]
        life: Life,
    },
    /// Delete a key
    Delete(Name),
}

/// Which part of a list by key.
#[derive(Debug, Args)]
pub struct Range {
    /// Only keys that begin like this
    #[arg(long, value_name = "TEXT")]
    pub prefix: Option<String>,
    /// Only keys behind this one
    #[arg(long, value_name = "KEY")]
    pub after: Option<String>,
    /// At most so many, up to 1000
    #[arg(long, short = 'n', value_name = "N", default_value_t = 100)]
    pub limit: u16,
}

#[derive(Debug, Args)]
pub struct Name {
    /// The namespace
    namespace: String,
    /// The key
    key: String,
}

#[derive(Debug, Args)]
#[group(required = true, multiple = false)]
pub struct Life {
    /// It expires after so long (90s, 15m, 1h, 2d)
    #[arg(long, value_name = "TIME", value_parser = length)]
    ttl: Option<TimeDelta>,
    /// It never expires
    #[arg(long)]
    forever: bool,
}

/// An argument in JSON.
pub fn json_of(text: &str) -> Result<Box<RawValue>, String> {
    serde_json::from_str(text).map_err(|error| format!("no JSON ({error}); a text needs its quotes: '\"text\"'"))
}

/// A string of an answer; a dash where there is none.
pub fn text_of(value: &Value) -> String {
    value.as_str().unwrap_or("–").to_owned()
}

/// Prints the rows of a page, and how to go on.
pub fn print_page<const N: usize>(
    out: &mut Out,
    page: &Value,
    heads: [&'static str; N],
    cells: fn(&Value) -> [String; N],
) -> Result<(), Failure> {
    out.answer(page, |out| {
        let mut table = Table::new(&heads);
        page["rows"].as_array().into_iter().flatten().for_each(|row| table.row(cells(row)));
        table.print(out, "There are none.")?;
        page["nextAfter"].as_str().map_or(Ok(()), |last| out.line(format!("There are more: --after {}", shown(last))))
    })
}

impl Life {
    fn of(&self, mut operation: Value) -> Value {
        match self.ttl {
            Some(ttl) => operation["ttlSeconds"] = json!(ttl.num_seconds()),
            None => operation["forever"] = json!(self.forever),
        }
        operation
    }
}

impl Name {
    async fn call(&self, broker: &Broker, mut operation: Value) -> Result<Value, Failure> {
        (operation["ns"], operation["key"]) = (json!(self.namespace), json!(self.key));
        Ok(broker.post("/api/v1/kv", &json!([operation])).await?["results"][0].clone())
    }

    /// Asks before its value is lost. Answers the version that was asked about: one that is written meanwhile stays.
    async fn give_up(&self, broker: &Broker, out: &Out, verb: &str) -> Result<u64, Failure> {
        let held = self.call(broker, json!({"op": "get"})).await?;
        let Some(version) = held["version"].as_u64() else { return Ok(0) };
        out.ask(&shown(&format!("{verb} {}, which holds {}?", self.key, brief(&held["value"]))))?;
        Ok(version)
    }
}

fn brief(value: &Value) -> String {
    let text = value.to_string();
    text.char_indices().nth(VALUE_CHARS).map_or_else(|| text.clone(), |(end, _)| format!("{}…", &text[..end]))
}

impl Keys {
    pub async fn run(self, broker: &Broker, out: &mut Out) -> Result<(), Failure> {
        let told = match &self {
            Keys::List { namespace: None, .. } => return namespaces(broker, out).await,
            Keys::List { namespace, range } => {
                let asked =
                    json!({"namespace": namespace, "prefix": range.prefix, "after": range.after, "limit": range.limit});
                let page = broker.post("/api/v1/resources/kv/list", &asked).await?;
                return print_page(out, &page, ["key", "version>", "expires", "value"], |row| {
                    let expires = row["expiresAt"].as_str().unwrap_or("never").to_owned();
                    [text_of(&row["key"]), row["version"].to_string(), expires, brief(&row["value"])]
                });
            }
            Keys::Get(name) => name.call(broker, json!({"op": "get"})).await?,
            Keys::Put { name, value, life, expect } => {
                let expect = match expect {
                    Some(expect) => *expect,
                    None => name.give_up(broker, out, "Replace").await?,
                };
                let put = life.of(json!({"op": "put", "ns": name.namespace, "key": name.key, "expect": expect}));
                let body = format!("[{}]", with_raw(&put, "value", value));
                broker.call::<Value>(Method::POST, "/api/v1/kv", Some(body)).await?["results"][0].clone()
            }
            Keys::Incr { name, delta, life } => {
                name.call(broker, life.of(json!({"op": "incr", "delta": delta}))).await?
            }
            Keys::Delete(name) => {
                let expect = name.give_up(broker, out, "Delete").await?;
                name.call(broker, json!({"op": "delete", "expect": expect})).await?
            }
        };
        if told["found"] != true && told["applied"] != true {
            out.answer(&told, |_| Ok(()))?;
            return Err(Failure::Failed(match told["reason"].as_str() {
                None | Some("absent") => "There is no such key.".to_owned(),
                Some("type") => "Nothing was changed: it holds no number.".to_owned(),
                Some(_) => format!("Nothing was changed: it has version {}.", told["version"]),
            }));
        }
        out.answer(&told, |out| match self {
            Keys::Put { .. } => out.line(format!("Written, version {}.", told["version"])),
            Keys::Delete(_) => out.line("Deleted."),
            _ => out.line(shown(&told["value"].to_string())),
        })
    }
}

async fn namespaces(broker: &Broker, out: &mut Out) -> Result<(), Failure> {
    let all = broker.get("/api/v1/resources/kv/namespaces").await?;
    out.answer(&all, |out| {
        let mut table = Table::new(&["namespace", "keys>"]);
        for row in all["namespaces"].as_array().into_iter().flatten() {
            table.row([text_of(&row["namespace"]), count(&row["keys"])]);
        }
        table.print(out, "There are no keys.")
    })
}
