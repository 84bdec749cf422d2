//! Reserves memory for the rows that a read-only request gets from the database, by their real size.

use crate::broker::concurrency::memory::{Held, Memory, Purpose, overloaded};
use crate::broker::error::{BrokerError, BrokerResult};
use crate::store::inspect::row_meter;

/// Rows that need no more than this are counted with the memory of their connection.
const FREE_BYTES_MAX: usize = 256 << 10;

/// Where read-only requests get memory.
#[derive(Clone, Copy, Debug)]
pub struct ListingMemory<'a> {
    /// The budget of all requests.
    pub shared: &'a Memory,
    /// Used when `shared` has nothing free, as is usual behind large pushes.
    pub fallback: &'a Memory,
    /// The most that one request may use.
    pub bytes_max: usize,
}

impl ListingMemory<'_> {
    /// Runs `work` and returns its result with the memory that its rows took. `work` must be safe to cancel.
    ///
    /// # Errors
    /// `Overloaded` if the memory is in use, and `Invalid` if the rows would never fit.
    pub async fn run<T>(self, work: impl Future<Output = T>) -> BrokerResult<(T, Option<Held>)> {
        let mut held = None;
        let reserve = |needed: usize| {
            if needed > self.bytes_max {
                return Err(BrokerError::Invalid(format!(
                    "the response needs more than {} MiB of memory: request less data, or raise --request-memory-mb",
                    self.bytes_max >> 20
                )));
            }
            // Reserving a little ahead keeps the number of steps small.
            let bytes = self.bytes_max.min(needed + needed / 8);
            drop(held.take());
            held = Some(self.take(bytes)?);
            Ok(bytes)
        };
        let result = row_meter::metered(FREE_BYTES_MAX, work, reserve).await?;
        Ok((result, held))
    }

    /// Takes memory without waiting: the caller already has its data, and may be holding a database connection.
    ///
    /// # Errors
    /// `Overloaded` if the memory is in use.
    pub fn take(self, bytes: usize) -> BrokerResult<Held> {
        let fallback = Some(self.fallback).filter(|fallback| bytes <= fallback.bytes_max());
        let held = self.shared.try_take(Purpose::Request, bytes);
        held.or_else(|| fallback?.try_take(Purpose::Request, bytes)).ok_or_else(overloaded)
    }
}
