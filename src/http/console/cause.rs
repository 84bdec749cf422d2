//! Renders the error message by which dead letters are grouped.

use maud::{Html, html};

/// Renders an error message in which ids, dates and numbers were replaced by placeholders, showing those in italics.
pub fn cause_text(text: &str) -> Html {
    let pieces = text.split_inclusive('>').map(|piece| {
        let folded =
            ["<address>", "<id>", "<date>", "<n>"].into_iter().find(|placeholder| piece.ends_with(placeholder));
        let (plain, placeholder) = piece.split_at(piece.len() - folded.map_or(0, str::len));
        (plain, placeholder.trim_matches(['<', '>']))
    });
    html! {
        @if text.is_empty() { i { "no error message" } }
        @for (plain, placeholder) in pieces { (plain) @if !placeholder.is_empty() { i { (placeholder) } } }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn html_in_a_cause_is_escaped() {
        let shown = |text: &str| cause_text(text).into_string();
        assert_eq!(
            shown("took <n> ms: <script>alert(1)</script>"),
            "took <i>n</i> ms: &lt;script&gt;alert(1)&lt;/script&gt;"
        );
        assert_eq!(shown("<id>"), "<i>id</i>");
        assert_eq!(shown(""), "<i>no error message</i>");
    }
}
