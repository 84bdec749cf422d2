//! Tests of the deduplication hash cache.

use proptest::prelude::*;

use crate::broker::messages::hash_cache::*;
use crate::store::messages::hashes::{HashesRead, HashesSince, StoredHashes};
use crate::store::messages::partitions::LockedPartition;

const P: PartitionId = PartitionId(1);

fn hash(text: &str) -> TransactionHash {
    TransactionHash::of(text)
}

fn found(memory: &DedupMemory, text: &str) -> Vec<i64> {
    memory.candidates(P, hash(text)).map(|o| o.0).collect()
}

fn seconds(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

fn run(base: i64, ids: &[&str]) -> StoredHashes {
    let hashes = ids.iter().map(|id| hash(id)).collect();
    StoredHashes { partition: P, base_offset: Offset(base), age: Duration::ZERO, hashes, is_dated: false }
}

/// Builds a locked partition row. `last` is its last offset, and `written` is the time of its last write in seconds.
fn locked(last: i64, written: i64) -> LockedPartition {
    let at = at(written);
    LockedPartition { window_seconds: 60, last_write_at: at, read_at: at, ..LockedPartition::for_test(last) }
}

fn at(second: i64) -> DateTime<Utc> {
    DateTime::from_timestamp(1_000_000 + second, 0).unwrap()
}

/// Caches the transaction ids `ids`, starting at offset `base`. They are not UUIDv7, so they contain no timestamp.
fn add(memory: &mut DedupMemory, base: i64, ids: &[&str], now: Instant) {
    let hashes: Vec<_> = ids.iter().map(|id| hash(id)).collect();
    memory.add((P, Offset(base)), &hashes, IdTimestamps::Unbounded, at(0), now);
}

/// Returns what the cache must still read from the database: the first offset, and the time span in seconds.
fn gap(memory: &mut DedupMemory, last: i64, back: u64, now: Instant) -> Option<(i64, u64)> {
    let read = memory.gap(&locked(last, 0), seconds(back), now)?.read;
    Some((read.span.first.0, (at(0) - CLOCK_SLACK - read.since).num_seconds().unsigned_abs()))
}

fn fill(memory: &mut DedupMemory, last: i64, back: u64, read: &[StoredHashes], now: Instant) {
    let gap = memory.gap(&locked(last, 0), seconds(back), now).unwrap();
    let start = read.first().map_or(Offset(last + 1), |row| row.base_offset);
    // Rows that the read has skipped are 100 seconds old.
    let earlier_at = Some(at(if start > gap.read.span.first { -100 } else { 0 }));
    memory.fill(&gap, &HashesRead { offsets: start..Offset(last + 1), earlier_at, rows: read.to_vec() }, now);
}

/// Models the database's response. `log` holds each row with its commit time.
fn read_from(log: &[(StoredHashes, DateTime<Utc>)], read: HashesSince) -> HashesRead {
    let log = &log[..log.partition_point(|(row, _)| row.base_offset <= read.span.last)];
    let (earlier, rows) =
        log.split_at(log.partition_point(|(row, at)| row.base_offset < read.span.first || *at < read.since));
    let start = rows.first().map_or(read.span.last.next(), |(row, _)| row.base_offset);
    let end = log.last().map_or(start, |(row, _)| Offset(row.base_offset.0 + row.hashes.len() as i64));
    let rows = rows.iter().filter(|(row, at)| !row.is_dated || *at >= read.dated_since).map(|(row, _)| row.clone());
    HashesRead { offsets: start..end, earlier_at: earlier.last().map(|(_, at)| *at), rows: rows.collect() }
}

/// The constant `PARTITION_BYTES` estimates the memory of one cached partition. It must cover a `PartitionHashes` and
/// its entry in the map.
#[test]
fn a_partition_is_small() {
    assert_eq!(size_of::<PartitionHashes>(), 112);
}

#[test]
fn the_window_is_read_once_and_then_only_gaps_are_read() {
    let now = Instant::now();
    let mut memory = DedupMemory::new(&DedupBudget::new(1 << 20));
    fill(&mut memory, 4, 60, &[run(3, &["a", "b"])], now);
    assert_eq!(gap(&mut memory, 4, 60, now), None);
    assert_eq!((found(&memory, "b"), found(&memory, "c")), (vec![4], vec![]));
    // Another broker has stored two more messages.
    assert_eq!(gap(&mut memory, 6, 60, now), Some((5, 60)));
    fill(&mut memory, 6, 60, &[run(5, &["c", "d"])], now);
    assert_eq!(gap(&mut memory, 6, 60, now), None);
    assert_eq!(found(&memory, "c"), [5]);
    // Another broker has stored offset 7, so the cache has a gap there when this broker stores offset 8.
    add(&mut memory, 8, &["f"], now);
    assert_eq!(gap(&mut memory, 8, 60, now), Some((7, 60)));
}

#[test]
fn a_read_that_failed_leaves_no_trace() {
    let now = Instant::now();
    let mut memory = DedupMemory::new(&DedupBudget::new(1 << 20));
    for _ in 0..2 {
        assert_eq!(gap(&mut memory, 4, 60, now), Some((0, 60)));
    }
    fill(&mut memory, 4, 60, &[run(4, &["a"])], now);
    for _ in 0..2 {
        assert_eq!(gap(&mut memory, 9, 60, now), Some((5, 60)));
    }
}

#[test]
fn a_wider_window_reads_only_the_older_rows_that_it_includes() {
    let now = Instant::now();
    let mut memory = DedupMemory::new(&DedupBudget::new(1 << 20));
    fill(&mut memory, 9, 60, &[run(9, &["a"])], now);
    assert_eq!((gap(&mut memory, 9, 30, now), gap(&mut memory, 9, 99, now)), (None, None));
    let older = memory.gap(&locked(9, 0), seconds(100), now).unwrap();
    assert_eq!((older.side, older.read.span.first, older.read.span.last), (Side::Older, Offset(0), Offset(8)));
    // Offsets 10 and 11 expired without being read, so a wider window must read them.
    fill(&mut memory, 12, 10, &[run(12, &["b"])], now);
    assert_eq!(gap(&mut memory, 12, 10, now), None);
    assert_eq!(memory.gap(&locked(12, 0), seconds(100), now).unwrap().read.span.last, Offset(11));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(16))]
    #[test]
    fn every_row_in_the_window_is_cached_or_reported_as_uncovered(
        budget in 0..1_000_000_usize,
        writes in prop::collection::vec((1..4096_i64, 0..20_i64, 1..300_u64, 0..8_u8), 1..40),
    ) {
        let (mut memory, begun) = (DedupMemory::new(&DedupBudget::new(budget)), Instant::now());
        let (mut log, mut next, mut clock) = (Vec::<(StoredHashes, DateTime<Utc>)>::new(), 0, 0);
        for (count, pause, lookback, writer) in writes {
            let locked = LockedPartition { read_at: at(clock + pause), ..locked(next - 1, clock) };
            clock += pause;
            let (now, lookback) = (begun + seconds(clock.unsigned_abs()), seconds(lookback));
            let hashes: Vec<_> = (next..next + count).map(|offset| hash(&offset.to_string())).collect();
            if writer == 0 {
                memory.forget(P);
            } else if writer > 3 {
                while let Some(gap) = memory.gap(&locked, lookback, now) {
                    memory.fill(&gap, &read_from(&log, gap.read), now);
                }
                let searched = memory.uncovered(&locked, lookback).map_or(Offset::NONE, |rows| rows.span.last);
                for (row, _) in log.iter().filter(|(row, at)| *at >= locked.since(lookback) && row.base_offset > searched) {
                    prop_assert!(memory.candidates(P, row.hashes[0]).any(|offset| offset == row.base_offset));
                }
                memory.add((P, Offset(next)), &hashes, IdTimestamps::Unbounded, at(clock), now);
                memory.trim(now);
                prop_assert!(memory.bytes() <= budget);
            }
            log.push((StoredHashes { hashes, ..run(next, &[]) }, at(clock)));
            next += count;
        }
    }
}

#[test]
fn a_new_generation_or_a_shorter_log_resets_the_cache() {
    let now = Instant::now();
    let mut memory = DedupMemory::new(&DedupBudget::new(1 << 20));
    memory.validate(1, 1, None);
    fill(&mut memory, 4, 60, &[run(4, &["a"])], now);
    memory.validate(1, 1, None);
    assert_eq!(gap(&mut memory, 4, 60, now), None);
    assert_eq!(gap(&mut memory, 3, 60, now), Some((0, 60)));
    // The database restarted while the connection was being opened, so the cache cannot trust what was read on it.
    for (before, since) in [(1, 2), (2, 2)] {
        memory.validate(before, since, None);
        assert_eq!((gap(&mut memory, 4, 60, now), memory.bytes()), (Some((0, 60)), 0));
        fill(&mut memory, 4, 60, &[run(4, &["a"])], now);
    }
    memory.validate(2, 2, None);
    assert_eq!(gap(&mut memory, 4, 60, now), None);
}

#[test]
fn setting_the_database_clock_back_resets_the_cache() {
    let now = Instant::now();
    let mut memory = DedupMemory::new(&DedupBudget::new(1 << 20));
    memory.validate(1, 1, Some(at(7200)));
    // While the database's clock is ahead, all messages appear to be outside the deduplication window.
    fill(&mut memory, 4, 60, &[], now);
    for clock in [Some(at(7201)), Some(at(7180)), None] {
        memory.validate(1, 1, clock);
        assert_eq!(gap(&mut memory, 4, 60, now), None);
    }
    memory.validate(1, 1, Some(at(1)));
    assert_eq!(gap(&mut memory, 4, 60, now), Some((0, 60)));
}

#[test]
fn a_repeated_key_has_a_candidate_for_each_offset() {
    let now = Instant::now() + seconds(10_000);
    let mut memory = DedupMemory::new(&DedupBudget::new(1 << 20));
    fill(&mut memory, 2, 60, &[run(0, &["a", "b", "a"])], now);
    let sorted = |memory: &DedupMemory| {
        let mut found = found(memory, "a");
        found.sort_unstable();
        found
    };
    assert_eq!((sorted(&memory), found(&memory, "b")), (vec![0, 2], vec![1]));
    let later = now + seconds(100);
    assert_eq!(gap(&mut memory, 2, 60, later), None);
    add(&mut memory, 3, &["a"], later);
    assert_eq!(sorted(&memory), [0, 2, 3], "in both generations");
}

#[test]
fn rotation_never_drops_what_the_window_still_holds() {
    let mut now = Instant::now() + Duration::from_secs(10_000);
    let mut memory = DedupMemory::new(&DedupBudget::new(1 << 20));
    let mut stored: Vec<(Instant, String)> = Vec::new();
    for n in 0..400_i64 {
        now += Duration::from_secs(7);
        assert!(memory.covers(&locked(n - 1, 7 * n), seconds(60), now), "{n}");
        let text = format!("t{n}");
        add(&mut memory, n, &[&text], now);
        stored.push((now, text));
        for (at, text) in stored.iter().filter(|(at, _)| now - *at <= Duration::from_secs(60)) {
            assert_eq!(found(&memory, text).len(), 1, "{text} stored {:?} ago", now - *at);
        }
    }
    assert!(memory.entries < 40, "{} ids kept", memory.entries);
}

#[test]
fn evicted_and_expired_partitions_are_read_again() {
    let now = Instant::now();
    let mut memory = DedupMemory::new(&DedupBudget::new(10 * PARTITION_BYTES));
    for id in 0..100 {
        memory.start(PartitionId(id), seconds(60), now);
    }
    memory.trim(now);
    assert!(memory.bytes() <= 10 * PARTITION_BYTES);
    memory.trim(now + Duration::from_secs(1000));
    assert_eq!((memory.bytes(), memory.partitions.len(), memory.budget.used()), (0, 0, 0));
    assert_eq!(gap(&mut memory, 0, 60, now), Some((0, 60)));
}

#[test]
fn caches_share_one_budget_and_each_keeps_an_equal_share() {
    let now = Instant::now();
    let budget = DedupBudget::new(20 * PARTITION_BYTES);
    let (mut large, mut small) = (DedupMemory::new(&budget), DedupMemory::new(&budget));
    for id in 0..16 {
        large.start(PartitionId(id), seconds(60), now);
    }
    large.trim(now);
    assert_eq!(large.partitions.len(), 16, "more than half, while nobody else needs it");
    for id in 0..9 {
        small.start(PartitionId(id), seconds(60), now);
    }
    small.trim(now);
    assert_eq!(small.partitions.len(), 9);
    large.trim(now);
    assert_eq!((large.partitions.len(), budget.used()), (11, 20 * PARTITION_BYTES));
    drop(large);
    assert_eq!(budget.used(), 9 * PARTITION_BYTES);
}

/// One step of the randomized test.
#[derive(Clone, Debug)]
enum Step {
    /// Advances the broker's clock.
    Wait(u64),
    /// Stores a message, through this broker if `here` is set. `made` is the age in seconds of its UUIDv7 transaction
    /// id, or `None` if the id has no timestamp.
    Store { here: bool, made: Option<i64> },
    /// Evicts the partition from the cache, as if the cache were full.
    Evict,
}

proptest! {
    /// Deduplication must find every transaction id in its window. Each id must either be cached, or be an old UUIDv7
    /// whose timestamp lets the broker find it in the database.
    #[test]
    fn a_stored_key_is_a_candidate_or_is_searched_by_its_timestamp(steps in prop::collection::vec(prop_oneof![
        (1..50_u64).prop_map(Step::Wait),
        (any::<bool>(), prop::option::of(-15..40_i64)).prop_map(|(here, made)| Step::Store { here, made }),
        (any::<bool>(), Just(Some(0))).prop_map(|(here, made)| Step::Store { here, made }),
        Just(Step::Evict),
    ], 1..120)) {
        let (start, window) = (Instant::now(), seconds(200));
        let mut memory = DedupMemory::new(&DedupBudget::new(1 << 20));
        // Each entry holds a message's transaction id, the timestamp in that id, and the time when it was stored.
        let mut log: Vec<(String, Option<i64>, i64)> = Vec::new();
        let mut clock = 0_i64;
        for step in steps {
            let now = start + seconds(clock as u64);
            match step {
                Step::Wait(time) => clock += time as i64,
                Step::Evict => memory.forget(P),
                Step::Store { here, made } => {
                    let made = made.map(|before| clock - before);
                    let (text, next) = (format!("m{}", log.len()), log.len() as i64);
                    let written = log.last().map_or(0, |(.., stored)| *stored);
                    let locked = LockedPartition { read_at: at(clock), ..locked(next - 1, written) };
                    if here {
                        while let Some(gap) = memory.gap(&locked, window, now) {
                            let rows: Vec<_> = (0..).zip(&log).map(|(offset, (text, made, stored))| {
                                let is_dated = IdTimestamps::Empty.and(made.map(at)).is_close_to(at(*stored));
                                (StoredHashes { is_dated, ..run(offset, &[text.as_str()]) }, at(*stored))
                            }).collect();
                            memory.fill(&gap, &read_from(&rows, gap.read), now);
                        }
                        for (offset, (text, made, _)) in (0..).zip(&log).filter(|(_, (.., stored))| *stored >= clock - 200) {
                            let is_looked_for = made.is_some_and(|made| at(made) - IdTimestamps::SLACK <= memory.dated_since(P));
                            prop_assert!(is_looked_for || found(&memory, text).contains(&offset), "{offset} at {clock}: {log:?}");
                        }
                        memory.add((P, Offset(next)), &[hash(&text)], IdTimestamps::Empty.and(made.map(at)), at(clock), now);
                        memory.trim(now);
                    }
                    log.push((text, made, clock));
                }
            }
        }
    }
}

/// With UUIDv7 transaction ids, the cache does not grow with the length of the deduplication window.
#[test]
fn dated_keys_are_cached_only_briefly() {
    let mut now = Instant::now();
    let mut memory = DedupMemory::new(&DedupBudget::new(1 << 30));
    assert!(memory.gap(&locked(-1, 0), seconds(3600), now).is_none());
    for n in 0..1000 {
        now += seconds(1);
        memory.add((P, Offset(n)), &[hash(&n.to_string())], IdTimestamps::Empty.and(Some(at(n))), at(n), now);
        memory.trim(now);
        assert!(at(n) - IdTimestamps::SLACK > memory.dated_since(P), "what is made now is new");
    }
    assert!(memory.recent.len() <= 62 && memory.entries == 0, "{}", memory.recent.len());
}

/// A producer that lags behind pushes messages whose UUIDv7 transaction ids are minutes old. The cache keeps such ids
/// for the whole deduplication window, so the broker need not search the database for them.
#[test]
fn a_relay_that_is_behind_reads_nothing_of_what_was_stored_meanwhile() {
    const OTHER: PartitionId = PartitionId(2);
    let (mut now, window) = (Instant::now(), seconds(3600));
    let mut memory = DedupMemory::new(&DedupBudget::new(1 << 30));
    memory.start(P, window, now);
    memory.start(OTHER, window, now);
    for n in 0..200 {
        now += seconds(1);
        let (id, made) = (n.to_string(), at(n - 300));
        if n % 2 == 0 {
            memory.add((P, Offset(n)), &[hash(&id)], IdTimestamps::Empty.and(Some(made)), at(n), now);
        } else {
            // This message is stored through another broker.
            let gap = memory.gap(&locked(n, n), window, now).unwrap();
            memory.fill(&gap, &read_from(&[(run(n, &[id.as_str()]), at(n))], gap.read), now);
        }
        memory.add((OTHER, Offset(n)), &[hash(&id)], IdTimestamps::Empty.and(Some(at(n))), at(n), now);
        memory.trim(now);
        assert!(made - IdTimestamps::SLACK > memory.dated_since(P), "{n}");
    }
    assert!(memory.dated_since(OTHER) > at(100));
}

#[test]
fn an_outdated_partition_row_does_not_make_evicted_keys_look_expired() {
    let now = Instant::now();
    let mut memory = DedupMemory::new(&DedupBudget::new(1 << 20));
    memory.start(P, seconds(60), now);
    add(&mut memory, 0, &["a", "b"], now);
    assert!(!memory.covers(&locked(0, -1000), seconds(60), now + seconds(100)));
    memory.evict_from(P);
    assert!(memory.uncovered(&locked(1, 0), seconds(60)).is_some());
}

fn hashes(offsets: std::ops::Range<i64>) -> Vec<TransactionHash> {
    offsets.map(|offset| hash(&offset.to_string())).collect()
}

#[test]
fn a_full_cache_drops_dated_keys_in_small_steps() {
    let (mut memory, now) = (DedupMemory::new(&DedupBudget::new(1 << 20)), Instant::now());
    memory.start(P, seconds(60), now);
    for n in 0..400 {
        let made = IdTimestamps::Empty.and(Some(at(n)));
        memory.add((P, Offset(n * 500)), &hashes(n * 500..(n + 1) * 500), made, at(n), now);
        memory.trim(now);
        if n >= 100 {
            assert!((800_000..=1 << 20).contains(&memory.bytes()), "{}", memory.bytes());
            let oldest = ((memory.dated_since(P) - at(0)).num_seconds() + 1) * 500;
            assert_eq!(found(&memory, &oldest.to_string()), [oldest]);
        }
    }
}

#[test]
fn a_partition_with_one_block_keeps_its_newer_half() {
    let (mut memory, now) = (DedupMemory::new(&DedupBudget::new(1500 * ENTRY_BYTES)), Instant::now());
    memory.start(P, seconds(60), now);
    memory.add((P, Offset(0)), &hashes(0..2000), IdTimestamps::Unbounded, at(0), now);
    memory.trim(now);
    assert_eq!((memory.entries, found(&memory, "1000")), (1000, vec![1000]));
    assert_eq!(memory.uncovered(&locked(1999, 0), seconds(60)).unwrap().span.last, Offset(999));
}

#[test]
fn a_long_window_does_not_delay_the_expiry_of_other_partitions() {
    let (mut memory, now) = (DedupMemory::new(&DedupBudget::new(1 << 20)), Instant::now());
    memory.start(PartitionId(2), seconds(3600), now);
    memory.start(P, seconds(60), now);
    memory.trim(now + seconds(125));
    assert_eq!(memory.bytes(), PARTITION_BYTES);
}

#[test]
fn a_large_cache_expires_in_steps() {
    let (mut memory, now) = (DedupMemory::new(&DedupBudget::new(1 << 30)), Instant::now());
    for id in 0..2 * SWEPT_PER_SECOND as i64 {
        memory.start(PartitionId(id), seconds(if id % 2 == 0 { 60 } else { 3600 }), now);
    }
    for (second, left) in [(125, 3), (125, 3), (126, 2), (127, 2)] {
        memory.trim(now + seconds(second));
        assert_eq!(memory.partitions.len(), left * SWEPT_PER_SECOND / 2);
    }
}

#[test]
fn the_cache_has_a_constant_size_at_a_constant_rate() {
    let (mut memory, begun) = (DedupMemory::new(&DedupBudget::new(1 << 30)), Instant::now());
    for n in 0..600_i64 {
        let now = begun + seconds(n.unsigned_abs());
        for id in (0..100).map(PartitionId) {
            assert!(memory.covers(&LockedPartition { id, ..locked(n - 1, n) }, seconds(60), now));
            memory.add((id, Offset(n)), &hashes(n..n + 1), IdTimestamps::Unbounded, at(n), now);
        }
        memory.trim(now);
        assert!(n < 300 || (13_200..14_200).contains(&memory.entries), "{} at {n}", memory.entries);
    }
}

#[test]
fn lent_partitions_come_back_unless_either_cache_was_cleared() {
    for (own_generation, lent_generation) in [(0, 0), (1, 0), (0, 1)] {
        let (mut memory, now) = (DedupMemory::new(&DedupBudget::new(1 << 20)), Instant::now());
        let dated = IdTimestamps::Empty.and(Some(at(0)));
        memory.start(P, seconds(60), now);
        add(&mut memory, 0, &["0"], now);
        memory.add((P, Offset(1)), &hashes(1..3), dated, at(0), now);
        let mut lent = memory.lend(&[(P, &hashes(0..2))], now);
        assert!(!memory.covers(&locked(2, 0), seconds(60), now));
        assert_eq!((found(&lent, "0"), found(&lent, "1")), (vec![0], vec![1]));
        lent.add((P, Offset(3)), &hashes(3..4), dated, at(0), now);
        memory.validate(own_generation, own_generation, None);
        lent.validate(lent_generation, lent_generation, None);
        memory.take_back(lent, now);
        assert_eq!(memory.generation(), own_generation + lent_generation);
        let is_kept = memory.generation() == 0;
        assert_eq!(memory.covers(&locked(3, 0), seconds(60), now), is_kept);
        assert!((0..4).all(|offset| (found(&memory, &offset.to_string()) == [offset]) == is_kept));
    }
}
