//! Batches concurrent requests so that they share database round trips.
//!
//! Each request becomes a job in a bounded queue, which worker tasks read. An idle worker starts immediately, so a
//! single request is not delayed. Jobs that arrive while a worker is busy form its next batch.
//!
//! A batch is pinned to the database generation of its jobs (`pinning.rs`), so it never mixes jobs of two generations.

use std::pin::pin;
use std::sync::Arc;
use std::time::Instant;

use tokio::sync::mpsc::error::TrySendError;
use tokio::sync::{Mutex, mpsc};
use tokio_util::sync::CancellationToken;

use super::linger::Linger;
use crate::broker::error::{BrokerError, BrokerResult};
use crate::pinning;
use crate::spans::{self, SpanOrigin};
use crate::store::{StoreError, StoreResult};

/// Defines one kind of batched work: its job type, and how a batch of jobs is executed.
pub trait Batch: Send + Sync + 'static {
    /// One request. If its batch panics, the job is dropped, which closes its reply channel.
    type Job: std::fmt::Debug + Send + 'static;
    /// State that one worker keeps between batches.
    type State: Send;
    /// The name of a batch's tracing span.
    const SPAN: &'static str;
    /// The error message for a job that is rejected because the queue is full.
    const OVERLOADED: &'static str;
    /// Whether jobs must fail if the database has restarted or failed over since their submitter read its ids.
    const IS_PINNED: bool = true;
    /// Whether the worker should pause briefly after these jobs, so that its next batch is larger (see [`Linger`]).
    fn lingers(_state: &Self::State, _jobs: &[Self::Job]) -> bool {
        false
    }
    /// Whether a busy worker starts its next batch immediately. By default it first yields to the runtime, so that more
    /// requests can join the batch.
    fn is_urgent(_state: &Self::State) -> bool {
        false
    }
    fn state(&self) -> Self::State;
    /// How much the job counts towards [`Bounds::weight_max`].
    fn weight(job: &Self::Job) -> usize;
    /// Executes the jobs and replies to them. Any jobs that it returns are carried over into the worker's next batch.
    fn run(&self, state: &mut Self::State, jobs: Vec<Self::Job>) -> impl Future<Output = Vec<Self::Job>> + Send;
}

/// The limits of a [`Batcher`].
#[derive(Clone, Copy, Debug)]
pub struct Bounds {
    /// The number of batches that can run concurrently.
    pub workers: usize,
    /// The capacity of the job queue.
    pub waiting_max: usize,
    /// The maximum number of jobs per batch.
    pub jobs_max: usize,
    /// A batch takes no more jobs once their total weight reaches this value. A single heavier job still runs.
    pub weight_max: usize,
}

/// A bounded job queue whose workers execute the jobs in batches. Cheap to clone.
#[derive(Debug)]
pub struct Batcher<B: Batch> {
    inner: Arc<Inner<B>>,
}

#[derive(Debug)]
struct Inner<B: Batch> {
    batch: B,
    bounds: Bounds,
    sender: mpsc::Sender<Submitted<B::Job>>,
    receiver: Mutex<mpsc::Receiver<Submitted<B::Job>>>,
    linger: Linger,
}

#[derive(Debug)]
struct Submitted<J> {
    job: J,
    origin: SpanOrigin,
    generation: Option<u64>,
}

impl<J> Submitted<J> {
    fn new(job: J, is_pinned: bool) -> Submitted<J> {
        Submitted { job, origin: spans::current_origin(), generation: pinning::pinned().filter(|_| is_pinned) }
    }
}

/// The generation of a worker's batch, and the job of another generation that ended the batch.
struct Boundary<J> {
    generation: Option<u64>,
    next: Option<Submitted<J>>,
}

impl<B: Batch> Clone for Batcher<B> {
    fn clone(&self) -> Batcher<B> {
        Batcher { inner: self.inner.clone() }
    }
}

impl<B: Batch> Batcher<B> {
    /// Creates the queue. No job is executed until a worker is started with [`Batcher::run`].
    pub fn new(batch: B, bounds: Bounds) -> Batcher<B> {
        let (sender, receiver) = mpsc::channel(bounds.waiting_max.max(1));
        Batcher {
            inner: Arc::new(Inner { batch, bounds, sender, receiver: Mutex::new(receiver), linger: Linger::default() }),
        }
    }

    pub fn batch(&self) -> &B {
        &self.inner.batch
    }

    /// The number of workers that the supervisor should start.
    pub fn workers(&self) -> usize {
        self.inner.bounds.workers.max(1)
    }

    /// The number of jobs currently in the queue.
    pub fn waiting(&self) -> usize {
        self.inner.sender.max_capacity().saturating_sub(self.inner.sender.capacity())
    }

    /// Queues a job without waiting, or returns `Overloaded` if the queue is full.
    pub fn submit(&self, job: B::Job) -> BrokerResult<()> {
        self.inner.sender.try_send(Submitted::new(job, B::IS_PINNED)).map_err(|error| match error {
            TrySendError::Full(_) => BrokerError::overloaded(B::OVERLOADED, 1),
            TrySendError::Closed(_) => BrokerError::Stopping,
        })?;
        self.inner.linger.arrived(|| self.waiting());
        Ok(())
    }

    /// Queues a job, waiting if the queue is full.
    pub async fn submit_when_free(&self, job: B::Job) -> BrokerResult<()> {
        let slot = self.inner.sender.reserve().await.map_err(|_| BrokerError::Stopping)?;
        slot.send(Submitted::new(job, B::IS_PINNED));
        self.inner.linger.arrived(|| self.waiting());
        Ok(())
    }

    /// Runs one worker until `stop` is cancelled and all queued jobs have been executed.
    pub async fn run(&self, stop: &CancellationToken) {
        let mut state = self.inner.batch.state();
        let (mut carried, mut is_urgent) = (Vec::new(), false);
        let mut boundary = Boundary { generation: None, next: None };
        while let Some((jobs, span_links)) = self.next_batch(carried, &mut boundary, is_urgent, stop).await {
            let Bounds { jobs_max, weight_max, waiting_max, .. } = self.inner.bounds;
            let (served, started) = (jobs.len(), Instant::now());
            let weight = jobs.iter().map(B::weight).sum::<usize>().max(1);
            // Estimate how many jobs of this average weight fit into one batch.
            let jobs_that_fit = jobs_max.min(waiting_max).min(weight_max.saturating_mul(served) / weight);
            let lingers = B::lingers(&state, &jobs);
            carried = {
                // The future is large, and each wrapper would copy it if it were not pinned here.
                let work = pin!(self.inner.batch.run(&mut state, jobs));
                spans::shared(B::SPAN, span_links, pinning::scope(boundary.generation, work)).await
            };
            is_urgent = !lingers && B::is_urgent(&state) && self.waiting() > 0;
            if lingers && carried.is_empty() {
                self.inner
                    .linger
                    .wait(started.elapsed(), jobs_that_fit.min(served + self.waiting()), || self.waiting())
                    .await;
            }
        }
    }

    /// Collects the next batch, and the trace contexts of its newly dequeued jobs. The batch starts with the
    /// carried-over jobs. If there are none, this waits for a job.
    async fn next_batch(
        &self,
        carried: Vec<B::Job>,
        boundary: &mut Boundary<B::Job>,
        is_urgent: bool,
        stop: &CancellationToken,
    ) -> Option<(Vec<B::Job>, Vec<SpanOrigin>)> {
        let Bounds { jobs_max, weight_max, .. } = self.inner.bounds;
        let (mut jobs, mut span_links) = (carried, Vec::new());
        if let Some(first) = boundary.next.take_if(|_| jobs.is_empty()) {
            boundary.generation = first.generation;
            jobs.push(first.job);
            span_links.extend(first.origin.if_traced());
        }
        let mut receiver = if jobs.is_empty() {
            let mut receiver = self.inner.receiver.lock().await;
            let first = tokio::select! {
                biased;
                job = receiver.recv() => job,
                () = stop.cancelled() => {
                    // On shutdown, reject new jobs but still execute the queued ones.
                    receiver.close();
                    receiver.recv().await
                }
            };
            let first = first?;
            boundary.generation = first.generation;
            jobs.push(first.job);
            span_links.extend(first.origin.if_traced());
            if !is_urgent {
                // Yield once, so that other requests that were woken at the same time can join this batch.
                tokio::task::yield_now().await;
            }
            receiver
        } else {
            // This worker still has jobs from its last batch, so it must not wait for the receiver's lock. An idle
            // worker may hold that lock until the next job arrives.
            let Ok(receiver) = self.inner.receiver.try_lock() else { return Some((jobs, span_links)) };
            receiver
        };
        let mut weight: usize = jobs.iter().map(B::weight).sum();
        while jobs.len() < jobs_max && weight < weight_max && boundary.next.is_none() {
            let Ok(next) = receiver.try_recv() else { break };
            if next.generation.is_some_and(|generation| *boundary.generation.get_or_insert(generation) != generation) {
                boundary.next = Some(next);
                break;
            }
            weight += B::weight(&next.job);
            jobs.push(next.job);
            span_links.extend(next.origin.if_traced());
        }
        Some((jobs, span_links))
    }
}

/// Whether every job of a failed batch should fail with `error`. That is so for a single job or a connection failure.
/// In other cases one bad job may be the cause, and the others could succeed alone.
pub fn applies_to_each_job(error: &StoreError, jobs: usize) -> bool {
    jobs == 1 || error.is_connection()
}

/// Replies to the jobs of a failed batch. If the error applies to every job, each of them receives it. Otherwise each
/// job is retried separately with `alone`, and receives its own result.
pub async fn retry_or_fail_jobs<J, T, Alone: Future<Output = (J, StoreResult<T>)>>(
    error: StoreError,
    jobs: Vec<J>,
    alone: impl Fn(J) -> Alone,
    reply: impl Fn(J, Result<T, Arc<StoreError>>),
) {
    if applies_to_each_job(&error, jobs.len()) {
        let error = Arc::new(error);
        jobs.into_iter().for_each(|job| reply(job, Err(error.clone())));
        return;
    }
    tracing::warn!(%error, jobs = jobs.len(), "a batched statement failed; retrying each of its jobs separately");
    for job in jobs {
        let (job, outcome) = alone(job).await;
        reply(job, outcome.map_err(Arc::new));
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::time::Duration;

    use futures_util::poll;
    use tokio::sync::oneshot;

    use super::*;

    /// A test batch that defers every job to the next batch once, and then replies with the size of that batch.
    #[derive(Debug)]
    struct Twice;

    #[derive(Debug)]
    struct Job {
        seen: bool,
        reply: oneshot::Sender<usize>,
    }

    impl Batch for Twice {
        type Job = Job;
        type State = ();
        const SPAN: &'static str = "twice";
        const OVERLOADED: &'static str = "too many jobs";
        fn state(&self) {}
        fn weight(_: &Job) -> usize {
            1
        }
        async fn run(&self, _: &mut (), jobs: Vec<Job>) -> Vec<Job> {
            let size = jobs.len();
            let (again, new): (Vec<Job>, Vec<Job>) = jobs.into_iter().partition(|job| job.seen);
            for job in again {
                job.reply.send(size).unwrap();
            }
            new.into_iter().map(|job| Job { seen: true, ..job }).collect()
        }
    }

    fn batcher_with(workers: usize, waiting_max: usize, jobs_max: usize) -> Batcher<Twice> {
        Batcher::new(Twice, Bounds { workers, waiting_max, jobs_max, weight_max: usize::MAX })
    }

    fn submit(to: &Batcher<Twice>) -> BrokerResult<oneshot::Receiver<usize>> {
        let (reply, answer) = oneshot::channel();
        to.submit(Job { seen: false, reply }).map(|()| answer)
    }

    #[tokio::test]
    async fn carried_over_jobs_do_not_wait_for_an_idle_worker() {
        let batcher_with = batcher_with(2, 8, 8);
        let stop = CancellationToken::new();
        for _ in 0..batcher_with.workers() {
            let (worker, stop) = (batcher_with.clone(), stop.clone());
            tokio::spawn(async move { worker.run(&stop).await });
        }
        for _ in 0..20 {
            let answer = submit(&batcher_with).unwrap();
            let answer = tokio::time::timeout(Duration::from_secs(5), answer).await;
            std::assert_matches!(answer, Ok(Ok(1)));
        }
    }

    #[tokio::test]
    async fn jobs_of_two_generations_never_share_a_batch() {
        let (batcher, stop) = (batcher_with(1, 8, 8), CancellationToken::new());
        let mut replies = Vec::new();
        for generation in [None, Some(1), Some(1), Some(2), None, Some(1)] {
            pinning::scope(generation, async { replies.push(submit(&batcher).unwrap()) }).await;
        }
        stop.cancel();
        batcher.run(&stop).await;
        let sizes: Vec<usize> = replies.iter_mut().map(|reply| reply.try_recv().unwrap()).collect();
        assert_eq!(sizes, [3, 3, 3, 2, 2, 1]);
    }

    /// A test batch that records its size, and yields once before it finishes.
    #[derive(Debug, Default)]
    struct Sizes<const IS_URGENT: bool>(parking_lot::Mutex<Vec<usize>>);

    impl<const IS_URGENT: bool> Batch for Sizes<IS_URGENT> {
        type Job = ();
        type State = ();
        const SPAN: &'static str = "sizes";
        const OVERLOADED: &'static str = "too many jobs";
        fn is_urgent(_: &()) -> bool {
            IS_URGENT
        }
        fn state(&self) {}
        fn weight(_: &()) -> usize {
            1
        }
        async fn run(&self, _: &mut (), jobs: Vec<()>) -> Vec<()> {
            self.0.lock().push(jobs.len());
            tokio::task::yield_now().await;
            Vec::new()
        }
    }

    /// Returns the sizes of the first two batches when one job is submitted before each poll of the worker.
    async fn first_sizes<const IS_URGENT: bool>() -> Vec<usize> {
        let bounds = Bounds { workers: 1, waiting_max: 8, jobs_max: 8, weight_max: usize::MAX };
        let (batcher, stop) = (Batcher::new(Sizes::<IS_URGENT>::default(), bounds), CancellationToken::new());
        let mut worker = pin!(batcher.run(&stop));
        while batcher.batch().0.lock().len() < 2 {
            batcher.submit(()).unwrap();
            assert!(poll!(worker.as_mut()).is_pending());
        }
        batcher.batch().0.lock().clone()
    }

    #[tokio::test]
    async fn only_a_busy_and_urgent_worker_starts_without_yielding() {
        assert_eq!(first_sizes::<false>().await, [2, 2]);
        assert_eq!(first_sizes::<true>().await, [2, 1]);
    }

    fn refused() -> StoreError {
        StoreError::Refused { sqlstate: "22003".into(), source: sqlx::Error::RowNotFound }
    }

    /// Returns the outcome of each job after their batch failed with `error`. Job 7 also fails when it is retried
    /// alone.
    async fn heard(error: StoreError, jobs: Vec<u32>) -> Vec<(u32, bool)> {
        let heard = std::sync::Mutex::new(Vec::new());
        let alone = async |job| (job, if job == 7 { Err(refused()) } else { Ok(()) });
        retry_or_fail_jobs(error, jobs, alone, |job, outcome| heard.lock().unwrap().push((job, outcome.is_ok()))).await;
        heard.into_inner().unwrap()
    }

    #[tokio::test]
    async fn a_bad_job_fails_alone_unless_the_database_is_unavailable() {
        assert_eq!(heard(refused(), vec![6, 7, 8]).await, [(6, true), (7, false), (8, true)]);
        assert_eq!(heard(refused(), vec![6]).await, [(6, false)]);
        let away = StoreError::Unavailable(sqlx::Error::PoolTimedOut);
        assert_eq!(heard(away, vec![6, 8]).await, [(6, false), (8, false)]);
        assert_eq!(heard(StoreError::no_response("a test"), vec![6, 8]).await, [(6, false), (8, false)]);
    }

    #[tokio::test]
    async fn the_bounds_hold_and_a_stopped_worker_finishes_queued_jobs() {
        let batcher_with = batcher_with(1, 5, 3);
        let answers: Vec<_> = (0..5).map(|_| submit(&batcher_with).unwrap()).collect();
        assert!(matches!(submit(&batcher_with), Err(BrokerError::Overloaded { .. })));
        assert_eq!(batcher_with.waiting(), 5);
        let stop = CancellationToken::new();
        stop.cancel();
        batcher_with.run(&stop).await;
        for answer in answers {
            assert!(answer.await.unwrap() <= 3, "no batch is larger than its bound");
        }
        assert!(matches!(submit(&batcher_with), Err(BrokerError::Stopping)));
    }
}
