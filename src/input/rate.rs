//! Parses rates such as `0.5`, `30/min`, `100 per hour` and `900/15m`.

use super::duration::{self, DurationError};
use super::quantity::{may_be_thousands, with_decimal_point};
use super::unquoted;

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RateError {
    #[error("expected a number per second such as 0.5, or a rate such as 30/min or 100/hour")]
    Malformed,
    #[error("the comma can separate thousands or decimals; write 1500 or 1.5")]
    Comma,
    #[error("a rate cannot be negative")]
    Negative,
    #[error("the period is invalid: {0}")]
    Period(#[from] DurationError),
    #[error("the rate must come to a whole number per second")]
    Fraction,
}

/// Parses a rate into a number per second, which is also the unit of a bare number.
pub fn parse(text: &str) -> Result<f64, RateError> {
    let text = unquoted(text);
    let (amount, period) = text.split_once('/').or_else(|| text.split_once(" per ")).unwrap_or((text, "s"));
    let (amount, period) = (amount_of(amount.trim())?, period.trim());
    let count = if period.starts_with(char::is_alphabetic) { "1" } else { "" };
    let rate = amount / duration::parse(&format!("{count}{period}"), None)?.as_secs_f64();
    match rate {
        _ if !rate.is_finite() => Err(RateError::Malformed),
        ..0.0 => Err(RateError::Negative),
        _ => Ok(rate.abs()),
    }
}

/// Like [`parse`], for a limit that is stored as a whole number per second.
pub fn whole(text: &str) -> Result<u64, RateError> {
    // In many countries, `1.000` is a thousand.
    if may_be_thousands(unquoted(text)) {
        return Err(RateError::Malformed);
    }
    let rate = parse(text)?;
    let is_whole = (rate - rate.round()).abs() <= rate * 1e-12;
    if is_whole { Ok(rate.round() as u64) } else { Err(RateError::Fraction) }
}

fn amount_of(text: &str) -> Result<f64, RateError> {
    text.parse()
        .or_else(|_| with_decimal_point(text).ok_or(RateError::Comma)?.parse().map_err(|_| RateError::Malformed))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_spelling_gives_the_same_rate() {
        let spellings =
            "0.5|0,5|5e-1|0.5/s|30/m|30/min| '30 / Minute' |30 per minute|1_800/hr|43200/day|450/15m|1 per 2 seconds";
        for text in spellings.split('|') {
            assert_eq!(parse(text), Ok(0.5), "{text}");
        }
        assert_eq!([whole("600/min"), whole("1/100ms"), whole("0")], [Ok(10), Ok(10), Ok(0)]);
    }

    #[test]
    fn an_unclear_rate_is_rejected_with_its_cause() {
        use RateError::*;
        for (text, error) in [
            ("", Malformed),
            ("NaN", Malformed),
            ("5k/s", Malformed),
            ("1/0s", Malformed),
            ("1,000/h", Comma),
            ("-1/s", Negative),
            ("30/60", Period(DurationError::NoUnit)),
            ("30/month", Period(DurationError::Calendar)),
        ] {
            assert_eq!(parse(text), Err(error), "{text}");
        }
        assert_eq!([whole("30/min"), whole("1.000")], [Err(Fraction), Err(Malformed)]);
    }
}
