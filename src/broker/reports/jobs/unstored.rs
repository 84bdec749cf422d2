//! Finds a message that has been accepted, but is not in its partition yet: it is delayed, staged or spooled.
//!
//! Search these places before the partition, so that a message that moves there meanwhile is still found.

use chrono::{DateTime, Utc};

use super::Jobs;
use crate::broker::error::BrokerResult;
use crate::ids::QueueName;
use crate::store::admin::job_scans::{DelayedJob, JobSearch};

const TIMER_PAGE_ROWS: i64 = 50_000;
/// Only this many of a partition's staged messages are searched.
const STAGED_ROWS_MAX: i64 = 100_000;
const TOO_MANY_STAGED: &str = "the search gave up, because the partition has too many staged messages; the message may \
    be among them, so look it up again once they are stored";
const MAY_BE_SPOOLED: &str = "the message is not stored, but it may wait in a broker's spool, which cannot be searched; \
    look it up again once push maintenance is off and the spools are empty";

#[derive(Debug, Default)]
pub struct Unstored {
    /// A timer that will push a message with the id, and the timer's creation time.
    pub delayed: Option<(DateTime<Utc>, DelayedJob)>,
    /// When `queen.push` was called for a message with the id that no broker has stored yet.
    pub staged_at: Option<DateTime<Utc>>,
    /// Why the message may exist even if it is found nowhere.
    pub doubt: Option<&'static str>,
}

impl Unstored {
    /// Says what the message waits for, if it was found.
    pub fn wait(&self) -> Option<&'static str> {
        let staged = "the message is staged: it was committed from SQL, and no broker has stored it yet";
        let delayed = "the message is delayed, and is a timer until it is due";
        self.staged_at.map(|_| staged).or(self.delayed.as_ref().map(|_| delayed))
    }
}

impl Jobs {
    /// With `includes_delayed`, this can read all timers of the queue.
    pub async fn find_unstored(
        &self,
        queue: QueueName<&str>,
        partition: &str,
        id: &str,
        includes_delayed: bool,
    ) -> BrokerResult<Unstored> {
        if id.contains('\0') {
            return Ok(Unstored::default());
        }
        let may_be_spooled = self.spool.maintenance() || self.spool.holds(queue, partition);
        let delayed = if includes_delayed { self.find_delayed(queue, partition, id).await? } else { None };
        let _permit = self.inspection.scan_permit().await?;
        let (staged_at, is_cut) = self.store.find_staged(queue, partition, id, STAGED_ROWS_MAX).await?;
        let doubt = is_cut.then_some(TOO_MANY_STAGED).or(may_be_spooled.then_some(MAY_BE_SPOOLED));
        Ok(Unstored { delayed, staged_at, doubt })
    }

    /// Finds a timer that will push a message with this transaction id, and returns it with its creation time.
    async fn find_delayed(
        &self,
        queue: QueueName<&str>,
        partition: &str,
        id: &str,
    ) -> BrokerResult<Option<(DateTime<Utc>, DelayedJob)>> {
        let [name, partition, id] = [queue.name, partition, id].map(|text| Some(text.to_owned()));
        let mut search = JobSearch {
            tenant: queue.tenant,
            queue: name,
            partition,
            id,
            limit: 1,
            rows_max: TIMER_PAGE_ROWS,
            ..JobSearch::default()
        };
        loop {
            let _permit = self.inspection.scan_permit().await?;
            let mut page = self.store.scan_delayed(&search).await?;
            match (page.found.pop(), page.next) {
                (None, Some(next)) => search.from = next,
                (found, _) => return Ok(found.map(|(copy, timer)| (copy.created_at, timer))),
            }
        }
    }
}
