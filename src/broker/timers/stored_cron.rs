//! Keeps the times of the cron expressions that releases up to 0.8.0 stored, by rewriting them for the `croner` crate.
//!
//! Databases and exports do not say which release stored an expression, so a text has one meaning for all of them. Those
//! releases differ from `croner`:
//!
//! - A weekday step from a single value runs to 7 (Sunday), and `*/n` counts years from 1. This also holds for new timers.
//! - A name stands for its number in any field. Empty list entries, text after `W` and text before a weekday's final `L`
//!   are ignored. `croner` refuses these forms in new timers.
//! - `SUN-SUN` is every day, and 7 before `L` is no day. [`misreads_sunday`] finds these forms, which new timers must not use.

/// `-SUN` comes first, because Sunday is 7 at the end of a range.
#[rustfmt::skip]
const NAMES: [(&str, &str); 20] = [
    ("-SUN", "-7"), ("SUN", "0"), ("MON", "1"), ("TUE", "2"), ("WED", "3"), ("THU", "4"), ("FRI", "5"), ("SAT", "6"),
    ("JAN", "1"), ("FEB", "2"), ("MAR", "3"), ("APR", "4"), ("MAY", "5"), ("JUN", "6"),
    ("JUL", "7"), ("AUG", "8"), ("SEP", "9"), ("OCT", "10"), ("NOV", "11"), ("DEC", "12"),
];
/// The lowest and highest second, minute, hour, day, month, weekday and year.
const BOUNDS: [(u16, u16); 7] = [(0, 59), (0, 59), (0, 23), (1, 31), (1, 12), (0, 7), (1, 5000)];
const DAY: usize = 3;
const WEEKDAY: usize = 5;

/// Whether [`rewrite`] would give the expression other days than it names.
pub(super) fn misreads_sunday(expression: &str) -> bool {
    let upper = expression.to_uppercase();
    let is_misread = |entry: &str| {
        let last = entry.split(['#', 'L', '/']).next().and_then(|range| range.rsplit(['-', '+']).next());
        entry.ends_with('L') && last.and_then(number) == Some(7)
    };
    let has_last_seven = fields(&numeric(&upper)).is_some_and(|fields| fields[WEEKDAY].split(',').any(is_misread));
    (upper.contains("SUN-SUN") || has_last_seven) && rewrite(expression).is_some()
}

fn numeric(expression: &str) -> String {
    NAMES.iter().fold(expression.to_uppercase(), |text, (name, number)| text.replace(name, number))
}

fn fields(expression: &str) -> Option<[&str; 7]> {
    match expression.split_whitespace().collect::<Vec<_>>()[..] {
        [minute, hour, day, month, weekday] => Some(["0", minute, hour, day, month, weekday, "*"]),
        [second, minute, hour, day, month, weekday] => Some([second, minute, hour, day, month, weekday, "*"]),
        ref all => all.try_into().ok(),
    }
}

/// Returns the expression with its stored meaning, or `None` for a form that only `croner` knows or that is invalid.
pub(super) fn rewrite(expression: &str) -> Option<String> {
    let numeric = numeric(expression);
    let [second, minute, hour, day, month, weekday, year] = fields(&numeric)?;
    let (day, weekday) = (day.replace('?', "*"), weekday.replace('?', "*"));
    // With a leading `+`, a date must match both day fields instead of either.
    let needs_both = weekday.starts_with('+');
    let given = [second, minute, hour, &day, month, weekday.trim_prefix('+'), year];
    let mut fields = (0..).zip(given).map(|(nth, field)| strict_field(nth, field)).collect::<Option<Vec<_>>>()?;
    for (one, other) in [(DAY, WEEKDAY), (WEEKDAY, DAY)] {
        // A day field that matches nothing leaves the choice to the other one.
        if fields[one].is_empty() && !needs_both && !matches!(fields[other].as_str(), "" | "*") {
            fields[one].push('*');
        }
    }
    if fields.iter().any(String::is_empty) {
        return None;
    }
    if needs_both {
        fields[WEEKDAY].insert(0, '+');
    }
    Some(fields.join(" "))
}

fn strict_field(nth: usize, field: &str) -> Option<String> {
    if field == "*" {
        return Some(field.to_owned());
    }
    let entries = field.split(',').filter(|entry| !entry.is_empty()).map(|entry| strict_entry(nth, entry));
    let mut entries = entries.collect::<Option<Vec<_>>>()?;
    entries.retain(|entry| !entry.is_empty());
    Some(entries.join(","))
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
