//! Parses and formats sizes such as `65536`, `64kB`, `64 MiB`, `1.5G` and `512Mi`.
//!
//! Every unit is a power of 1024, as in `postgresql.conf`, so `64MB` and `64MiB` are the same size.

use super::quantity::{NumberError, Quantity};
use super::unquoted;

/// The `unit` argument of [`count`] for a field in bytes.
pub const BYTE: u64 = 1;
/// The `unit` argument of [`count`] for a field in mebibytes.
pub const MIB: u64 = 1 << 20;

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SizeError {
    #[error("expected a size such as 512kB, 64MB or 2GB")]
    Malformed,
    #[error("{0:?} is not a unit of size; use B, kB, MB, GB or TB")]
    UnknownUnit(String),
    /// The number is ambiguous, such as `1,500`, or `1.500` without a unit.
    #[error("the comma or point can separate thousands or decimals; write 1500 or 1.5")]
    Comma,
    #[error("a size cannot be negative")]
    Negative,
    /// The value does not fit into 64 bits.
    #[error("the size is too large")]
    TooLarge,
    /// A non-zero size would be rounded down to 0, which often means "no limit".
    #[error("the size is above 0 but below the smallest step, which is {0} B")]
    TooSmall(u64),
}

/// Parses a size into bytes.
pub fn parse(text: &str) -> Result<u64, SizeError> {
    count(text, BYTE)
}

/// Parses a size into multiples of `unit` bytes, rounding down. With [`MIB`], both `2GB` and `2048` give 2048.
pub fn count(text: &str, unit: u64) -> Result<u64, SizeError> {
    let (size, rest) = Quantity::take(unquoted(text)).map_err(|error| match error {
        NumberError::Missing => SizeError::Malformed,
        NumberError::Negative => SizeError::Negative,
        NumberError::Comma => SizeError::Comma,
        NumberError::TooLarge => SizeError::TooLarge,
    })?;
    if !rest.is_empty() {
        return Err(SizeError::Malformed);
    }
    let name = size.unit.to_lowercase();
    let factor = match name.strip_suffix('s').filter(|name| name.ends_with("byte")).unwrap_or(&name) {
        "" => unit,
        "b" | "byte" => 1,
        "k" | "kb" | "ki" | "kib" | "kilobyte" => 1 << 10,
        "m" | "mb" | "mi" | "mib" | "megabyte" => 1 << 20,
        "g" | "gb" | "gi" | "gib" | "gigabyte" => 1 << 30,
        "t" | "tb" | "ti" | "tib" | "terabyte" => 1 << 40,
        _ => return Err(SizeError::UnknownUnit(size.unit.chars().take(20).collect())),
    };
    let steps = size.times(factor.into()).and_then(|bytes| bytes.checked_div(unit.into()));
    match steps.and_then(|steps| u64::try_from(steps).ok()) {
        Some(0) if size.times(1 << 40) != Some(0) => Err(SizeError::TooSmall(unit)),
        Some(steps) => Ok(steps),
        None => Err(SizeError::TooLarge),
    }
}

/// Formats a size with three digits, such as `1.5 MiB`.
pub fn format(number: i64) -> String {
    let mut value = number.max(0) as f64;
    for unit in ["bytes", "KiB", "MiB", "GiB", "TiB"] {
        if value < 1_000.0 || unit == "TiB" {
            let digits = if unit == "bytes" || value >= 100.0 { 0 } else { 1 };
            return format!("{value:.digits$} {unit}");
        }
        value /= 1_024.0;
    }
    String::new()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_spelling_gives_the_same_size() {
        for text in ["67108864", "64MB", "64 MiB", "64m", "64Mi", "65536kB", "0.0625G", "'64mb' ", "64 megabytes"] {
            assert_eq!(parse(text), Ok(64 << 20), "{text}");
        }
        assert_eq!([count("2GB", MIB), count("64", MIB), count("0", MIB)], [Ok(2_048), Ok(64), Ok(0)]);
    }

    #[test]
    fn an_unclear_size_is_rejected_with_its_cause() {
        use SizeError::*;
        for (text, error) in [
            ("MB", Malformed),
            ("1MB 2kB", Malformed),
            ("5ms", UnknownUnit("ms".into())),
            ("1,024", Comma),
            ("1.024", Comma),
            ("-1", Negative),
            ("99999999999999999999TB", TooLarge),
            ("512kB", TooSmall(MIB)),
        ] {
            assert_eq!(count(text, MIB), Err(error), "{text}");
        }
    }
}
