//! Parses and formats sizes such as `65536`, `64kB`, `64 MiB`, `1.5G` and `512Mi`.
//!
//! Every unit is a power of 1024, as in `postgresql.conf`, so `64MB` and `64MiB` are the same size.

use bytesize::{ParseOptions, UnitSystem};

use super::quantity::{is_number, with_decimal_point};
use super::unquoted;

/// The `unit` argument of [`count`] for a field in bytes.
pub const BYTE: u64 = 1;
/// The `unit` argument of [`count`] for a field in mebibytes.
pub const MIB: u64 = 1 << 20;

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SizeError {
    #[error("expected a number with the unit B, kB, MB, GB or TB, such as 512kB")]
    Malformed,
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
    let text = with_decimal_point(unquoted(text)).ok_or(SizeError::Comma)?.to_lowercase();
    // bytesize reads `MB` as a power of 1000, and only `M` as a power of 1024.
    let short = text.trim_suffix("bytes").trim_suffix("byte").trim_end_matches('b');
    let size = ParseOptions::default().short_units(UnitSystem::Iec).parse(short);
    let size =
        size.map_err(|_| if text.starts_with(['-', '−']) { SizeError::Negative } else { SizeError::Malformed })?;
    match if is_number(&text) { size.0 } else { size.0 / unit } {
        // bytesize saturates on overflow.
        _ if size.0 == u64::MAX => Err(SizeError::TooLarge),
        0 if text.contains(|c| matches!(c, '1'..='9')) => Err(SizeError::TooSmall(unit)),
        steps => Ok(steps),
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
        for text in ["67108864", "64MB", "64 MiB", "64m", "64Mi", "65536kB", "0.0625G", "'64mb' ", "67108864 bytes"] {
            assert_eq!(parse(text), Ok(64 << 20), "{text}");
        }
        assert_eq!([count("2GB", MIB), count("64", MIB), count("0", MIB)], [Ok(2_048), Ok(64), Ok(0)]);
        assert_eq!([parse("1.7kB"), parse("1,5 kB"), count("1048576B", MIB)], [Ok(1_740), Ok(1_536), Ok(1)]);
    }

    #[test]
    fn an_unclear_size_is_rejected_with_its_cause() {
        use SizeError::*;
        for (text, error) in [
            ("MB", Malformed),
            ("1MB 2kB", Malformed),
            ("5ms", Malformed),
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
