//! Computes what a seek (moving a consumer group to a new position) would do, without changing any cursor.

use crate::ids::{GroupId, QueueId};
use crate::store::Store;
use crate::store::admin::seeks::{SeekTo, Unread, first_page, page_after};
use crate::store::error::{StoreResult, Timed};
use crate::store::statement::sql_file;

/// What moving a consumer group's cursors would change, summed over the partitions that were examined.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, sqlx::FromRow)]
pub struct SeekPreview {
    pub partitions: i64,
    /// Messages that the group has completed and would receive again.
    pub again: i64,
    /// Messages that the group has not completed and would skip.
    pub skipped: i64,
    /// Live leases that the seek would release.
    pub leases: i64,
    /// Those of them that a seek would also release if it only rewinds.
    rewound_leases: i64,
    /// Uncompleted messages before the target that a seek keeps if it only rewinds.
    pub unread: i64,
    /// Dead letters that a seek deletes if it only rewinds, because the group would receive their messages again.
    pub letters: i64,
    /// Whether the queue may have more partitions than were examined.
    #[sqlx(default)]
    pub is_cut: bool,
}

impl SeekPreview {
    /// Narrows the preview, which is computed for a seek that skips, to the given kind of seek.
    pub fn with(self, unread: Unread) -> SeekPreview {
        match unread {
            Unread::Skip => SeekPreview { unread: 0, letters: 0, ..self },
            Unread::Keep => SeekPreview { skipped: 0, leases: self.rewound_leases, ..self },
        }
    }
}

impl Store {
    /// Counts the messages that a seek to `to` would repeat or skip. Stops after about `partitions_max` partitions.
    /// Returns `None` if no partition matches.
    pub async fn preview_seek(
        &self,
        queue: QueueId,
        partition: Option<&str>,
        group: Option<GroupId>,
        to: SeekTo,
        partitions_max: i64,
    ) -> StoreResult<Option<SeekPreview>> {
        let (at, offset) = to.parameters();
        let mut tx = self.pool.begin().timed("seek").await?;
        let (mut page, mut last) = first_page(&mut tx, queue, partition).await?;
        let mut sums = SeekPreview::default();
        while !page.is_empty() {
            let step: SeekPreview = sqlx::query_as(sql_file!("preview_seek"))
                .bind(&page)
                .bind(group.map(|group| group.0))
                .bind(at)
                .bind(offset)
                .fetch_one(&mut *tx)
                .timed("seek")
                .await?;
            sums.partitions += step.partitions;
            sums.again += step.again;
            sums.skipped += step.skipped;
            sums.leases += step.leases;
            sums.rewound_leases += step.rewound_leases;
            sums.unread += step.unread;
            sums.letters += step.letters;
            if last.is_none() {
                break;
            }
            if sums.partitions >= partitions_max {
                sums.is_cut = true;
                break;
            }
            (page, last) = page_after(&mut tx, queue, last.as_deref()).await?;
        }
        tx.commit().timed("seek").await?;
        Ok((sums.partitions > 0).then_some(sums))
    }
}
