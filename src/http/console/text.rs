//! Formats numbers, times, URLs and shell commands for the console. An unknown value is shown as a dash, never as zero.

use chrono::{DateTime, Utc};
use maud::{Html, html};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};

use crate::http::authentication::tenants::TENANT_HEADER;
use crate::http::json::instant;
use crate::ids::TenantId;

pub use crate::input::size::format as bytes;

/// Tells a group's lag from the age of its oldest pending message.
pub const LAG_MEANING: &str = "How long the oldest pending message has waited. On an unordered queue, running jobs and retry delays do not count.";

/// The characters to percent-encode in a URL. All others are also safe inside single quotes in a shell command.
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.').remove(b'~');

/// Shell metacharacters, which are escaped wherever stored data appears in a curl example. The example then cannot run
/// injected commands, even if a terminal truncates it and leaves a quote unclosed.
const SHELL_SPECIAL: &str = "'!$`;&|<>()";
/// The characters to percent-encode in the host of a curl example, because it comes from the untrusted `Host` header.
const ESCAPED_IN_HOST: &AsciiSet = &ESCAPED.remove(b':').remove(b'[').remove(b']');

/// A health state, ordered from worst to best. The console shows it with a shape, a colour and a label.
/// Its name is its CSS class.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case", const_into_str)]
pub enum State {
    Bad,
    Warn,
    Unknown,
    Ok,
}

/// Formats a number with thousands separators, such as `146,880`.
pub fn count(number: i64) -> String {
    let digits = number.unsigned_abs().to_string();
    let mut text = String::with_capacity(digits.len() + digits.len() / 3 + 1);
    if number < 0 {
        text.push('-');
    }
    for (nth, digit) in digits.chars().enumerate() {
        if nth > 0 && (digits.len() - nth).is_multiple_of(3) {
            text.push(',');
        }
        text.push(digit);
    }
    text
}

/// Formats a count with its noun, such as `1 message` or `2 messages`.
pub fn counted(number: i64, one: &str) -> String {
    let ending = if number == 1 { "" } else { "s" };
    format!("{} {one}{ending}", count(number))
}

/// Formats a duration with at most two units, such as `24 min 10 s`.
pub fn duration(seconds: f64) -> String {
    let whole = seconds.max(0.0).round() as i64;
    let two = |unit: i64, name: &str, rest: i64, rest_name: &str| match whole % unit / rest {
        0 => format!("{} {name}", count(whole / unit)),
        left => format!("{} {name} {left} {rest_name}", count(whole / unit)),
    };
    match whole {
        0..10 if seconds < 9.95 && seconds.fract() >= 0.05 => format!("{seconds:.1} s"),
        ..60 => format!("{whole} s"),
        60..3_600 => two(60, "min", 1, "s"),
        3_600..86_400 => two(3_600, "h", 60, "min"),
        _ => two(86_400, "d", 3_600, "h"),
    }
}

pub fn seconds_since(at: DateTime<Utc>) -> f64 {
    (Utc::now() - at).as_seconds_f64().max(0.0)
}

/// Formats a rate, with more decimals for small values.
pub fn rate(per_second: f64) -> String {
    match per_second {
        rate if rate <= 0.0 => "0".to_owned(),
        rate if rate < 0.01 => "< 0.01".to_owned(),
        rate if rate < 1.0 => format!("{rate:.2}"),
        rate if rate < 10.0 => format!("{rate:.1}"),
        rate => count(rate.round() as i64),
    }
}

/// The dash that stands for an unknown value.
pub fn unknown() -> Html {
    html! { span.none title="No data available" { "–" } }
}

/// Formats a value with `show`, or renders a dash if the value is unknown.
pub fn known<T>(value: Option<T>, show: impl FnOnce(T) -> String) -> Html {
    value.map_or_else(unknown, |value| html! { (show(value)) })
}

/// Renders a time in UTC, which `console.js` converts to the browser's time zone. `shape` selects the format: `minute`,
/// `second`, `day` or `exact`.
pub fn time(at: DateTime<Utc>, shape: &str) -> Html {
    let text = match shape {
        "exact" => at.format("%-d %b, %H:%M:%S%.3f UTC"),
        "day" => at.format("%-d %b, %H:%M UTC"),
        "second" => at.format("%H:%M:%S UTC"),
        _ => at.format("%H:%M UTC"),
    };
    html! { time datetime=(instant(at)) data-shape=(shape) { (text.to_string()) } }
}

/// Renders a time of day, and adds the date if the time is 12 hours or more in the past.
pub fn moment(at: DateTime<Utc>) -> Html {
    time(at, if seconds_since(at) < 43_200.0 { "minute" } else { "day" })
}

/// Percent-encodes a path segment or query value.
pub fn escaped(text: &str) -> String {
    utf8_percent_encode(text, ESCAPED).to_string()
}

/// Builds the relative URL of a page from its query parameters. Parameters with empty values are omitted.
pub fn link(page: &str, selected: &[(&str, &str)]) -> String {
    let mut address = page.to_owned();
    for (name, value) in selected.iter().filter(|(_, value)| !value.is_empty()) {
        address.push(if address.contains('?') { '&' } else { '?' });
        address.push_str(&format!("{name}={}", escaped(value)));
    }
    address
}

/// Renders the icon of a state, with a label for screen readers.
pub fn mark(state: State, label: &str) -> Html {
    html! { span class={ "state bare " (state.into_str()) } { span.said { (label) } } }
}

/// Where the curl commands of a page send their requests.
#[derive(Clone, Debug)]
pub struct Endpoint {
    /// The request's `Host` header, which is shown when JavaScript is off.
    pub host: String,
    pub tenant: TenantId,
}

/// Renders the curl command for an API request. `path` has no leading slash. In the browser, `console.js` replaces
/// the host with the URL at which the user reached the broker.
pub fn curl(id: &str, endpoint: &Endpoint, method: &str, path: &str, body: Option<&str>) -> Html {
    shell("Equivalent curl command", id, endpoint, method, path, body)
}

/// Like [`curl`], with a custom caption. Names in `path` must be [`escaped`], and `body` must be JSON.
pub fn shell(caption: &str, id: &str, endpoint: &Endpoint, method: &str, path: &str, body: Option<&str>) -> Html {
    let method = if method == "GET" { String::new() } else { format!("-X {method} ") };
    // curl normalizes `.` and `..` in a URL unless it gets `--path-as-is`. A request for a partition named `..` would
    // then address the whole queue.
    let as_is = if path.split('/').any(|part| matches!(part, "." | "..")) { "--path-as-is " } else { "" };
    let host = utf8_percent_encode(&endpoint.host, ESCAPED_IN_HOST).to_string();
    let tenant =
        (endpoint.tenant != TenantId::DEFAULT).then(|| format!("-H '{TENANT_HEADER}: {}' ", endpoint.tenant.0));
    let body = body.map(|body| format!(" -d '{}'", json_for_shell(body)));
    html! {
        div.bar { span.dim { (caption) } button.plain.end type="button" data-copy=(id) { "Copy" } }
        pre.curl id=(id) { "curl " (as_is) (method) (tenant.unwrap_or_default()) "'" span data-origin { "http://" (host) "/" } (path) "'" (body.unwrap_or_default()) }
    }
}

/// Rewrites JSON so that it is safe to paste into a shell, by escaping [`SHELL_SPECIAL`] and all but printable ASCII.
/// Quoting is not enough, because a terminal may treat control and non-ASCII characters as editing keys.
fn json_for_shell(json: &str) -> String {
    let mut text = String::with_capacity(json.len());
    for character in json.chars() {
        match character {
            // In valid JSON, these occur only between tokens, where a space is equivalent and an escape is invalid.
            '\t' | '\n' | '\r' => text.push(' '),
            ' '..='~' if !SHELL_SPECIAL.contains(character) => text.push(character),
            _ => text.extend(character.encode_utf16(&mut [0; 2]).iter().map(|unit| format!("\\u{unit:04x}"))),
        }
    }
    text
}

/// Renders the input for a page's `text` parameter, with a hint at its keyboard shortcut.
pub fn search_box(text: &str, label: &str) -> Html {
    html! { input type="search" name="text" value=(text) placeholder=(label) aria-label=(label); kbd { "/" } }
}

/// The second line of a listed message that is a replay, with the id that its producer gave.
pub fn replay_of(original: Option<&str>) -> Html {
    html! { @if let Some(id) = original { span.cut title=(id) { span.dim { "Replay of " } (id) } } }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn figures_are_exact_and_short() {
        assert_eq!([0, 999, 1_000, 146_880, -1_234_567].map(count), ["0", "999", "1,000", "146,880", "-1,234,567"]);
        assert_eq!([1, 2].map(|n| counted(n, "message")), ["1 message", "2 messages"]);
        let times = [0.0, 0.12, 9.0, 59.4, 60.0, 1_450.0, 19_080.0, 1_828_800.0].map(duration);
        assert_eq!(times, ["0 s", "0.1 s", "9 s", "59 s", "1 min", "24 min 10 s", "5 h 18 min", "21 d 4 h"]);
        assert_eq!([0, 564, 4_096, 65_712_000_000].map(bytes), ["0 bytes", "564 bytes", "4.0 KiB", "61.2 GiB"]);
        assert_eq!([0.0, 0.001, 0.37, 4.24, 4_218.3].map(rate), ["0", "< 0.01", "0.37", "4.2", "4,218"]);
    }

    #[test]
    fn names_are_escaped_in_urls_and_shell_commands() {
        assert_eq!(link("queue", &[("name", "a&b='c\"/<i>"), ("text", "")]), "queue?name=a%26b%3D%27c%22%2F%3Ci%3E");
        let endpoint = Endpoint { host: "h".to_owned(), tenant: TenantId::DEFAULT };
        assert!(curl("line", &endpoint, "POST", "partitions/../seek", None).into_string().contains("--path-as-is"));
        let line = curl("line", &endpoint, "POST", &escaped("it's"), Some("{\"a\":\"it's; rm <x>\"}")).into_string();
        assert!(line.contains("</span>it%27s'"), "{line}");
        assert!(line.contains(r"-d '{&quot;a&quot;:&quot;it\u0027s\u003b rm \u003cx\u003e&quot;}'"), "{line}");
    }
}
