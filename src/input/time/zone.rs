//! Parses the zone of a timestamp: an offset, an abbreviation or an IANA name. All input to this module is in lower
//! case.

use chrono::NaiveDateTime;
use jiff::fmt::temporal::DateTimeParser;
use jiff::tz::AmbiguousOffset;

use super::TimeError;
use super::named_zone::NamedZone;
use crate::input::quantity::{digits, is_number};

/// Returns the seconds east of UTC of the zone that `text` names, at the given local time.
pub(super) fn seconds_east(text: &str, local: NaiveDateTime) -> Result<i32, TimeError> {
    let unknown = || TimeError::Zone(text.to_uppercase());
    let zone = text.trim_prefix("utc").trim_prefix("gmt").trim_start();
    // An offset without a sign is positive, because a `+` in a query string is decoded as a space.
    let (sign, number) = zone.strip_prefix('-').map_or(('+', zone.trim_prefix('+')), |number| ('-', number));
    if digits(number) > 0 {
        // Go and Java print the zone's name after the offset. Only the offset is used.
        let (number, rest) = number.split_at(number.find([' ', '[']).unwrap_or(number.len()));
        if !is_label(rest.trim()) {
            return Err(TimeError::LeftOver(text.to_owned()));
        }
        // jiff needs two digits for the hours, which `UTC+1` lacks.
        let offset = format!("{sign}{}{number}", if digits(number) == 1 { "0" } else { "" });
        let offset = DateTimeParser::new().parse_time_zone(offset).and_then(|zone| zone.to_fixed_offset());
        return offset.map(|offset| offset.seconds()).map_err(|_| unknown());
    }
    if let Some(minutes) = abbreviation(text) {
        return Ok(minutes * 60);
    }
    match NamedZone::find(text).ok_or_else(unknown)?.offset_of(local) {
        AmbiguousOffset::Unambiguous { offset } => Ok(offset.seconds()),
        AmbiguousOffset::Gap { .. } | AmbiguousOffset::Fold { .. } => Err(TimeError::ClockChange),
    }
}

/// Whether the text after an offset is empty, or only names the zone.
fn is_label(text: &str) -> bool {
    /// Abbreviations in the time zone database that [`abbreviation`] does not resolve.
    const OTHERS: [&str; 10] = ["cat", "chst", "hdt", "ist", "met", "mest", "sst", "wib", "wit", "wita"];
    // Go appends the reading of its monotonic clock, and repeats the offset for a zone without an abbreviation.
    let text = text.rsplit_once(" m=+").filter(|(_, clock)| is_number(clock)).map_or(text, |(before, _)| before);
    let name = text.strip_prefix('[').and_then(|text| text.strip_suffix(']')).unwrap_or(text);
    let offset = name.trim_prefix("utc").trim_prefix("gmt").strip_prefix(['+', '-']);
    let is_offset = offset.is_some_and(|offset| is_number(&offset.replace(':', "")));
    text.is_empty()
        || is_offset
        || OTHERS.contains(&name)
        || abbreviation(name).is_some()
        || NamedZone::find(name).is_some()
}

/// Returns the minutes east of UTC for a zone abbreviation, as PostgreSQL defines it. IST is omitted, because India,
/// Ireland and Israel all use it.
fn abbreviation(name: &str) -> Option<i32> {
    Some(match name {
        "hst" => -600,
        "akst" => -540,
        "pst" | "akdt" => -480,
        "mst" | "pdt" => -420,
        "cst" | "mdt" => -360,
        "est" | "cdt" => -300,
        "ast" | "edt" => -240,
        "nst" => -210,
        "adt" | "brt" => -180,
        "ndt" => -150,
        "z" | "z[utc]" | "ut" | "utc" | "gmt" | "wet" => 0,
        "cet" | "mez" | "bst" | "west" | "wat" => 60,
        "cest" | "mesz" | "eet" | "sast" => 120,
        "eest" | "msk" | "eat" | "idt" => 180,
        "pkt" => 300,
        "hkt" | "sgt" | "awst" => 480,
        "jst" | "kst" => 540,
        "acst" => 570,
        "aest" => 600,
        "acdt" => 630,
        "aedt" => 660,
        "nzst" => 720,
        "nzdt" => 780,
        _ => return None,
    })
}
