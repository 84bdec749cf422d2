//! Reads what is stored at the end of a history, both from the tables and through a new consumer group.

use std::collections::BTreeMap;

use super::plan::{Operation, Plan};
use super::story::Moment;
use crate::harness::{Client, Database, Message, PATIENCE, Pop, Popped, eventually_some};

/// A partition and its stored messages at the end of a history.
pub struct Lane {
    /// The `partitionId` in messages and acks.
    pub id: String,
    pub queue: usize,
    pub partition: usize,
    /// Offset of the first message.
    pub first: i64,
    pub messages: Vec<Stored>,
}

/// One stored message.
pub struct Stored {
    pub n: u64,
    pub id: String,
    pub key: String,
    /// `createdAt` as it was delivered.
    pub created_at: String,
    pub committed: Moment,
    /// Whether its payload is stored unencrypted.
    pub is_plain: bool,
}

/// A segment, with the offset bounds of its partition.
#[derive(sqlx::FromRow)]
struct Segment {
    queue: String,
    partition: String,
    base_offset: i64,
    message_count: i32,
    committed: i64,
    hashes: Option<i32>,
    last_offset: i64,
    log_start: i64,
}

/// Reads the messages of every partition, and adds any inconsistency in its rows to `wrong` (invariant I7).
pub async fn read(plan: &Plan, db: &Database, client: &Client, wrong: &mut Vec<String>) -> Vec<Lane> {
    let segments: Vec<Segment> = sqlx::query_as(
        "SELECT q.name AS queue, p.name AS partition, s.base_offset, s.message_count, p.last_offset, p.log_start,
                (extract(epoch FROM s.created_at) * 1000000)::int8 AS committed, octet_length(t.hashes) / 16 AS hashes
           FROM queen.log_segments s JOIN queen.log_partitions p ON p.id = s.partition_id
           JOIN queen.queues q ON q.id = p.queue_id
           LEFT JOIN queen.log_txns t ON t.partition_id = s.partition_id AND t.base_offset = s.base_offset
          WHERE q.name = ANY ($1) ORDER BY p.id, s.base_offset",
    )
    .bind(plan.all_queues())
    .fetch_all(&db.pool)
    .await
    .unwrap();
    let mut by_partition: BTreeMap<(String, String), Vec<Segment>> = BTreeMap::new();
    for segment in segments {
        by_partition.entry((segment.queue.clone(), segment.partition.clone())).or_default().push(segment);
    }
    let sealed = match plan.operations.contains(&Operation::Encrypt) {
        true => Some(sealed(plan, client).await),
        false => None,
    };
    let mut lanes = Vec::new();
    for ((queue, partition), segments) in by_partition {
        let place = format!("{queue}/{partition}");
        let mut committed = Vec::new();
        let first = segments[0].base_offset;
        let mut next = first;
        for segment in &segments {
            if segment.base_offset != next {
                wrong.push(format!("I7: {place} has a gap at offset {next}: {} follows", segment.base_offset));
            }
            if segment.hashes.is_some_and(|hashes| hashes != segment.message_count) {
                wrong.push(format!("I7: {place} has other hashes than messages at offset {next}"));
            }
            if committed.last().is_some_and(|last| *last > segment.committed) {
                wrong.push(format!("I7: {place} goes back in time at offset {next}"));
            }
            next = segment.base_offset + i64::from(segment.message_count);
            committed.extend(vec![segment.committed; segment.message_count as usize]);
        }
        if next != segments[0].last_offset + 1 || first < segments[0].log_start {
            wrong.push(format!("I7: the log of {place} is not what its allocator says"));
        }
        // Each attempt uses a new group, because a failed pop may have taken a lease.
        let popped: Popped = eventually_some(PATIENCE, async || {
            let pop = Pop::partition(&queue, &partition).group(&uuid::Uuid::new_v4().to_string()).all().batch(10_000);
            let reply = client.pop_reply(&pop).await;
            match reply.status {
                200 => Some(reply.decode()),
                204 => Some(Popped::default()),
                _ => None,
            }
        })
        .await;
        let (read, stored) = (popped.messages.len(), committed.len());
        if read != stored {
            wrong.push(format!("I11: a new group gets {read} of {stored} messages of {place}"));
        }
        for message in &popped.messages {
            if sealed.as_ref().is_some_and(|sealed| !sealed.contains_key(&message.id)) {
                wrong.push(format!("the list of messages lacks {} of {place}", message.data));
            }
        }
        let id = popped.partition_id.clone();
        let with_time = popped.messages.into_iter().zip(committed);
        let stored = |(message, committed): (Message, Moment)| Stored {
            n: message.data.as_u64().unwrap(),
            id: message.id.clone(),
            key: message.transaction_id,
            created_at: message.created_at,
            committed,
            is_plain: sealed.as_ref().is_none_or(|sealed| sealed.get(&message.id) == Some(&false)),
        };
        let messages = with_time.map(stored).collect();
        let queue = (0..plan.queues).find(|nth| plan.queue(*nth) == queue).unwrap();
        let partition = partition[1..].parse().unwrap();
        lanes.push(Lane { id, queue, partition, first, messages });
    }
    lanes
}

/// Whether each message is encrypted, by its id.
async fn sealed(plan: &Plan, client: &Client) -> BTreeMap<String, bool> {
    let mut all = BTreeMap::new();
    for queue in plan.all_queues() {
        let listed = client.get(&format!("/api/v1/messages?queue={queue}&limit=1000")).await.expect(200).json();
        let rows = listed["messages"].as_array().into_iter().flatten();
        all.extend(rows.filter_map(|row| Some((row["id"].as_str()?.to_owned(), row["isEncrypted"] == true))));
    }
    all
}
