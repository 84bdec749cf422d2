//! Renders a JSON payload as a collapsible tree or as raw text. All content is HTML-escaped.

use maud::{Html, html};
use serde_json::Value;

/// The tree view of a JSON payload shows at most this many values. A payload may contain millions.
const VALUES_MAX: usize = 2_000;
/// The number of nesting levels that start out expanded in the tree view of a JSON payload.
const OPEN_LEVELS: usize = 3;
/// In the tree view of a JSON payload, values nested deeper than this are replaced by an ellipsis.
const LEVELS_MAX: usize = 60;
/// The plain-text view of a payload shows at most this many characters.
const RAW_CHARS: usize = 200_000;

/// Payloads above this size get no tree view, because parsed JSON takes many times more memory than its text.
const PARSED_BYTES_MAX: usize = 256 << 10;

/// Renders a payload as a tree. Returns `None` if the payload is too large or cannot be parsed.
pub fn folded(json: &[u8]) -> Option<Html> {
    if json.len() > PARSED_BYTES_MAX {
        return None;
    }
    serde_json::from_slice::<Value>(json).ok().as_ref().map(tree)
}

fn tree(value: &Value) -> Html {
    let mut left = VALUES_MAX;
    html! {
        div.tree { (node(None, value, 0, &mut left)) }
        @if left == 0 { p.more { "The tree shows only the first " (VALUES_MAX) " values. Open the raw view to see more." } }
    }
}

fn node(name: Option<&str>, value: &Value, level: usize, left: &mut usize) -> Html {
    if *left == 0 {
        return html! {};
    }
    *left -= 1;
    let label = html! { @if let Some(name) = name { (name) i { ":" } " " } };
    let many = |count: usize, one: &str| format!("{count} {one}{}", if count == 1 { "" } else { "s" });
    let branch = |what: String, inner: Vec<Html>| {
        html! {
            details open[level < OPEN_LEVELS] {
                summary { (label) i { (what) } }
                @for one in &inner { (one) }
            }
        }
    };
    match value {
        _ if level > LEVELS_MAX => html! { div { (label) i { "…" } } },
        Value::Object(fields) if !fields.is_empty() => {
            let inner = fields.iter().map(|(name, value)| node(Some(name), value, level + 1, left)).collect();
            branch(many(fields.len(), "field"), inner)
        }
        Value::Array(items) if !items.is_empty() => {
            let inner = items.iter().enumerate();
            let inner = inner.map(|(nth, value)| node(Some(&nth.to_string()), value, level + 1, left)).collect();
            branch(many(items.len(), "item"), inner)
        }
        Value::String(text) => html! { div { (label) "\"" (text) "\"" } },
        other => html! { div { (label) b { (other.to_string()) } } },
    }
}

/// Renders a payload as it was pushed, truncated to [`RAW_CHARS`] characters.
pub fn raw(json: &[u8]) -> Html {
    let start = start(json, RAW_CHARS);
    html! {
        pre.curl #raw { (start) }
        @if start.len() < json.len() { p.more { "Only the first " (RAW_CHARS) " characters are shown." } }
    }
}

/// Returns the first `chars` characters of a payload.
pub fn start(payload: &[u8], chars: usize) -> String {
    // A UTF-8 character has at most four bytes.
    let bytes = payload.get(..chars * 4).unwrap_or(payload);
    String::from_utf8_lossy(bytes).chars().take(chars).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn html_in_a_payload_is_escaped() {
        let shown =
            tree(&json!({"<script>alert(1)</script>": ["</div><img src=x onerror=alert(2)>", 1, null]})).into_string();
        assert!(!shown.contains("<script") && !shown.contains("<img"), "{shown}");
        assert!(
            shown.contains("&lt;script&gt;") && shown.contains("<b>null</b>") && shown.contains("3 items"),
            "{shown}"
        );
    }

    #[test]
    fn large_or_deep_payloads_are_truncated() {
        let shown = tree(&json!(vec![1; VALUES_MAX + 5])).into_string();
        assert_eq!(shown.matches("<b>1</b>").count(), VALUES_MAX - 1);
        let deep = (0..100).fold(json!(1), |inner, _| json!([inner]));
        assert!(tree(&deep).into_string().contains('…'));
        assert_eq!(start("üüü".as_bytes(), 2), "üü");
    }
}
