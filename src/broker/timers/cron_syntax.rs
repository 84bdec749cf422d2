//! Defines which cron expressions Regent accepts, by rewriting them in the strict syntax of the `croner` crate.
//!
//! Expressions are stored, so their meaning must not follow that crate's changes. Regent's syntax differs from it:
//!
//! - A step may start at a single value, and then runs to the field's maximum, which is 7 (Sunday) for weekdays.
//! - `*/n` counts years from 1.
//! - A name stands for its number in any field.
//! - Empty list entries, text after `W` and text before a weekday's final `L` are ignored.
//! - The weekday entries `L` and `7L` match no day.
//! - `@midnight`, `LW`, `*` in a list and `L` after a range without `#` are refused. Release 0.7.0 can run on the same
//!   database, and deletes a timer whose expression it cannot parse.

use croner::CronError;

/// `-SUN` comes first, because Sunday is 7 at the end of a range.
#[rustfmt::skip]
const NAMES: [(&str, &str); 20] = [
    ("-SUN", "-7"), ("SUN", "0"), ("MON", "1"), ("TUE", "2"), ("WED", "3"), ("THU", "4"), ("FRI", "5"), ("SAT", "6"),
    ("JAN", "1"), ("FEB", "2"), ("MAR", "3"), ("APR", "4"), ("MAY", "5"), ("JUN", "6"),
    ("JUL", "7"), ("AUG", "8"), ("SEP", "9"), ("OCT", "10"), ("NOV", "11"), ("DEC", "12"),
];
const NICKNAMES: [&str; 6] = ["@YEARLY", "@ANNUALLY", "@MONTHLY", "@WEEKLY", "@DAILY", "@HOURLY"];
/// The lowest and highest second, minute, hour, day, month, weekday and year.
const BOUNDS: [(u16, u16); 7] = [(0, 59), (0, 59), (0, 23), (1, 31), (1, 12), (0, 7), (1, 5000)];
const DAY: usize = 3;
const WEEKDAY: usize = 5;

/// Returns an expression that `croner` reads as the same schedule. It is left to `croner` to check the numbers.
pub(super) fn to_strict(expression: &str) -> Result<String, CronError> {
    let expression = expression.trim().to_uppercase();
    if NICKNAMES.contains(&expression.as_str()) {
        return Ok(expression);
    }
    let numeric = NAMES.iter().fold(expression, |text, (name, number)| text.replace(name, number));
    let [second, minute, hour, day, month, weekday, year] = match numeric.split_whitespace().collect::<Vec<_>>()[..] {
        [minute, hour, day, month, weekday] => ["0", minute, hour, day, month, weekday, "*"],
        [second, minute, hour, day, month, weekday] => [second, minute, hour, day, month, weekday, "*"],
        ref all => all.try_into().map_err(|_| CronError::InvalidPattern("expected 5 to 7 fields".to_owned()))?,
    };
    let (day, weekday) = (day.replace('?', "*"), weekday.replace('?', "*"));
    // With a leading `+`, a date must match both day fields instead of either.
    let needs_both = weekday.starts_with('+');
    let given = [second, minute, hour, &day, month, weekday.trim_prefix('+'), year];
    let mut fields = (0..).zip(given).map(|(nth, field)| strict_field(nth, field)).collect::<Result<Vec<_>, _>>()?;
    for (one, other) in [(DAY, WEEKDAY), (WEEKDAY, DAY)] {
        // A day field that matches nothing leaves the choice to the other one.
        if fields[one].is_empty() && !needs_both && !matches!(fields[other].as_str(), "" | "*") {
            fields[one].push('*');
        }
    }
    if fields.iter().any(String::is_empty) {
        return Err(CronError::InvalidPattern("a field matches no time".to_owned()));
    }
    if needs_both {
        fields[WEEKDAY].insert(0, '+');
    }
    Ok(fields.join(" "))
}

fn strict_field(nth: usize, field: &str) -> Result<String, CronError> {
    if field == "*" {
        return Ok(field.to_owned());
    }
    let mut entries = Vec::new();
    for entry in field.split(',').filter(|entry| !entry.is_empty()) {
        let invalid = || CronError::InvalidPattern(format!("{entry} is not a value, a range or a step"));
        entries.extend(Some(strict_entry(nth, entry).ok_or_else(invalid)?).filter(|entry| !entry.is_empty()));
    }
    Ok(entries.join(","))
}

/// Returns `None` for an invalid entry, and an empty text for one that matches nothing.
fn strict_entry(nth: usize, entry: &str) -> Option<String> {
    let (values, suffix) = entry.split_at(entry.find(['#', 'L', 'W']).unwrap_or(entry.len()));
    match (nth, entry) {
        (DAY, "L") => return Some(entry.to_owned()),
        (WEEKDAY, "L") => return Some(String::new()),
        _ => {}
    }
    let (min, max) = BOUNDS[nth];
    let (range, step) = values.split_once('/').map_or((values, None), |(range, step)| (range, Some(step)));
    let (first, last): (u16, u16) = match (range.split_once('-'), step) {
        (Some((first, last)), _) => (number(first)?, number(last)?),
        (None, Some(_)) if range == "*" => (min, max),
        (None, Some(_)) => (number(range)?, max),
        (None, None) => (number(range)?, number(range)?),
    };
    let step = step.map_or(Some(1), number).filter(|step| *step > 0)?;
    let separators = match values {
        _ if values.contains('/') => "/-",
        _ if values.contains('-') => "-",
        _ => "",
    };
    let is_single = separators.is_empty();
    let has_only = |signs| suffix.chars().all(|c| c.is_ascii_digit() || [signs, separators].concat().contains(c));
    let is_last = suffix.ends_with('L') && (suffix.starts_with('#') && has_only("*#L") || is_single && has_only("*L"));
    Some(match nth {
        _ if suffix.is_empty() => format!("{first}-{last}/{step}"),
        DAY if is_single && suffix.starts_with('W') && has_only("*LW") => format!("{first}W"),
        WEEKDAY if is_last && (first, last) == (7, 7) => String::new(),
        WEEKDAY if is_last => format!("{first}-{}/{step}#L", if last == 7 { 6 } else { last }),
        WEEKDAY => format!("{first}-{last}/{step}#{}", number(suffix.strip_prefix('#')?)?),
        _ => return None,
    })
}

fn number(text: &str) -> Option<u16> {
    text.parse().ok().filter(|_| !text.starts_with('+'))
}
