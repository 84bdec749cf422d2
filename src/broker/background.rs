//! Starts the broker's background tasks.

use std::time::Duration;

use tokio_util::sync::CancellationToken;

use super::Broker;
use crate::broker::ack::history;
use crate::broker::activity::consumers::REPORT_INTERVAL;
use crate::broker::clock::ClockWatch;
use crate::broker::concurrency::batcher::{Batch, Batcher};
use crate::broker::error::{BrokerError, BrokerResult};
use crate::broker::ready::SCAN_REVIEW_INTERVAL;
use crate::broker::{sqs, staged};
use crate::pinning;
use crate::store::database::silence;
use crate::store::survey;
use crate::supervisor::Supervisor;

/// The interval of the background cleanup tasks.
const SWEEP_EVERY: Duration = Duration::from_secs(30);
/// How long a stopping broker tries to mark the queues that it has changed.
const LAST_MARK_TIMEOUT: Duration = Duration::from_millis(500);
/// How soon the pools follow a change of the database's connection limits or of the number of brokers.
const POOL_FIT_INTERVAL: Duration = Duration::from_secs(2);
/// Short, so that a restore is normally noticed before it has finished.
const RESTORE_CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// Short, because pushes that are spooled between a clock jump and the next measurement get a wrong time.
const SPOOL_CLOCK_INTERVAL: Duration = Duration::from_secs(1);

impl Broker {
    /// Starts all background tasks. They run until the supervisor stops.
    pub fn work(&self, supervisor: &Supervisor) {
        self.work_on_messages(supervisor);
        supervisor.repeat(
            "key_expiry",
            self.key_expiry.pause,
            &self.key_expiry,
            |keys| async move { keys.pass().await },
        );
        self.run_pinned(supervisor, "retention", &self.retention, |retention, stop| async move {
            retention.run(&stop).await
        });
        supervisor.run("minutes", &self.minutes, |minutes, stop| async move { minutes.run(&stop).await });
        self.run_pinned(supervisor, "group_replays", &self.pop.deliverer.skipping, |skipping, stop| async move {
            skipping.run(&stop).await
        });
        self.run_pinned(
            supervisor,
            "letter_jobs",
            &self.letter_jobs,
            |jobs, stop| async move { jobs.run(&stop).await },
        );
        self.run_pinned(supervisor, "move_tasks", &self.sqs.redrive_tasks, |tasks, stop| async move {
            tasks.run(&stop).await
        });
        supervisor.run("key_record", &self.key_record(), |record, stop| async move { record.run(&stop).await });
        supervisor.run("history", &self.history, |history, stop| async move { history.run(&stop).await });
        supervisor.repeat("history_keepers", history::POLL_INTERVAL, &self.history, |all| async move {
            all.reload_tenants().await
        });
        self.keep_statistics(supervisor);
        let handles =
            (self.ack.clone(), self.store.clone(), self.ready.clone(), self.activity.clone(), self.peers.id());
        supervisor.repeat(
            "consumer_reports",
            REPORT_INTERVAL,
            &handles,
            |(ack, store, ready, activity, id)| async move {
                ack.consumers().report(&store, &ready, activity.recent_pops(), id).await
            },
        );
        supervisor.repeat("survey", survey::INTERVAL, &self.store, |store| async move { store.survey().await });
        supervisor.repeat("pool_sizes", POOL_FIT_INTERVAL, &self.store, |store| async move { store.fit_pools().await });
        self.problems.work(supervisor);
        supervisor.repeat("erasures", super::erasure::RESUME_INTERVAL, &self.eraser, |eraser| async move {
            eraser.resume().await
        });
        supervisor.repeat("sweep", SWEEP_EVERY, self, |broker| async move { broker.sweep().await });
        supervisor.repeat("stream_state", SWEEP_EVERY, &self.streams, |streams| async move { streams.sweep().await });
        self.limits.work(supervisor);
        self.queue_expiry.work(supervisor);
        self.upkeep.work(supervisor);
        ClockWatch::start(&self.store, &self.ready, &self.drain.destinations, supervisor);
        // A task of its own, because both the drain and the repair of stored times can be busy for minutes.
        supervisor.repeat("spool_clock", SPOOL_CLOCK_INTERVAL, &self.drain, |drain| async move {
            drain.spool.clock().measure(&drain.store).await
        });
        self.maintenance.tenants().work(supervisor);
        supervisor.run("maintenance", &self.maintenance, |modes, stop| async move { modes.run(&stop).await });
        let handles = (self.store.generation().clone(), self.maintenance.clone());
        supervisor.repeat("outage_watch", silence::TICK_INTERVAL, &handles, |(generation, maintenance)| async move {
            if generation.silence().tick() {
                tracing::warn!("the database is not responding; pops get 503 until it does");
                maintenance.recheck_pops();
            }
            Ok::<(), BrokerError>(())
        });
        // The name is a released metric label.
        supervisor.repeat("late_changes", RESTORE_CHECK_INTERVAL, &self.store, |store| async move {
            store.check_for_restore().await;
            Ok::<(), BrokerError>(())
        });
        supervisor.run("peer_heartbeat", &self.peers, |peers, stop| async move { peers.run_heartbeat(&stop).await });
    }

    fn work_on_messages(&self, supervisor: &Supervisor) {
        supervisor.run("ready_deadlines", &self.ready, |ready, stop| async move {
            stop.run_until_cancelled(ready.groups.run_deadlines()).await;
            Ok::<(), BrokerError>(())
        });
        supervisor.run("ready_checks", &self.ready, |ready, stop| async move {
            stop.run_until_cancelled(ready.checker.run()).await;
            Ok::<(), BrokerError>(())
        });
        supervisor.run("ready_reconcile", &self.ready, |ready, stop| async move {
            stop.run_until_cancelled(ready.run_rescans()).await;
            Ok::<(), BrokerError>(())
        });
        supervisor.repeat("ready_scans", SCAN_REVIEW_INTERVAL, &self.ready, |ready| async move {
            ready.scanner.run_due().await
        });
        supervisor.run("discovery", &self.pop.discovery, |discovery, stop| async move { discovery.run(&stop).await });
        supervisor.run("peer_sender", &self.peers, |peers, stop| async move { peers.run_sender(&stop).await });
        supervisor.run("ack_relay", &self.peers, |peers, stop| async move { peers.run_ack_relay(&stop).await });
        supervisor.run("peer_listener", &self.peers, |peers, stop| async move { peers.run_listener(&stop).await });
        supervisor.run("peer_reader", &self.peers, |peers, stop| async move { peers.run_reader(&stop).await });
        self.run_pinned(supervisor, "unknown_commits", &self.peers, |peers, stop| async move {
            stop.run_until_cancelled(peers.run_catch_up()).await;
            Ok(())
        });
        self.run_pinned(supervisor, "spool_drain", &self.drain, |drain, stop| async move { drain.run(&stop).await });
        self.run_pinned(supervisor, staged::LOOP, &self.staged, |staged, stop| async move { staged.run(&stop).await });
        if self.timer_fire.config.sweeper {
            self.run_pinned(
                supervisor,
                "timers",
                &self.timer_fire,
                |timers, stop| async move { timers.run(&stop).await },
            );
        }
        let (leaser, deliverer, receipts) = (&self.pop.leaser, &self.pop.deliverer, &self.sqs.sender.receipts);
        workers(supervisor, "queue_contacts", self.queues.lookups());
        workers(supervisor, "group_contacts", self.pop.groups.lookups());
        workers(supervisor, "partition_lookups", &self.pop.partitions);
        workers(supervisor, "claims", &leaser.claim_fusion);
        leaser.takes.workers().iter().for_each(|taker| workers(supervisor, "claims", taker));
        receipts.changers.iter().for_each(|changer| workers(supervisor, "receipt_flush", changer));
        receipts.appenders.iter().for_each(|appender| workers(supervisor, "send_flush", appender));
        let acks = self.ack.statements();
        workers(supervisor, "ack_statements", &acks.spans);
        workers(supervisor, "ack_statements", &acks.hashes);
        workers(supervisor, "ack_statements", &acks.segments);
        workers(supervisor, "ack_statements", &acks.sources);
        workers(supervisor, "ack_statements", &acks.settlements);
        workers(supervisor, "ack_statements", &acks.messages);
        workers(supervisor, "ack_statements", &acks.deliveries);
        workers(supervisor, "ack_statements", &acks.partitions);
        workers(supervisor, "ack_statements", &acks.extensions);
        workers(supervisor, "ack_statements", &acks.standby);
        workers(supervisor, "ack_statements", &self.holders.partitions);
        workers(supervisor, "ack_statements", &self.holders.leases);
        workers(supervisor, "setback_reads", &deliverer.setbacks);
        workers(supervisor, "follow_up_checks", &deliverer.follow_up_checks);
        workers(supervisor, "hidden_reads", &deliverer.skipping.hidden_reads);
        workers(supervisor, "filter_statements", &deliverer.filtering.trims);
        workers(supervisor, "filter_statements", &deliverer.filtering.finishes);
        workers(supervisor, "lease_returns", &self.pop.lease_returns);
        workers(supervisor, "segment_reads", deliverer.reads.shared());
        workers(supervisor, "hash_searches", &self.transactions.hash_searches);
        workers(supervisor, "staged_waits", &self.transactions.staged_waits);
        workers(supervisor, "transaction_flush", self.transactions.lanes());
        self.push.shards().iter().for_each(|shard| workers(supervisor, "push_flush", shard));
    }

    /// Runs a background task that keeps ids or positions between its statements. After a restart, failover or restore
    /// of the database, the task is stopped and started afresh.
    fn run_pinned<T, Fut>(
        &self,
        supervisor: &Supervisor,
        name: &'static str,
        handle: &T,
        work: fn(T, CancellationToken) -> Fut,
    ) where
        T: Clone + Send + 'static,
        Fut: Future<Output = BrokerResult<()>> + Send + 'static,
    {
        let handles = (handle.clone(), self.store.generation().clone());
        supervisor.run(name, &handles, move |(handle, generation), stop| async move {
            loop {
                let (pinned, outdated) = (generation.current(), stop.child_token());
                let mut task = Box::pin(pinning::scope(Some(pinned), work(handle.clone(), outdated.clone())));
                tokio::select! {
                    biased;
                    _ = generation.changed_from(pinned) => outdated.cancel(),
                    ended = &mut task => return ended,
                }
                // An error is expected, because the task gets no more connections.
                let _ = task.await;
            }
        });
    }

    fn keep_statistics(&self, supervisor: &Supervisor) {
        let statistics = self.inspection.statistics();
        let handles = (statistics.clone(), supervisor.clone());
        supervisor.repeat("statistics", statistics.interval(), &handles, |(all, supervisor)| async move {
            let result = all.cycle().await;
            supervisor.run_now("watched_queues").await;
            result
        });
        supervisor.repeat("heavy_statistics", statistics.poll_interval(), &handles, |(all, supervisor)| async move {
            if all.count_heavy().await? {
                supervisor.run_now("watched_queues").await;
            }
            BrokerResult::Ok(())
        });
        supervisor.repeat("changed_queues", statistics.poll_interval(), statistics, |all| async move {
            all.announce_changes().await
        });
        supervisor.run("last_changed_queues", statistics, |all, stop| async move {
            stop.cancelled().await;
            // If this fails, the routine census finds the changes.
            drop(tokio::time::timeout(LAST_MARK_TIMEOUT, all.mark_changes()).await);
            BrokerResult::Ok(())
        });
        supervisor.repeat("segment_sizes", statistics.sizes_interval(), statistics, |all| async move {
            all.sum_sizes_if_due().await
        });
        let handles = (self.activity.clone(), self.store.clone(), statistics.interval());
        supervisor.repeat(
            "watched_queues",
            2 * statistics.interval(),
            &handles,
            |(activity, store, interval)| async move { activity.watched().refresh(&store, interval).await },
        );
        // Otherwise a restarted broker would export no lag for its first interval.
        supervisor.wake("watched_queues");
    }

    /// Runs one pass of background cleanup, which removes expired rows and idle in-memory state.
    async fn sweep(&self) -> BrokerResult<()> {
        const ROWS_MAX: i64 = 1000;
        self.ready.groups.trim_idle();
        while self.store.purge_events(ROWS_MAX).await? == ROWS_MAX as u64 {}
        while self.store.purge_letter_jobs(ROWS_MAX).await? == ROWS_MAX as u64 {}
        while self.store.purge_timer_requests(ROWS_MAX).await? == ROWS_MAX as u64 {}
        sqs::sweep(&self.store, ROWS_MAX).await?;
        self.store.purge_leases(ROWS_MAX).await?;
        while self.store.purge_lease_acks(ROWS_MAX).await? == ROWS_MAX as u64 {}
        self.store.purge_imports().await?;
        self.pop.discovery.trim_idle();
        Ok(self.audit.catch_up().await?)
    }
}

/// Starts the workers of a batcher. A worker that panics loses its current batch and is restarted.
fn workers<B: Batch>(supervisor: &Supervisor, name: &'static str, batcher: &Batcher<B>) {
    for _ in 0..batcher.workers() {
        supervisor.run(name, batcher, |batcher, stop| async move {
            batcher.run(&stop).await;
            Ok::<(), BrokerError>(())
        });
    }
}
