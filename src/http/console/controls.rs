//! Makes control characters visible in finished pages, so that stored data cannot reverse the sentence around it, or
//! control a terminal into which it is pasted. One pass over the page covers every place that shows such data.

use std::fmt::Write;

use maud::Html;

use crate::input::is_control;

/// Replaces control characters in a page's text with `\uXXXX`, which keeps the value of a JSON payload. Attributes and
/// text areas are left as they are, because forms send them back.
pub fn visible_controls(page: Html) -> String {
    let html = page.into_string();
    let is_hidden = |c: char| is_control(c) && !matches!(c, '\t' | '\n' | '\r');
    if !html.contains(is_hidden) {
        return html;
    }
    let (mut shown, mut is_text, mut is_field) = (String::with_capacity(html.len()), true, false);
    for (at, c) in html.char_indices() {
        // `maud` escapes angle brackets in text and attributes, so these always delimit a tag.
        match c {
            '<' => (is_text, is_field) = (false, html[at..].starts_with("<textarea")),
            '>' => is_text = !is_field,
            _ => {}
        }
        if is_text && is_hidden(c) {
            let _ = write!(shown, "\\u{:04x}", u32::from(c));
        } else {
            shown.push(c);
        }
    }
    shown
}
