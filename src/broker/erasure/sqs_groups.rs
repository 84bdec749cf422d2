//! Finds the partition of a message that was sent to a standard SQS queue with a `MessageGroupId`.
//!
//! A request to remove such a message may name the default partition instead of its group.

use super::message::{READ_BYTES_MAX, damaged};
use super::placeholders::Wanted;
use super::{Eraser, Extent};
use crate::broker::concurrency::long_work;
use crate::broker::concurrency::memory::Purpose;
use crate::broker::error::BrokerResult;
use crate::broker::messages::headers::SEND;
use crate::broker::messages::segment::Frames;
use crate::ids::{DEFAULT_PARTITION, Offset, PartitionId, QueueId, QueueName};
use crate::store::messages::segments::SegmentKey;

impl Eraser {
    /// Returns the partition and the id of the message, if `extent` names such a message in the default partition.
    pub(super) async fn find_in_sqs_groups<'a>(
        &self,
        queue: QueueName<&str>,
        extent: Extent<'a>,
    ) -> BrokerResult<Option<(String, &'a str)>> {
        let Extent::Message(DEFAULT_PARTITION, id) = extent else { return Ok(None) };
        let Some(row) = self.queues.find(queue).await? else { return Ok(None) };
        let wanted = Wanted::new(id);
        if wanted.uuid.is_none() || row.profile.0.as_ref().is_none_or(|profile| profile.fifo) {
            return Ok(None);
        }
        // Timers come first, because a message moves from there into the log.
        let partition = match self.store.partition_of_delayed(queue, id, SEND).await? {
            None => self.find_in_queue(row.id, wanted).await?,
            found => found,
        };
        Ok(partition.map(|partition| (partition, id)))
    }

    async fn find_in_queue(&self, queue: QueueId, wanted: Wanted<'_>) -> BrokerResult<Option<String>> {
        let mut after = String::new();
        loop {
            let mut page = self.store.partitions_to_search(queue, &after, wanted.text, SEND).await?;
            let Some(last) = page.last() else { return Ok(None) };
            after.clone_from(&last.name);
            page.retain(|one| one.name != DEFAULT_PARTITION);
            let filled: Vec<i64> = page.iter().filter(|one| one.has_messages).map(|one| one.id).collect();
            let found = self.find_in_partitions(filled, wanted).await?;
            if let Some(partition) = page.into_iter().find(|one| found.map_or(one.has_letter, |id| id.0 == one.id)) {
                return Ok(Some(partition.name));
            }
        }
    }

    async fn find_in_partitions(
        &self,
        mut partitions: Vec<i64>,
        wanted: Wanted<'_>,
    ) -> BrokerResult<Option<PartitionId>> {
        let mut after = Offset::NONE;
        loop {
            let page = self.store.segments_to_search(&partitions, after).await?;
            let Some(&((last_partition, last_base), _)) = page.last() else { return Ok(None) };
            let largest = page.iter().map(|(_, bytes)| *bytes).max().unwrap_or(0);
            for segments in page.chunks((READ_BYTES_MAX / largest.max(1)).max(1)) {
                if let Some(found) = self.find_in_segments(segments, wanted).await? {
                    return Ok(Some(found));
                }
            }
            partitions = partitions.into_iter().skip_while(|id| *id != last_partition.0).collect();
            after = last_base;
        }
    }

    async fn find_in_segments(
        &self,
        segments: &[(SegmentKey, usize)],
        wanted: Wanted<'_>,
    ) -> BrokerResult<Option<PartitionId>> {
        let (keys, sizes): (Vec<SegmentKey>, Vec<usize>) = segments.iter().copied().unzip();
        let bytes: usize = sizes.into_iter().sum();
        let _held = self.memory.take(Purpose::Request, 3 * bytes).await?;
        let stored = self.store.read_frames(&keys).await?;
        long_work::on_bytes(bytes, || {
            for (key, segment) in &stored {
                let is_found = Frames::open(segment).and_then(|frames| wanted.is_sqs_message_in(&frames));
                if is_found.map_err(|error| damaged(*key, &error))? {
                    return Ok(Some(key.0));
                }
            }
            Ok(None)
        })
    }
}
