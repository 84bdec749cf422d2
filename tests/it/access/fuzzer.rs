//! Fuzzes the HTTP API with the requests of `requests.txt`, after mutating their tokens, headers, paths, queries and
//! bodies. Each request is sent twice, once with another tenant's ids and once with ids that do not exist, and the
//! responses must match. `REGENT_IT_REQUESTS` sets the number of requests, and `REGENT_IT_SEED` the first seed.

use std::net::SocketAddr;

use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine};
use futures_util::{StreamExt, stream};
use rand::prelude::*;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use uuid::Uuid;

use super::foreign::{Row, Things, rows, stored};
use super::{bind_tenants, token_in, with_token};
use crate::harness::{DOCUMENT, PATIENCE, Road, TestBroker, encode, number, resolved};

const VICTIM: Uuid = Uuid::from_u128(7);
/// Values for mutations, separated by spaces.
const WORDS: &str = " 0 -1 1 2147483648 9223372036854775807 -9223372036854775808 18446744073709551616 -999999999999999 1e308 0.5 NaN inf true null [] {} \
    \0 a\0b % %00 %ff .. ../.. ';-- \" \\ * _ <script> \u{202e}é😀 \r\n 0000-01-01T00:00:00Z 9999-12-31T23:59:60Z -9999-01-01T00:00:00Z \
    +262142-12-31T23:59:59Z __QUEUE_MODE__ __timer__ 00000000-0000-0000-0000-000000000007 $partition $lease $letter $queue $group";
const HEADERS: &str = "x-queen-tenant authorization cookie host origin sec-fetch-site content-type content-length transfer-encoding \
    content-encoding accept traceparent x-parts x-forwarded-for x-http-method-override upgrade expect range";
/// Parameters that make the broker wait. The fuzzer leaves them alone.
const WAITING: [&str; 3] = ["wait", "followSeconds", "maxWaitMs"];

fn one_of(words: &str, random: &mut StdRng) -> String {
    words.split(' ').choose(random).unwrap().to_owned()
}

fn word(random: &mut StdRng) -> String {
    match random.random_range(0..200) {
        0 => "A".repeat(1_100_000),
        1..4 => "[".repeat(70_000),
        4..20 => (0..*[255, 513, 1025, 9000].choose(random).unwrap())
            .map(|_| random.sample(rand::distr::Alphanumeric) as char)
            .collect(),
        _ => one_of(WORDS, random),
    }
}

/// Replaces a random value inside `value`, or adds a field from its schema.
fn spoil_value(value: &mut Value, schema: &Value, random: &mut StdRng) {
    let schema = resolved(schema);
    if let Some(variants) = schema["oneOf"].as_array() {
        return spoil_value(value, variants.choose(random).unwrap(), random);
    }
    match value {
        Value::Object(fields) if random.random_ratio(19, 20) => {
            let known = schema["properties"].as_object().into_iter().flat_map(|known| known.keys());
            let names = fields.keys().chain(known).map(String::as_str).filter(|name| !WAITING.contains(name));
            let name = names.choose(random).unwrap_or("tenant").to_owned();
            spoil_value(fields.entry(&name).or_insert(Value::Null), &schema["properties"][&name], random);
        }
        Value::Array(items) if !items.is_empty() && random.random_ratio(19, 20) => {
            spoil_value(&mut items[0], &schema["items"], random)
        }
        Value::Array(items) if items.len() == 1 && items[0].to_string().len() < 500 => {
            *items = vec![items[0].clone(); 1100]
        }
        _ => {
            let word = word(random);
            *value = serde_json::from_str(&word).unwrap_or(word.into());
        }
    }
}

fn spoil_token(token: &str, random: &mut StdRng) -> String {
    let mut parts: Vec<String> = token.split('.').map(str::to_owned).collect();
    let encoded = |value: Value| BASE64_URL_SAFE_NO_PAD.encode(value.to_string());
    let nth = random.random_range(0..3);
    match random.random_range(0..6) {
        0 => (parts[0], parts[2]) = (encoded(json!({ "alg": one_of("none None HS256", random) })), String::new()),
        1 => parts[0] = encoded(json!({ "alg": one_of("HS256 HS512 RS256 EdDSA ES256", random), "kid": word(random) })),
        2 => parts[1] = encoded(json!({ "role": "admin", "tenant": VICTIM, "exp": word(random) })),
        3 => parts[nth] = word(random),
        4 => parts[nth].truncate(random.random_range(0..30)),
        _ => parts[nth].insert(random.random_range(0..30), 'A'),
    }
    parts.join(".")
}

/// A mutated request that still contains the placeholders of `requests.txt`, such as `$queue`.
struct Hostile {
    head: String,
    body: String,
    is_forged: bool,
    is_page: bool,
}

/// Generates a mutated request. The same seed gives the same request, except that each call uses a new tenant.
fn hostile(rows: &[Row], seed: u64) -> Hostile {
    let random = &mut StdRng::seed_from_u64(seed);
    let row = rows.choose(random).unwrap();
    let (path, query) = row.target.split_once('?').unwrap_or((row.target, ""));
    let mut path: Vec<String> = path.split('/').map(str::to_owned).collect();
    let (mut method, mut query, mut body) =
        (row.route.method.into_str().to_owned(), query.to_owned(), row.body.to_owned());
    let (mut headers, mut is_forged) = (String::new(), false);
    for _ in 0..random.random_range(1..3) {
        match (random.random_range(0..20), serde_json::from_str::<Value>(&body)) {
            (0..2, _) => is_forged = true,
            (2, _) => method = one_of("GET POST PUT DELETE HEAD OPTIONS PATCH TRACE get", random),
            (3..5, _) => headers += &format!("{}: {}\r\n", one_of(HEADERS, random), word(random).trim()),
            (5, _) => headers += &format!("x-queen-tenant: {VICTIM}\r\n").repeat(*[1, 2, 200].choose(random).unwrap()),
            (6, _) => *path.choose_mut(random).unwrap() = word(random),
            (7, _) => body.truncate(body.floor_char_boundary(random.random_range(0..100))),
            (8..12, _) if row.route.path.contains('{') => {
                let open = row.route.path.split('/').zip(&mut path).filter(|(part, _)| part.starts_with('{'));
                *open.choose(random).unwrap().1 = encode(&word(random)).replace("%24", "$");
            }
            (_, Ok(mut value)) => {
                let operation =
                    &DOCUMENT["paths"][row.route.path.replace("{*", "{")][row.route.method.into_str().to_lowercase()];
                spoil_value(&mut value, &operation["requestBody"]["content"]["application/json"]["schema"], random);
                body = value.to_string();
            }
            _ => {
                let declared = row.route.query.iter().copied().flatten().map(|parameter| parameter.name);
                let name = declared.filter(|name| !WAITING.contains(name)).choose(random).map(str::to_owned);
                let name = name.unwrap_or_else(|| {
                    one_of("queue name group partition id text from to at since cause after ns key", random)
                });
                let form = if body.is_empty() { &mut query } else { &mut body };
                *form += &format!("&{name}={}", encode(&word(random)).replace("%24", "$"));
            }
        }
    }
    let token =
        if is_forged { spoil_token(&token_in(VICTIM, "admin"), random) } else { token_in(Uuid::new_v4(), "admin") };
    let shown = if row.route.is_page && random.random() {
        headers += "Sec-Fetch-Site: same-origin\r\n";
        format!("Cookie: regent_tenant={VICTIM}; regent_token={token}")
    } else {
        format!("Authorization: Bearer {token}")
    };
    let target = path.join("/") + if query.is_empty() { "" } else { "?" } + &query;
    let head = format!(
        "{method} {target} HTTP/1.1\r\nConnection: close\r\nContent-Length: $size\r\n{headers}Host: regent\r\n{shown}\r\n\r\n"
    );
    Hostile { head, body, is_forged, is_page: row.route.is_page }
}

/// Returns the status and body, or `None` if the broker closed the connection before it had read the whole request.
async fn send(address: SocketAddr, request: &Hostile, things: &Things) -> Option<(u16, String)> {
    let body = things.fill(&request.body);
    let bytes = things.fill(&request.head).replace("$size", &body.len().to_string()) + &body;
    let (mut wire, mut answer) = (TcpStream::connect(address).await.unwrap(), Vec::new());
    let (mut from, mut to) = wire.split();
    let both = async { tokio::join!(to.write_all(bytes.as_bytes()), from.read_to_end(&mut answer)) };
    let (written, read) =
        tokio::time::timeout(6 * PATIENCE, both).await.unwrap_or_else(|_| panic!("no answer to {bytes:.500}"));
    if written.is_err() || read.is_err() {
        return None;
    }
    let answer = String::from_utf8_lossy(&answer);
    let (head, body) = answer.split_once("\r\n\r\n").unwrap_or_else(|| panic!("{answer:?} to {bytes:.500}"));
    Some((head[9..12].parse().unwrap(), things.blank(&format!("{}{}", request.head, request.body), body)))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hostile_requests_break_nothing_and_learn_nothing() {
    let broker = TestBroker::tuned(Road::Fused, bind_tenants).await;
    let foreign = Things::of(&with_token(&broker, &token_in(VICTIM, "admin")), "hers").await;
    let (missing, rows, before) = (Things::missing(&broker).await, rows(), stored(&broker.db, VICTIM).await);
    let (first, pairs) = (number("REGENT_IT_SEED").unwrap_or(0), number("REGENT_IT_REQUESTS").unwrap_or(2_000) / 2);
    let attempt = async |seed| {
        let request = hostile(&rows, seed);
        let told = send(broker.address, &request, &foreign).await?;
        let other = send(broker.address, &hostile(&rows, seed), &missing).await?;
        // A `429` depends on the number of concurrent requests and not on the ids, so it is not a difference.
        let differs = (told.0 != other.0 || !request.is_page && told.1 != other.1) && told.0 != 429 && other.0 != 429;
        let is_wrong =
            told.0.max(other.0) >= 500 || differs || foreign.show_in(&told.1) || request.is_forged && told.0 < 300;
        if is_wrong {
            let line = request.head.lines().next().unwrap();
            println!(
                "seed {seed}: {line:.200} {:.300}\n  {} {:.300}\n  {} {:.300}",
                request.body, told.0, told.1, other.0, other.1
            );
        }
        Some((told.0, is_wrong))
    };
    let outcomes: Vec<_> = stream::iter(first..first + pairs).map(attempt).buffer_unordered(4).collect().await;
    let mut statuses = std::collections::BTreeMap::<_, u64>::new();
    outcomes.iter().for_each(|outcome| *statuses.entry(outcome.map(|(status, _)| status)).or_default() += 1);
    println!("pairs by status: {statuses:?}");
    assert_eq!(outcomes.iter().flatten().filter(|(_, is_wrong)| *is_wrong).count(), 0);
    assert!(pairs < 100 || statuses[&Some(200)] > pairs / 10, "too few came as far as a handler");
    assert_eq!(stored(&broker.db, VICTIM).await, before);
}
