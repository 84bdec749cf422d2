//! One scan of a queue for the partitions in which a consumer group has unread messages (`docs/internals/decisions/waiting.md`).
//!
//! It checks those partitions (`checker.rs`), which lists the due ones and replaces the deadlines of the others.
//!
//! Most queues fit into the first page. The scan of a *wide* queue, which does not, leaves a mark in the database, so
//! that the next scan on any broker checks only the partitions that were written since or that had a backlog.

use std::sync::Arc;
use std::time::Duration;

use roaring::RoaringTreemap;
use tokio::sync::Semaphore;

use super::checker::Checker;
use super::order::{AgeOrder, sort_by_age};
use crate::broker::error::BrokerResult;
use crate::broker::ready::index::ReadyGroup;
use crate::ids::PartitionId;
use crate::store::messages::partition_pages::{Backlog, Unscanned};
use crate::store::messages::scan_marks::{FullScan, ScanMark, ScanStart};
use crate::store::{Store, StoreResult};

/// The number of partitions that one statement checks.
pub const PAGE: u64 = 1000;
/// A group with a backlog in more partitions keeps its older mark, if it has one.
pub const PENDING_MAX: usize = 50_000;
/// If more partitions were written since the mark, the whole queue is scanned. This bounds the memory for their ids.
const WRITTEN_MAX: i64 = 250_000;
/// A routine scan ignores the mark if the last full scan is older than this for each partition of the queue. That is
/// about 300 times as long as checking a partition takes.
const FULL_SCAN_MILLIS_PER_PARTITION: u64 = 2;
/// Reading one page of the partitions' table costs about as much as checking this many partitions.
const COST_PER_TABLE_PAGE: u64 = 2;
/// A partition with unfinished messages costs about this many more, because the end of its wait is read too.
const COST_PER_PENDING: u64 = 4;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Reason {
    /// The broker has begun to track the group, and pops are waiting.
    #[default]
    First,
    /// A notification may have been lost.
    Missed,
    /// The group has consumed much since its mark. The ready index is current, and is left alone.
    NewMark,
    /// The periodic safety net, which now and then ignores the mark.
    Routine,
    /// An operator has asked for the scan, perhaps after changing rows by hand. It ignores the mark.
    Requested,
}

impl Reason {
    /// Names a scan that should find nothing new, for `regent_ready_fallback_wakeups_total`.
    fn fallback(self) -> Option<&'static str> {
        match self {
            Reason::First | Reason::Missed | Reason::NewMark => None,
            Reason::Routine => Some("routine_scan"),
            Reason::Requested => Some("requested_scan"),
        }
    }
}

/// The means by which all scans read the database.
#[derive(Debug)]
pub struct Reader {
    pub store: Store,
    pub checker: Arc<Checker>,
    /// Limits the statements that read the partitions of all queues.
    pub table_reads: Semaphore,
}

impl Reader {
    /// Runs a statement that reads the partitions of all queues. If it fails, for example by the statement timeout, the
    /// scan can do without it.
    async fn read_table<T>(&self, statement: impl Future<Output = StoreResult<T>>) -> Option<T> {
        let _permit = self.table_reads.acquire().await;
        statement.await.inspect_err(|error| tracing::debug!(%error, "could not list the written partitions")).ok()
    }
}

#[derive(Debug, Default)]
enum Step {
    #[default]
    FirstPage,
    ReadMark,
    Pages(Unscanned),
    End,
}

/// The default is the start of a first scan.
#[derive(Debug, Default)]
pub struct Scan {
    pub reason: Reason,
    step: Step,
    /// The partitions to check before the next step, from last to first.
    listed: Vec<PartitionId>,
    start: Option<ScanStart>,
    /// Set if the scan relies on a mark.
    earlier: Option<FullScan>,
    /// Whether too much was written since the mark, which is likely to happen again.
    has_outrun_mark: bool,
    has_listed_newest: bool,
    paged: u64,
    pub checked: u64,
    /// How many partitions the scan has listed for pops.
    due: usize,
    /// The partitions that were held when the scan began, and in which it has found no unread message yet. They are
    /// checked last, because a hold whose end was missed would keep the partition's next message waiting.
    unconfirmed: RoaringTreemap,
    /// The partitions with unread messages. It stops growing beyond `PENDING_MAX`.
    pending: Vec<PartitionId>,
    order: AgeOrder,
}

impl Scan {
    /// Begins a later scan, which also confirms the `held` partitions.
    pub fn repeated(reason: Reason, mut held: Vec<PartitionId>) -> Scan {
        held.sort_unstable();
        let unconfirmed = held.iter().map(|partition| partition.0.cast_unsigned()).collect();
        Scan { reason, unconfirmed, ..Scan::default() }
    }

    pub fn is_done(&self) -> bool {
        matches!(self.step, Step::End) && self.listed.is_empty() && self.unconfirmed.is_empty()
    }

    /// Takes one step. After an error, the step can be repeated.
    pub async fn advance(&mut self, reader: &Reader, group: &Arc<ReadyGroup>) -> BrokerResult<()> {
        self.read_next(reader, group).await?;
        let is_done = self.is_done();
        self.order.apply(group, is_done);
        Ok(())
    }

    async fn read_next(&mut self, reader: &Reader, group: &Arc<ReadyGroup>) -> BrokerResult<()> {
        let (store, is_first) = (&reader.store, self.reason == Reason::First);
        if let Some(page) = self.listed.rchunks(PAGE as usize).next() {
            let (checked, mut pending) = (page.len(), store.pending_among(group.id, page, is_first).await?);
            pending.reverse();
            self.found(reader, group, checked as u64, pending).await?;
            self.listed.truncate(self.listed.len() - checked);
            return Ok(());
        }
        match &self.step {
            Step::FirstPage => {
                let all = Unscanned::default();
                let mut page = store.page_partitions(group.queue, group.id, &all, PAGE as i64, is_first).await?;
                if is_first && page.scanned == PAGE {
                    // Otherwise the messages that expire next would wait until the scan reaches their names.
                    let mut oldest = store.oldest_partitions(group.queue, PAGE as i64).await?;
                    oldest.retain(|partition| page.pending.iter().all(|backlog| backlog.partition != *partition));
                    page.pending.extend(store.pending_among(group.id, &oldest, true).await?);
                }
                if page.scanned == 0 && !store.group_exists(group.id).await? {
                    group.set_gone();
                }
                self.found(reader, group, page.scanned, page.pending).await?;
                self.step = if page.scanned < PAGE { Step::End } else { Step::ReadMark };
            }
            Step::ReadMark => self.read_mark(reader, group).await?,
            Step::Pages(_) if self.should_list_newest() => {
                let newest = reader.read_table(store.partitions_written_last(group.queue, PAGE as i64)).await;
                self.listed.extend(newest.into_iter().flatten().rev());
                self.has_listed_newest = true;
            }
            Step::Pages(unscanned) => {
                let page = store.page_partitions(group.queue, group.id, unscanned, PAGE as i64, is_first).await?;
                self.found(reader, group, page.scanned, page.pending).await?;
                self.step = if page.scanned < PAGE { Step::End } else { Step::Pages(page.rest) };
                self.paged += page.scanned;
            }
            Step::End => {
                let page = self.unconfirmed.iter().take(PAGE as usize);
                let page: Vec<_> = page.map(|id| PartitionId(id.cast_signed())).collect();
                self.check(reader, group, &page).await?;
            }
        }
        Ok(())
    }

    async fn read_mark(&mut self, reader: &Reader, group: &ReadyGroup) -> BrokerResult<()> {
        let store = &reader.store;
        let (start, mark) = store.begin_scan(group.id).await?.unzip();
        // The first page was read before the start, so the new mark cannot rely on it.
        (self.start, self.step) = (start, Step::Pages(Unscanned::default()));
        self.pending.clear();
        self.due = 0;
        let Some(mark) = mark.flatten().filter(|mark| self.should_use(mark)) else { return Ok(()) };
        match reader.read_table(store.partitions_written_since(group.queue, &mark, WRITTEN_MAX)).await.flatten() {
            Some(written) => {
                (self.listed, self.earlier, self.step) = (mark.pending, Some(mark.full_scan), Step::End);
                self.listed.extend(written.into_iter().rev());
            }
            None => self.has_outrun_mark = true,
        }
        Ok(())
    }

    fn should_use(&self, mark: &ScanMark) -> bool {
        let needs_full_scan = match self.reason {
            Reason::First | Reason::Missed | Reason::NewMark => false,
            Reason::Routine => self.is_overdue(mark.full_scan),
            Reason::Requested => true,
        };
        // A queue with a small share of the table is cheaper to scan in full.
        !needs_full_scan && mark.full_scan.partitions >= self.table_cost()
    }

    fn is_overdue(&self, last: FullScan) -> bool {
        let interval = Duration::from_millis(last.partitions.saturating_mul(FULL_SCAN_MILLIS_PER_PARTITION));
        self.start.as_ref().and_then(|start| (start.at - last.at).to_std().ok()).is_none_or(|age| age >= interval)
    }

    /// Without a mark, unread messages are most likely in the partitions that were written last. Looking for those is
    /// worthwhile once the pages have cost half as much, and have given the pops little to do.
    fn should_list_newest(&self) -> bool {
        self.reason == Reason::First
            && !self.has_listed_newest
            && self.paged >= 4 * PAGE
            && self.paged + COST_PER_PENDING * self.pending.len() as u64 >= self.table_cost() / 2
            && self.due < PAGE as usize
    }

    fn table_cost(&self) -> u64 {
        self.start.as_ref().map_or(u64::MAX, |start| start.table_pages * COST_PER_TABLE_PAGE)
    }

    async fn found(
        &mut self,
        reader: &Reader,
        group: &Arc<ReadyGroup>,
        checked: u64,
        mut backlogs: Vec<Backlog>,
    ) -> BrokerResult<()> {
        let due_before = self.due;
        sort_by_age(&mut backlogs);
        let pending: Vec<PartitionId> = backlogs.iter().map(|backlog| backlog.partition).collect();
        if self.reason != Reason::NewMark {
            self.check(reader, group, &pending).await?;
        }
        if self.reason == Reason::First && self.due > due_before {
            self.order.add(&backlogs);
        }
        metrics::counter!(crate::metrics::PARTITIONS_SEEDED).increment(checked);
        self.checked += checked;
        if self.leaves_mark() {
            self.pending.extend(pending);
        }
        Ok(())
    }

    async fn check(&mut self, reader: &Reader, group: &Arc<ReadyGroup>, page: &[PartitionId]) -> BrokerResult<()> {
        self.due += reader.checker.check_scanned(&[(group, page)], self.reason.fallback()).await?;
        for partition in page {
            self.unconfirmed.remove(partition.0.cast_unsigned());
        }
        Ok(())
    }

    /// Returns the expected cost of the next scan if the queue is wide. Call this once the scan is done.
    pub fn next_cost(&self) -> Option<u64> {
        self.start.as_ref().map(|_| match self.earlier {
            Some(_) => self.checked + self.table_cost(),
            None if self.leaves_mark() && !self.has_outrun_mark => self.checked.min(PAGE + self.table_cost()),
            None => self.checked,
        })
    }

    /// A group that is never tracked for long would never get a full scan without this.
    pub fn is_full_scan_overdue(&self) -> bool {
        self.reason == Reason::First && self.earlier.is_some_and(|last| self.is_overdue(last))
    }

    fn leaves_mark(&self) -> bool {
        self.pending.len() <= PENDING_MAX
    }

    pub async fn save_mark(mut self, store: &Store, group: &ReadyGroup) {
        if let Some(start) = &self.start
            && self.leaves_mark()
        {
            self.pending.sort_unstable();
            self.pending.dedup();
            let full_scan = self.earlier.unwrap_or(FullScan { at: start.at, partitions: self.paged });
            if let Err(error) = store.save_scan_mark(group.id, start, &self.pending, full_scan).await {
                tracing::debug!(%error, "could not save a scan mark; the next scan will read more partitions");
            }
        }
    }
}
