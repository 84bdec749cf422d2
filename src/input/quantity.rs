//! Examines the numbers in durations, sizes, rates and times, before a library parses them.

/// Removes underscores and turns a decimal comma into a point. Returns `None` if a separator could also mark thousands,
/// as in `1,500s`, or in `1.500` without a unit.
pub(super) fn with_decimal_point(text: &str) -> Option<String> {
    let text = text.trim_prefix('+').replace(char::is_whitespace, " ");
    let has_group = text.split(',').skip(1).any(|part| digits(part) == 3);
    // A comma before a space separates the parts of `1 hour, 30 minutes`.
    (!has_group && !may_be_thousands(&text)).then(|| text.replace(", ", " ").replace(',', ".").replace('_', ""))
}

/// Whether the dot in a number such as `65.536` could be a thousands separator instead of a decimal point.
pub(super) fn may_be_thousands(number: &str) -> bool {
    number.split_once('.').is_some_and(|(whole, fraction)| {
        let is_group = fraction.len() == 3 && fraction.bytes().all(|byte| byte.is_ascii_digit());
        is_group && (1..=3).contains(&whole.len()) && !whole.starts_with('0')
    })
}

/// The number of digits at the start of the text.
pub(super) fn digits(text: &str) -> usize {
    text.bytes().take_while(u8::is_ascii_digit).count()
}

/// Whether the text is an unsigned decimal number without a unit.
pub(super) fn is_number(text: &str) -> bool {
    digits(text) > 0 && text.replacen('.', "", 1).bytes().all(|b| b.is_ascii_digit())
}
