//! Numeric settings: their units and their minimums.
//!
//! A setting's `value_name` gives the unit of a bare number. Settings in `MS`, `S`, `SECONDS` and `DAYS` also take a
//! duration such as `30s`, and those in `BYTES` and `MIB` take a size such as `64MB`. Those in `RATE` are per
//! second, and take a rate such as `600/min`.

use std::any::TypeId;
use std::str::FromStr;

use clap::Arg;
use clap::builder::ValueParser;

use super::argument::{is_a, variable};
use crate::input::duration::{self, Unit};
use crate::input::{self, rate, size};

/// The variables of the numeric settings that accept 0. All others have a minimum of at least 1.
const ZERO_ALLOWED: &[&str] = &[
    "PORT",
    "PG_PORT",
    "JWT_CLOCK_SKEW",
    "REGENT_CONNECTIONS_MAX",
    "REGENT_BAD_REQUESTS_MAX",
    "REGENT_DRAIN_MS_MAX",
    "REGENT_STOP_DELAY_MS",
    "REGENT_SEGMENT_CACHE_MB",
    "QUEEN_KV_CELL_RATE",
    "QUEEN_KV_READ_RATE",
    "QUEEN_KV_WRITE_RATE",
    "QUEEN_POP_AUTOPILOT_BATCH",
    "REGENT_WATCHED_QUEUES_BUSIEST",
    "QUEEN_RETENTION_SAFETY_WALK_MS",
];

/// The environment variables that set intervals and timeouts in milliseconds. Their minimum is [`TIME_MIN_MS`], because
/// 0 would cause a busy loop or make every SQL statement time out.
const TIMES: &[&str] = &[
    "METRICS_FLUSH_MS",
    "QUEEN_KV_EXPIRE_EVERY_MS",
    "QUEEN_RETENTION_SAFETY_WALK_MS",
    "QUEEN_STMT_TIMEOUT_MS",
    "QUEEN_SWEEPER_MAX_SLEEP_MS",
    "REGENT_POOL_CHECKOUT_TIMEOUT_MS",
    "RETAINED_BYTES_INTERVAL_MS",
    "RETENTION_INTERVAL",
    "STATS_INTERVAL_MS",
];
const TIME_MIN_MS: i128 = 100;

/// The kind of quantity that a numeric setting holds, which determines the units that it accepts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Measure {
    Time(Unit),
    /// A size. The field is the number of bytes in the setting's unit, such as 1,048,576 for MiB.
    Size(u64),
    Rate,
    Count,
}

impl Measure {
    fn of(arg: &Arg) -> Measure {
        match arg.get_value_names().and_then(<[_]>::first).map_or("", |name| name.as_str()) {
            "MS" => Measure::Time(Unit::Milliseconds),
            "S" | "SECONDS" => Measure::Time(Unit::Seconds),
            "DAYS" => Measure::Time(Unit::Days),
            "BYTES" => Measure::Size(size::BYTE),
            "MIB" => Measure::Size(size::MIB),
            "RATE" => Measure::Rate,
            _ => Measure::Count,
        }
    }

    fn integer(self, text: &str) -> Result<i128, String> {
        let digits = text.replace('_', "");
        if let Some(number) = digits.parse().ok().or_else(|| input::typed_whole(&digits).map(i128::from)) {
            return Ok(number);
        }
        match self {
            Measure::Time(unit) => duration::count(text, unit).map(i128::from).map_err(|error| error.to_string()),
            Measure::Size(unit) => size::count(text, unit).map(i128::from).map_err(|error| error.to_string()),
            Measure::Rate => rate::whole(text).map(i128::from).map_err(|error| error.to_string()),
            Measure::Count => Err("expected a whole number".to_owned()),
        }
    }

    fn fraction(self, text: &str) -> Result<f64, String> {
        match (text.parse(), self) {
            (Ok(number), _) => Ok(number),
            (Err(_), Measure::Time(unit)) => {
                let read = |text| duration::parse(text, Some(unit)).map_err(|error| error.to_string());
                Ok(read(text)?.div_duration_f64(read("1")?))
            }
            (Err(_), _) => Err("expected a number".to_owned()),
        }
    }
}

/// Parses an integer setting, converting any unit: `2s` gives 2000 for a setting in milliseconds.
pub(super) fn integer(arg: &Arg, text: &str) -> Result<i128, String> {
    let number = Measure::of(arg).integer(text)?;
    match integer_max(arg) {
        Some(max) if number > max => Err(format!("must be at most {max}")),
        _ => Ok(number),
    }
}

/// Parses a floating-point setting. Returns `None` if the setting has another type.
pub(super) fn fraction(arg: &Arg, text: &str) -> Option<Result<f64, String>> {
    is_a::<f64>(arg).then(|| Measure::of(arg).fraction(text))
}

/// Lets a duration, size or rate flag accept values with a unit, such as `30s` or `64MB`.
pub(super) fn with_units(arg: Arg) -> Arg {
    fn parser<T: FromStr + Clone + Send + Sync + 'static>(measure: Measure) -> ValueParser {
        ValueParser::new(move |text: &str| {
            measure.integer(text)?.to_string().parse::<T>().map_err(|_| "the number is out of range".to_owned())
        })
    }
    let parser = match Measure::of(&arg) {
        Measure::Count => return arg,
        measure if is_a::<u8>(&arg) => parser::<u8>(measure),
        measure if is_a::<u32>(&arg) => parser::<u32>(measure),
        measure if is_a::<u64>(&arg) => parser::<u64>(measure),
        measure if is_a::<usize>(&arg) => parser::<usize>(measure),
        measure if is_a::<f64>(&arg) => ValueParser::new(move |text: &str| measure.fraction(text)),
        _ => return arg,
    };
    arg.value_parser(parser)
}

pub(super) fn is_integer(arg: &Arg) -> bool {
    integer_max(arg).is_some()
}

fn integer_max(arg: &Arg) -> Option<i128> {
    let kind = arg.get_value_parser().type_id();
    [
        (TypeId::of::<u8>(), i128::from(u8::MAX)),
        (TypeId::of::<u16>(), i128::from(u16::MAX)),
        (TypeId::of::<u32>(), i128::from(u32::MAX)),
        (TypeId::of::<u64>(), i128::from(u64::MAX)),
        (TypeId::of::<usize>(), i128::from(u64::MAX)),
    ]
    .into_iter()
    .find_map(|(id, max)| (kind == id).then_some(max))
}

/// Raises `number` to the setting's minimum if it is below that.
pub(super) fn raised(arg: &Arg, number: i128) -> i128 {
    let is_in = |names: &[&str]| variable(arg).is_some_and(|name| names.contains(&name));
    match number {
        ..=0 if is_in(ZERO_ALLOWED) => 0,
        _ if is_in(TIMES) => number.max(TIME_MIN_MS),
        _ => number.max(1),
    }
}
