//! The spellings that a text search treats as equal: upper and lower case, and a character and its JSON escapes.

use std::borrow::Cow;

use crate::input::case;

/// The two-character escapes of JSON: the letter after the backslash, and the character that it stands for.
const SHORT_ESCAPES: [(u8, char); 8] = [
    (b'"', '"'),
    (b'\\', '\\'),
    (b'/', '/'),
    (b'b', '\u{8}'),
    (b'f', '\u{c}'),
    (b'n', '\n'),
    (b'r', '\r'),
    (b't', '\t'),
];

/// Replaces every JSON escape with its character. Incomplete escapes and unpaired surrogates stay as they are.
pub fn unescaped(text: &[u8]) -> Cow<'_, [u8]> {
    if !text.contains(&b'\\') {
        return Cow::Borrowed(text);
    }
    let (mut plain, mut rest) = (Vec::with_capacity(text.len()), text);
    while let Some((byte, after)) = rest.split_first() {
        rest = match escape_at(rest) {
            Some((character, after)) => {
                plain.extend_from_slice(character.encode_utf8(&mut [0; 4]).as_bytes());
                after
            }
            None => {
                plain.push(*byte);
                after
            }
        };
    }
    Cow::Owned(plain)
}

/// Decodes the JSON escape sequence at the start of `text`. Returns the character and the remaining text.
fn escape_at(text: &[u8]) -> Option<(char, &[u8])> {
    let [b'\\', letter, after @ ..] = text else { return None };
    if let Some((_, character)) = SHORT_ESCAPES.iter().find(|(short, _)| short == letter) {
        return Some((*character, after));
    }
    let (first, after) = code_unit_at(text)?;
    if let Some(character) = char::from_u32(first.into()) {
        return Some((character, after));
    }
    let (second, after) = code_unit_at(after)?;
    Some((char::decode_utf16([first, second]).next()?.ok()?, after))
}

fn code_unit_at(text: &[u8]) -> Option<(u16, &[u8])> {
    let (digits, after) = text.strip_prefix(b"\\u")?.split_at_checked(4)?;
    let mut unit = [0; 2];
    hex::decode_to_slice(digits, &mut unit).ok()?;
    Some((u16::from_be_bytes(unit), after))
}

/// Builds a case-insensitive regular expression that matches `text`, either as typed or with its JSON escapes decoded.
/// `spell` returns the alternatives that match one character. All cases are listed explicitly, because
/// PostgreSQL folds case by the database's locale, and with the C locale only that of ASCII letters.
pub fn pattern(text: &str, spell: fn(char) -> Vec<String>) -> String {
    let group =
        |character| format!("(?:{})", case::forms(character).into_iter().flat_map(spell).collect::<Vec<_>>().join("|"));
    let decoded = String::from_utf8_lossy(&unescaped(text.as_bytes())).into_owned();
    let readings = std::iter::once(text).chain((decoded != text).then_some(decoded.as_str()));
    readings.map(|reading| reading.chars().map(group).collect::<String>()).collect::<Vec<_>>().join("|")
}

/// Spells a character in a PostgreSQL regular expression. Irregular forms are escaped so that a search for `i` also
/// works in a database whose encoding has no `İ`.
fn literal(character: char) -> String {
    let needs_escape = character.is_ascii() || case::is_irregular(character);
    if needs_escape { format!(r"\u{:04x}", u32::from(character)) } else { character.into() }
}

/// Builds a PostgreSQL regular expression that finds `text` in a name. It is empty if `text` is.
pub(in crate::store) fn name_pattern(text: &str) -> String {
    let class = |character| format!("[{}]", case::forms(character).into_iter().map(literal).collect::<String>());
    text.chars().map(class).collect()
}

/// Builds a PostgreSQL regular expression that finds `text` in an error message, or `None` if `text` is empty. Error
/// messages often quote JSON, so each character also matches its JSON escapes. ASCII letters and digits are exempt,
/// because JSON encoders do not escape them.
pub(in crate::store) fn text_pattern(text: &str) -> Option<String> {
    let spell = |character: char| {
        if character.is_ascii_alphanumeric() {
            return vec![character.to_string()];
        }
        let digit = |digit: char| format!("[{digit}{}]", digit.to_ascii_uppercase());
        let unit = |unit: &u16| format!(r"\\u{}", format!("{unit:04x}").chars().map(digit).collect::<String>());
        let short = SHORT_ESCAPES.iter().filter(|(_, meant)| *meant == character);
        let short = short.map(|(letter, _)| format!(r"\\\u{letter:04x}"));
        short.chain([literal(character), character.encode_utf16(&mut [0; 2]).iter().map(unit).collect()]).collect()
    };
    (!text.is_empty()).then(|| pattern(text, spell))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn escapes_are_decoded_once_and_broken_ones_stay() {
        for (text, plain) in [
            (r"M\u00fcller M\u00FCller", "Müller Müller"),
            (r"\ud83d\uDE00", "😀"),
            (r#"a\/b \"c\"\n\t"#, "a/b \"c\"\n\t"),
            (r"\\u00fc \\n", r"\u00fc \n"),
            (r"\ud83d \ude00\ud83d\u0041", r"\ud83d \ude00\ud83dA"),
            (r"\u00f \u+0fc \x \", r"\u00f \u+0fc \x \"),
        ] {
            assert_eq!(String::from_utf8_lossy(&unescaped(text.as_bytes())), plain);
        }
    }
}
