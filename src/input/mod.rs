//! Readers for input as people type or save it. Every route, flag and variable uses them, so a form that works in one
//! place works in all.
//!
//! Each error's text names the cause. The caller adds the name of the field, flag or file.

pub mod duration;
mod quantity;
pub mod size;
pub mod suggest;
pub mod text;
pub mod time;

/// Removes surrounding whitespace and one pair of quotes. Env files and `cmd.exe` pass both on as part of a value.
pub fn unquoted(text: &str) -> &str {
    let text = text.trim_matches(|c: char| c.is_whitespace() || c == '\u{feff}');
    let pairs = [('"', '"'), ('\'', '\''), ('“', '”'), ('‘', '’')];
    pairs.into_iter().find_map(|(open, close)| text.strip_prefix(open)?.strip_suffix(close)).map_or(text, str::trim)
}
