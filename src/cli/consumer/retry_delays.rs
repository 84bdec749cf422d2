//! The delays that `regent consume` asks for before the retries of a failed message.

use std::str::FromStr;
use std::time::Duration;

use crate::cli::values::duration;

/// The longest delay that an ack can ask for.
const DELAY_MAX: Duration = Duration::from_hours(30 * 24);

/// One delay for each failure of a message. The last one repeats.
#[derive(Clone, Debug)]
pub struct RetryDelays(Vec<Duration>);

impl RetryDelays {
    /// The delay for a message that has just failed, and had failed `earlier_failures` times before.
    pub fn after(&self, earlier_failures: usize) -> Option<Duration> {
        self.0.get(earlier_failures).or(self.0.last()).copied()
    }
}

/// The same delays as in the TypeScript and Python workers.
impl Default for RetryDelays {
    fn default() -> RetryDelays {
        RetryDelays((0..10).map(|failures| Duration::from_secs(2 * 5_u64.pow(failures)).min(DELAY_MAX)).collect())
    }
}

impl FromStr for RetryDelays {
    type Err = String;

    fn from_str(text: &str) -> Result<RetryDelays, String> {
        let delay = |text: &str| match duration(text.trim()) {
            Ok(delay) if delay > DELAY_MAX => Err("a delay lasts at most 30d".to_owned()),
            parsed => parsed.map_err(|error| error.to_string()),
        };
        text.split(',').map(delay).collect::<Result<_, _>>().map(RetryDelays)
    }
}
