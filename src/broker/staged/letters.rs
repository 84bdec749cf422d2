//! Stores the dead letters that calls of the SQL function `queen.ack` have produced. The background task does this, and
//! so does a request for dead letters, which must include those that are already committed.
//!
//! `queen.ack` saves a copy of the segment, because retention might delete the original first. The staged row's id
//! holds the time of the ack, which orders replays.

use std::time::{Duration, Instant};

use uuid::Uuid;

use crate::broker::ack::outcome::{LetterSpace, letter_of};
use crate::broker::ack::statements::LETTER_COPIES;
use crate::broker::activity::counters::Activity;
use crate::broker::activity::totals::Count;
use crate::broker::concurrency::memory::{Memory, Purpose};
use crate::broker::error::{BrokerError, BrokerResult};
use crate::broker::messages::encryption::Encryption;
use crate::ids::TenantId;
use crate::store::Store;
use crate::store::cursors::acks::letters::FiledLetter;
use crate::store::staged::letters::LETTERS_MAX;

/// A request starts no further page of staged dead letters after this time.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// The most segment bytes whose dead letters share a statement.
const BYTES_MAX: usize = 2 << 20;

#[derive(Clone, Copy, Debug)]
pub(in crate::broker) struct StagedLetters<'a> {
    pub store: &'a Store,
    pub encryption: &'a Encryption,
    pub memory: &'a Memory,
    pub activity: &'a Activity,
}

impl StagedLetters<'_> {
    /// Stores the staged dead letters of a tenant, or of one of its queues. Call this before a replay or deletion.
    pub async fn store_all(self, tenant: TenantId, queue: Option<&str>) -> BrokerResult<()> {
        let (begun, mut after) = (Instant::now(), Uuid::nil());
        while let Some(last) = Box::pin(self.store_page(Some(tenant), queue, after)).await? {
            if begun.elapsed() > REQUEST_TIMEOUT {
                return Err(BrokerError::overloaded("dead letters from queen.ack are still being stored", 5));
            }
            after = last;
        }
        Ok(())
    }

    /// Like [`Self::store_all`], but only logs errors, so that reads still work on a read-only database.
    pub async fn store_before_read(self, tenant: TenantId, queue: Option<&str>) {
        if let Err(error) = self.store_all(tenant, queue).await {
            tracing::debug!(%error, "could not store the dead letters from queen.ack before a read");
        }
    }

    /// Stores the page of dead letters that follows the id `after`, and returns its last id if more may follow. A letter
    /// that the database rejects stays staged, and does not hold up the others.
    pub(super) async fn store_page(
        self,
        tenant: Option<TenantId>,
        queue: Option<&str>,
        after: Uuid,
    ) -> BrokerResult<Option<Uuid>> {
        let page = self.store.staged_letters(tenant, queue, after).await?;
        let (mut rest, mut letters_max) = (page.as_slice(), LETTERS_MAX);
        while let Some((id, _)) = rest.first() {
            let (letters, later) = rest.split_at(count_that_fit(rest).clamp(1, letters_max));
            match self.store_together(letters).await {
                Err(BrokerError::Failed(_) | BrokerError::Fenced(_)) if letters.len() > 1 => {
                    letters_max = 1;
                    continue;
                }
                Err(BrokerError::Failed(error)) => {
                    tracing::warn!(error, %id, "could not store a dead letter from queen.ack; will retry");
                }
                stored => stored?,
            }
            rest = later;
        }
        Ok(page.get(LETTERS_MAX - 1).map(|(id, _)| *id))
    }

    async fn store_together(self, listed: &[(Uuid, usize)]) -> BrokerResult<()> {
        let (ids, sizes): (Vec<Uuid>, Vec<usize>) = listed.iter().copied().unzip();
        let _held = self.memory.take(Purpose::Ack, LETTER_COPIES * sizes.iter().sum::<usize>()).await?;
        let mut letters = Vec::new();
        for staged in self.store.read_staged_letters(&ids).await? {
            let (id, partition, retry_count) = (staged.id, staged.partition, staged.retry_count);
            match letter_of(
                LetterSpace::Reserved,
                self.encryption,
                &staged.source,
                partition,
                staged.offset,
                &staged.group_name,
                &staged.reason,
            ) {
                Ok(letter) => letters.push((id, FiledLetter { partition, retry_count, letter })),
                Err(error) => {
                    tracing::error!(%error, %id, "could not decode a message that queen.ack sent to the dead-letter queue")
                }
            }
        }
        if letters.is_empty() {
            return Ok(());
        }
        for (queue, group) in self.store.file_staged_letters(&letters).await? {
            match group {
                Some(group) => self.activity.dead_lettered(group, 1),
                None => self.activity.count(Count::DeadLetters, 1),
            }
            self.activity.touched(queue);
        }
        Ok(())
    }
}

/// How many of the first letters stay within [`BYTES_MAX`] together.
fn count_that_fit(listed: &[(Uuid, usize)]) -> usize {
    let totals = listed.iter().scan(0, |total, (_, bytes)| {
        *total += bytes;
        Some(*total)
    });
    totals.take_while(|total: &usize| *total <= BYTES_MAX).count()
}
