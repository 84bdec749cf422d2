//! Constructs the broker's components in dependency order.

use std::sync::Arc;
use std::time::Duration;

use tokio_util::sync::CancellationToken;

use super::Broker;
use crate::broker::ack::AckPipeline;
use crate::broker::ack::history::MessageHistory;
use crate::broker::ack::last_errors::ErrorSealer;
use crate::broker::ack::pacing::BatchTracker;
use crate::broker::ack::requests::Acks;
use crate::broker::ack::undelivered::LeaseReturns;
use crate::broker::ack::unordered::Unordered;
use crate::broker::activity::counters::Activity;
use crate::broker::activity::watched_queues::WatchedQueues;
use crate::broker::admin::audit::AuditTrail;
use crate::broker::admin::groups::GroupAdmin;
use crate::broker::admin::maintenance::Maintenance;
use crate::broker::admin::moves::watch::TenantWatch;
use crate::broker::admin::queues::QueueAdmin;
use crate::broker::admin::stream_queries::StreamQueryAdmin;
use crate::broker::admission::Admission;
use crate::broker::autopilot::Autopilot;
use crate::broker::catalog::groups::GroupDirectory;
use crate::broker::catalog::holders::Holders;
use crate::broker::catalog::owners::Owners;
use crate::broker::catalog::queues::QueueDirectory;
use crate::broker::concurrency::memory::Memory;
use crate::broker::cycles::Cycles;
use crate::broker::dead_letters::DeadLetters;
use crate::broker::dead_letters::bulk::LetterJobs;
use crate::broker::erasure::Eraser;
use crate::broker::expiry::QueueExpiry;
use crate::broker::job_actions::JobActions;
use crate::broker::kv::KeyReader;
use crate::broker::kv::expiry::Expiry;
use crate::broker::kv::quotas::Quotas;
use crate::broker::kv::share::PoolShare;
use crate::broker::limits::Limits;
use crate::broker::messages::append::WriteContext;
use crate::broker::messages::cache::SegmentCache;
use crate::broker::messages::encryption::Encryption;
use crate::broker::messages::hash_cache::DedupBudget;
use crate::broker::messages::reads::Reads;
use crate::broker::notify::announcer::Announcer;
use crate::broker::notify::group_caches::GroupCaches;
use crate::broker::notify::message::Outbox;
use crate::broker::notify::peers::Peers;
use crate::broker::pop::{
    Allowances, ClaimFusion, Deliverer, Discovery, Filtering, FollowUpChecks, Leaser, PartitionLookups, PopPath,
    SetbackReads, Skipping, Takes,
};
use crate::broker::push::PushPath;
use crate::broker::push::destinations::Destinations;
use crate::broker::push::drain::Drain;
use crate::broker::push::shards::PushFusion;
use crate::broker::ready::ReadyIndex;
use crate::broker::reports::console::Console;
use crate::broker::reports::gauges::GaugeSources;
use crate::broker::reports::inspect::Inspection;
use crate::broker::reports::inspect::fetch::LogReaders;
use crate::broker::reports::inspect::groups::GroupList;
use crate::broker::reports::jobs::Jobs;
use crate::broker::reports::problems::Problems;
use crate::broker::reports::statistics::minutes::Minutes;
use crate::broker::reports::statistics::snapshots::Statistics;
use crate::broker::retention::Retention;
use crate::broker::retention::upkeep::Upkeep;
use crate::broker::spool::Spool;
use crate::broker::sqs::receipts::Receipts;
use crate::broker::sqs::receiving::SqsReceiver;
use crate::broker::sqs::sending::Sender;
use crate::broker::sqs::{Sqs, profiles};
use crate::broker::staged::StagedWork;
use crate::broker::streams::Streams;
use crate::broker::timers::TimerList;
use crate::broker::timers::alarm::Alarm;
use crate::broker::timers::fire::TimerFire;
use crate::broker::timers::staged::StagedTimers;
use crate::broker::transaction::TransactionPath;
use crate::broker::transaction::lane::Lane;
use crate::broker::transfer::Transfers;
use crate::config::Config;
use crate::store::Store;
use crate::store::staged_timers::TimerLimits;

impl Broker {
    /// Constructs the broker on an open store. Cancelling `stop` ends the push workers and makes waiting long polls
    /// return.
    #[expect(clippy::too_many_lines, reason = "a list of constructors without branches")]
    pub fn start(store: Store, config: &Config, spool: Spool, memory: Memory, stop: CancellationToken) -> Broker {
        let waiting_max = config.limits.requests_waiting_max;
        let statistics = Arc::new(config.statistics.clone());
        let queues = QueueDirectory::new(store.clone());
        let owners = Owners::new(&store, config.authentication.tenancy_header);
        let holders = Holders::new(&store, &queues, config);
        let limits = Limits::new(&store, &queues, config);
        let audit = AuditTrail::new(store.clone(), config);
        let groups = GroupDirectory::new(&store);
        let ready = ReadyIndex::new(store.clone(), queues.clone());
        let encryption = Encryption::new(config.security.key_bytes());
        let parking = ready.parking(config.pop.long_polls_max);
        let activity =
            Arc::new(Activity::new(WatchedQueues::new(&statistics.watched_queues, statistics.watched_queues_busiest)));
        let outbox = Arc::new(Outbox::new(ready.broker_id()));
        let announcer = Announcer::new(ready.clone(), outbox.clone(), activity.clone());
        let retention = Retention::new(store.clone(), activity.clone(), announcer.clone(), config);
        let cache = SegmentCache::new(config.pop.segment_cache_bytes_max(), store.generation().clone());
        let releases = Arc::new(announcer.clone());
        let sealer = ErrorSealer { queues: queues.clone(), encryption: encryption.clone() };
        let ack = AckPipeline::start(store.clone(), config, memory.clone(), releases, activity.clone(), sealer);
        let pacing = BatchTracker::new(&store, &ack);
        let known = GroupCaches {
            groups: groups.clone(),
            ready: ready.clone(),
            ack: ack.clone(),
            pacing: pacing.clone(),
            activity: activity.clone(),
        };
        let name = config.server_id.clone();
        let peers = Peers::new(name, store.clone(), queues.clone(), known.clone(), outbox);
        let group_list = GroupList::new(store.clone());
        let group_admin = GroupAdmin::new(store.clone(), known.clone(), peers.clone());
        let dedup = DedupBudget::new(config.push.dedup_bytes_max());
        let writing =
            WriteContext { zstd_level: i32::from(config.push.zstd_level), cache: cache.clone(), dedup: dedup.clone() };
        let destinations = Destinations::new(&store, &queues);
        let unordered = Unordered {
            store: store.clone(),
            ack: ack.clone(),
            encryption: encryption.clone(),
            memory: memory.clone(),
            activity: activity.clone(),
        };
        let lease_returns = LeaseReturns::over(&store, &ack, waiting_max, &stop);
        let fusion = PushFusion::new(&store, &announcer, &lease_returns, &writing, &config.push);
        let (hash_searches, staged_waits) = (fusion.searches().clone(), fusion.staged_waits().clone());
        let receipts = Receipts::new(&unordered, &announcer, &writing, &encryption, &staged_waits, waiting_max);
        let skipping = Skipping::new(&store, &ready, &activity);
        let dead_letters = DeadLetters::new(
            store.clone(),
            queues.clone(),
            fusion.clone(),
            encryption.clone(),
            spool.clone(),
            activity.clone(),
            memory.clone(),
            limits.clone(),
            skipping.clone(),
        );
        let push = PushPath::new(queues.clone(), fusion.clone(), encryption.clone(), spool.clone(), activity.clone());
        let timers_paused = Arc::default();
        let alarm = Alarm::default();
        let me = (peers.clone(), config.server_id.clone());
        let tenants =
            TenantWatch::new(store.clone(), me, spool.clone(), limits.clone(), activity.clone(), alarm.clone());
        let maintenance = Maintenance::new(
            store.clone(),
            spool.clone(),
            peers.clone(),
            tenants,
            cache.clone(),
            Arc::clone(&timers_paused),
        );
        let drain = Drain {
            limits: limits.clone(),
            spool: spool.clone(),
            store: store.clone(),
            destinations: destinations.clone(),
            fusion: fusion.clone(),
            activity: activity.clone(),
            encryption: encryption.clone(),
            memory: memory.clone(),
        };
        let staged = StagedWork {
            limits: limits.clone(),
            pacing: pacing.clone(),
            store: store.clone(),
            destinations,
            fusion: fusion.clone(),
            ack: ack.clone(),
            peers: peers.clone(),
            activity: activity.clone(),
            encryption: encryption.clone(),
            memory: memory.clone(),
            spool: spool.clone(),
            timers_changed: Arc::default(),
            timer_limits: TimerLimits {
                horizon_seconds: config.state.timers.horizon_seconds,
                payload_bytes_max: config.state.timers.payload_bytes_max,
                require_grant: config.state.quotas.require_grant,
            },
            tenant_claim: config
                .authentication
                .jwt_tenant_claim
                .clone()
                .filter(|_| config.authentication.tenancy_header),
        };
        let snapshots = Statistics::new(store.clone(), ready.clone(), activity.clone(), statistics.clone());
        let minutes = Minutes {
            store: store.clone(),
            activity: activity.clone(),
            ready: ready.clone(),
            parking: parking.clone(),
            name: config.server_id.clone(),
            config: statistics.clone(),
        };
        let inspection = Inspection::new(
            store.clone(),
            snapshots,
            activity.clone(),
            encryption.clone(),
            memory.clone(),
            statistics.safe_floor_ms,
        );
        let share = PoolShare::new(config, store.durable_max());
        let kv_quotas = Quotas::new(store.clone(), share.clone(), config.state.quotas);
        let read_bytes_max = config.state.keys.read_bytes_max;
        let lane = Lane {
            store: store.clone(),
            announcer: announcer.clone(),
            ack: ack.clone(),
            activity: activity.clone(),
            writing: writing.clone(),
            memory: memory.clone(),
            alarm: alarm.clone(),
            read_bytes_max,
            streams: config.streams,
            encryption: encryption.clone(),
            quotas: kv_quotas.clone(),
        };
        let timer_fire = TimerFire {
            limits: limits.clone(),
            store: store.clone(),
            queues: queues.clone(),
            encryption: encryption.clone(),
            writing,
            announcer: announcer.clone(),
            peers: peers.clone(),
            activity: activity.clone(),
            alarm: alarm.clone(),
            staged: StagedTimers {
                alarm,
                store: store.clone(),
                quotas: kv_quotas.clone(),
                changed: staged.timers_changed.clone(),
            },
            is_paused: timers_paused.clone(),
            quotas: kv_quotas.clone(),
            config: config.state.timers,
        };
        let lanes = lane.intake(config);
        let transactions = TransactionPath {
            store: store.clone(),
            queues: queues.clone(),
            owners: owners.clone(),
            encryption: encryption.clone(),
            search: ack.search(),
            hash_searches,
            staged_waits,
            unordered: unordered.clone(),
            spool: spool.clone(),
            lanes,
        };
        let log_readers = LogReaders {
            rounds: Arc::default(),
            limits: limits.clone(),
            inspection: inspection.clone(),
            parking: parking.clone(),
            stop: stop.clone(),
        };
        let discovery = Discovery::new(store.clone(), queues.clone(), groups.clone(), ready.clone());
        let autopilot = Autopilot::new(config.pop.autopilot.clone(), pacing.clone(), ready.clone());
        let reads = Reads::new(&store, cache, &memory, config.pop.pop_workers, waiting_max);
        let takes = Takes::new(&unordered, &ready, &lease_returns, &reads, waiting_max);
        let deliverer = Deliverer {
            holders: holders.clone(),
            store: store.clone(),
            ready: ready.clone(),
            reads: reads.clone(),
            encryption: encryption.clone(),
            memory: memory.clone(),
            ack: ack.clone(),
            pacing: pacing.clone(),
            setbacks: SetbackReads::over(&store, config.pop.pop_workers, waiting_max),
            follow_up_checks: FollowUpChecks::over(&store, config.pop.pop_workers, waiting_max),
            skipping: skipping.clone(),
            filtering: Filtering::new(&store, &activity, config.pop.pop_workers, waiting_max),
            lease_returns: lease_returns.clone(),
            unordered: unordered.clone(),
        };
        let receiver = SqsReceiver {
            queues: queues.clone(),
            limits: limits.clone(),
            takes: takes.clone(),
            deliverer: deliverer.clone(),
            receipts: receipts.clone(),
            activity: activity.clone(),
        };
        let leaser = Leaser {
            store: store.clone(),
            queues: queues.clone(),
            ready: ready.clone(),
            autopilot: autopilot.clone(),
            claim_fusion: ClaimFusion::over(&store, &lease_returns, &ready, &reads, config),
            ack: ack.clone(),
            takes,
            receiver: Arc::new(receiver),
            allowances: Allowances::new(&store, &ready),
        };
        let pop = PopPath {
            store: store.clone(),
            queues: queues.clone(),
            groups: groups.clone(),
            ready: ready.clone(),
            autopilot,
            discovery,
            limits: limits.clone(),
            parking,
            auto_ack_lease: Arc::default(),
            leaser,
            deliverer,
            lease_returns,
            activity: activity.clone(),
            partitions: PartitionLookups::over(&store, config.pop.pop_workers, waiting_max),
            stop,
            subscription_default: config.pop.subscription_mode_default,
        };
        let history = MessageHistory::new(store.clone(), encryption.clone(), &config.server_id);
        let jobs = Jobs {
            store: store.clone(),
            inspection: inspection.clone(),
            ack: ack.clone(),
            encryption: encryption.clone(),
            memory: memory.clone(),
            spool: spool.clone(),
            activity: activity.clone(),
        };
        let job_actions = JobActions {
            store: store.clone(),
            jobs: jobs.clone(),
            inspection: inspection.clone(),
            ack: ack.clone(),
            encryption: encryption.clone(),
            memory: memory.clone(),
            activity: activity.clone(),
        };
        let letter_jobs = LetterJobs::new(store.clone(), dead_letters.clone(), spool.clone());
        let problems =
            Problems::new(&store, inspection.statistics(), &maintenance, &limits, &spool, &peers, &encryption);
        let console =
            Console::new(store.clone(), inspection.clone(), group_list.clone(), dead_letters.clone(), problems.clone());
        let transfers = Transfers {
            store: store.clone(),
            encryption: encryption.clone(),
            memory: memory.clone(),
            limits: limits.clone(),
            queues: queues.clone(),
            known: known.clone(),
            peers: peers.clone(),
            spool: spool.clone(),
            alarm: timer_fire.alarm.clone(),
            zstd_level: i32::from(config.push.zstd_level),
            requires_grant: config.state.quotas.require_grant,
            slots: Default::default(),
        };
        let admission = Admission {
            limits: limits.clone(),
            kv_quotas: kv_quotas.clone(),
            maintenance: maintenance.clone(),
            spool: spool.clone(),
        };
        let queue_admin = QueueAdmin {
            store: store.clone(),
            queues: queues.clone(),
            limits: limits.clone(),
            ready: ready.clone(),
            group_caches: known.clone(),
            peers: peers.clone(),
            profile_rule: profiles::keep_attributes,
        };
        let acks = Acks {
            store: store.clone(),
            owners: owners.clone(),
            pipeline: ack.clone(),
            unordered: unordered.clone(),
            pacing,
            history: history.clone(),
        };
        let sender = Sender {
            queues: queues.clone(),
            maintenance: maintenance.clone(),
            spool: spool.clone(),
            admission: admission.clone(),
            push: push.clone(),
            transactions: transactions.clone(),
            receipts,
        };
        let sqs = Arc::new(Sqs::new(sender, &pop, &queue_admin, &encryption));
        let streams = Streams::new(store.clone(), encryption.clone(), config);
        let stream_query_admin =
            StreamQueryAdmin { store: store.clone(), groups: group_admin.clone(), streams: streams.clone() };
        let cycles = Cycles {
            limits: limits.clone(),
            admission: admission.clone(),
            transactions: transactions.clone(),
            history: history.clone(),
        };
        let queue_expiry = QueueExpiry {
            store: store.clone(),
            ready: ready.clone(),
            peers: peers.clone(),
            maintenance: maintenance.clone(),
            group_admin: group_admin.clone(),
            audit: audit.clone(),
            activity: activity.clone(),
            expires_letters: Default::default(),
            expires_groups: Default::default(),
        };
        let eraser = Eraser {
            store: store.clone(),
            queues: queues.clone(),
            spool: spool.clone(),
            memory: memory.clone(),
            limits: limits.clone(),
            group_caches: known,
            peers: peers.clone(),
            maintenance: maintenance.clone(),
            skipping,
            audit: audit.clone(),
            activity: activity.clone(),
            zstd_level: i32::from(config.push.zstd_level),
        };
        let gauges = GaugeSources {
            store: store.clone(),
            ready: ready.clone(),
            memory,
            dedup,
            lanes: transactions.lanes().clone(),
            pop: pop.clone(),
            spool,
            maintenance: maintenance.clone(),
        };
        Broker {
            transfers,
            keys: KeyReader::new(store.clone(), share.clone(), read_bytes_max),
            timers: TimerList::new(store.clone(), share),
            queue_expiry: Arc::new(queue_expiry),
            eraser: Arc::new(eraser),
            key_expiry: Expiry::new(store.clone(), &config.state),
            streams,
            stream_query_admin,
            cycles,
            upkeep: Upkeep::new(store.clone(), config.postgres.apply_schema),
            kv_quotas,
            timer_fire,
            store,
            queues,
            owners,
            holders,
            limits,
            audit,
            admission,
            queue_admin,
            group_admin,
            group_list,
            ready,
            peers,
            push,
            pop,
            ack,
            acks,
            sqs,
            dead_letters,
            transactions,
            gauges: Arc::new(gauges),
            encryption,
            activity,
            inspection,
            log_readers,
            history,
            jobs: Arc::new(jobs),
            job_actions: Arc::new(job_actions),
            letter_jobs,
            console,
            problems,
            retention,
            maintenance,
            drain,
            staged,
            minutes,
            pop_timeout_default: Duration::from_millis(config.pop.timeout_ms_default),
        }
    }
}
