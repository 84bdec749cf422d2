//! Sets up logging. Logs go to standard error, so that standard output carries only results.

mod escaping;

use std::backtrace::{Backtrace, BacktraceStatus};
use std::io::IsTerminal;

use tracing_subscriber::EnvFilter;
use tracing_subscriber::filter::LevelFilter;

use crate::config::LogConfig;
use crate::input::suggest;
use crate::output;
use escaping::{EscapedFields, EscapedJson};

const LEVELS: [&str; 6] = ["off", "error", "warn", "info", "debug", "trace"];

#[derive(Debug, thiserror::Error)]
pub enum TelemetryError {
    /// The process already has a global `tracing` subscriber.
    #[error("cannot set up logging: {0}")]
    AlreadySet(String),
}

/// Installs the global log subscriber, which writes one line of text or JSON per event. Panics are logged too.
pub fn init(config: &LogConfig) -> Result<(), TelemetryError> {
    let (filter, complaint) = filter(&config.level);
    let builder = tracing_subscriber::fmt().with_env_filter(filter).with_writer(output::stderr);
    let installed = if config.json {
        builder.json().flatten_event(true).with_current_span(false).map_event_format(EscapedJson).try_init()
    } else {
        builder.with_ansi(std::io::stderr().is_terminal()).fmt_fields(EscapedFields).try_init()
    };
    installed.map_err(|error| TelemetryError::AlreadySet(error.to_string()))?;
    std::panic::set_hook(Box::new(|panic| {
        let backtrace = Backtrace::capture();
        let backtrace = (backtrace.status() == BacktraceStatus::Captured).then(|| tracing::field::display(backtrace));
        tracing::error!(backtrace, "{panic}");
    }));
    if let Some(error) = complaint {
        tracing::warn!(level = config.level, error, "invalid log filter, using level info");
    }
    Ok(())
}

/// Parses a log filter. If `text` is invalid, it returns the filter `info` together with the reason.
fn filter(text: &str) -> (EnvFilter, Option<String>) {
    let directives = text.split(',').map(str::trim).filter(|directive| !directive.is_empty());
    let is_alone = directives.clone().count() == 1;
    let parsed =
        directives.map(|part| directive(part, is_alone)).collect::<Result<Vec<_>, _>>().and_then(|directives| {
            let text = if directives.is_empty() { "info".to_owned() } else { directives.join(",") };
            EnvFilter::builder().parse(text).map_err(|error| error.to_string())
        });
    match parsed {
        Ok(filter) => (filter, None),
        Err(error) => (EnvFilter::new("info"), Some(error)),
    }
}

/// Normalizes one directive of a log filter, translating the level names of syslog, Python, Java and .NET.
fn directive(text: &str, is_alone: bool) -> Result<String, String> {
    let (target, level) = text.split_at(text.rfind('=').map_or(0, |at| at + 1));
    let level = match level.trim().to_ascii_lowercase().as_str() {
        "none" | "silent" | "quiet" => "off",
        "err" | "severe" | "fatal" | "crit" | "critical" | "alert" | "emerg" | "panic" => "error",
        "warning" | "warnings" => "warn",
        "notice" | "information" | "informational" => "info",
        "verbose" | "fine" => "debug",
        "all" | "finer" | "finest" => "trace",
        _ => level.trim(),
    };
    // `EnvFilter` treats an unknown word as a crate name, so a mistyped level would silently turn off all logging.
    let is_module = level.contains([':', '[']) || level.starts_with("regent");
    if target.is_empty() && !is_module && level.parse::<LevelFilter>().is_err() {
        match suggest::nearest(level, LEVELS) {
            Some(meant) => return Err(format!("{level} is not a log level; did you mean {meant}?")),
            None if is_alone => return Err(format!("{level} is not a log level; use one of {}", LEVELS.join(", "))),
            None => {}
        }
    }
    Ok(format!("{target}{level}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_filter_that_is_none_falls_back_to_info() {
        assert_eq!(filter("").0.to_string(), "info");
        let (fallback, complaint) = filter("regent=loud");
        assert_eq!(fallback.to_string(), "info");
        assert!(complaint.is_some());
        assert_eq!(filter("warn,regent::http=debug").1, None);
    }

    #[test]
    fn other_spellings_of_a_level_do_not_silence_the_log() {
        for (text, clean) in [
            ("WARNING", "warn"),
            ("Critical", "error"),
            ("Information", "info"),
            ("warning, regent::http=VERBOSE", "warn,regent::http=debug"),
            ("regent", "regent=trace"),
            ("info,hyper", "info,hyper=trace"),
        ] {
            let (filter, complaint) = filter(text);
            assert_eq!((filter.to_string(), complaint), (EnvFilter::new(clean).to_string(), None), "{text}");
        }
        let (fallback, complaint) = filter("debgu");
        assert_eq!(fallback.to_string(), "info");
        assert_eq!(complaint.as_deref(), Some("debgu is not a log level; did you mean debug?"));
    }
}
