//! Lenient parsers for user input: text encodings, numbers, times, durations, sizes and rates. All routes, flags and
//! environment variables use them, so they all accept the same forms.
//!
//! Each error message states the cause. The caller adds the name of the field, flag or file.

pub mod case;
pub mod duration;
pub mod nesting;
pub mod pem;
pub mod position;
mod quantity;
pub mod rate;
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

/// Whether a character can control a terminal, break a line or change the direction of writing.
pub fn is_control(c: char) -> bool {
    c.is_control()
        || matches!(c, '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// Quotes text so that it is one argument when it is pasted into a shell.
pub fn shell_word(text: &str) -> String {
    if text.contains(is_control) {
        return format!("$'{}'", text.bytes().map(|byte| format!("\\x{byte:02x}")).collect::<Vec<_>>().concat());
    }
    let is_plain = text.chars().all(|c| c.is_alphanumeric() || "_-./:@+,".contains(c));
    if is_plain && !text.is_empty() { text.to_owned() } else { format!("'{}'", text.replace('\'', r"'\''")) }
}

/// Reads `true`/`false`, `t`/`f`, `1`/`0`, `yes`/`no` or `on`/`off`, in any case.
pub fn boolean(text: &str) -> Option<bool> {
    let is_one_of = |words: [&str; 5]| words.iter().any(|word| word.eq_ignore_ascii_case(text.trim()));
    if is_one_of(["true", "t", "1", "yes", "on"]) {
        return Some(true);
    }
    is_one_of(["false", "f", "0", "no", "off"]).then_some(false)
}

/// Parses an integer. It also accepts whole numbers written as floats, such as `30.0` or `8.64E7`.
pub fn whole(text: &str) -> Option<i64> {
    /// From this value upwards, an `f64` cannot represent every integer.
    const EXACT_BELOW: f64 = (1u64 << 53) as f64;
    if let Ok(number) = text.parse() {
        return Some(number);
    }
    let (digits, fraction) = text.split_once('.')?;
    if fraction.bytes().all(|digit| digit == b'0') {
        return digits.parse().ok();
    }
    let number: f64 = text.parse().ok().filter(|_| fraction.contains(['e', 'E']))?;
    (number.fract() == 0.0 && number.abs() < EXACT_BELOW).then_some(number as i64)
}

/// Like [`whole`], for text that a person has typed. It rejects `30.000`, which is 30000 in many countries.
pub fn typed_whole(text: &str) -> Option<i64> {
    whole(text).filter(|_| !quantity::may_be_thousands(text))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_whole_number_may_be_written_as_a_float() {
        for (text, number) in
            [("30", 30), ("-30.00", -30), ("8.64E7", 86_400_000), ("9007199254740993.0", (1 << 53) + 1)]
        {
            assert_eq!(whole(text), Some(number), "{text}");
        }
        for text in ["", ".0", "30.5", "30.00000000000000000001", "1.25e1", "1.0e300", "\"30\""] {
            assert_eq!(whole(text), None, "{text}");
        }
    }
}
