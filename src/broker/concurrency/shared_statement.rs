//! Lets concurrent callers share one execution of a statement, while each is written as if it ran the statement alone.
//!
//! If PostgreSQL rejects a shared execution, one request may be the cause. Each caller then repeats its own request, so
//! that the worker is free for the next batch.

use std::fmt::Debug;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::BoxFuture;
use tokio::sync::{Semaphore, oneshot};

use super::batcher::{Batch, Batcher, Bounds, applies_to_each_job};
use crate::pinning;
use crate::store::{Store, StoreError, StoreResult};

/// One result per request, in order.
pub type Outputs<'a, T> = BoxFuture<'a, StoreResult<Vec<T>>>;

/// One caller's part of a statement. It must be cheap to clone, and the statement must not wait long for a lock.
pub trait Request: Clone + Debug + Send + Sync + 'static {
    type Output: Debug + Send;
    /// An estimate of the bytes that the request sends or receives, if they can be many.
    fn bytes(&self) -> usize {
        0
    }
    fn execute<'a>(store: &'a Store, requests: &'a [Self]) -> Outputs<'a, Self::Output>;
}

/// The part of the pool that several kinds of statement may use together. Clones share the limit.
#[derive(Clone, Debug)]
pub struct Connections {
    pub store: Store,
    pub permits: Arc<Semaphore>,
    /// A request that has waited this long is not sent, so that no backlog builds up while the database hangs.
    pub wait_max: Duration,
}

pub type SharedStatement<R> = Batcher<Executor<R>>;

#[derive(Debug)]
pub struct Executor<R>(Connections, std::marker::PhantomData<R>);

#[derive(Debug)]
pub struct Job<R: Request> {
    request: R,
    deadline: Instant,
    reply: oneshot::Sender<Reply<R::Output>>,
}

#[derive(Debug)]
enum Reply<T> {
    /// The result, and the database generation that it comes from.
    Done(StoreResult<T>, Option<u64>),
    RepeatAlone,
}

impl Connections {
    pub fn share<R: Request>(&self, bounds: Bounds) -> SharedStatement<R> {
        Batcher::new(Executor(self.clone(), std::marker::PhantomData), bounds)
    }

    async fn execute<R: Request>(&self, requests: &[R]) -> StoreResult<Vec<R::Output>> {
        let permit = tokio::time::timeout(self.wait_max, self.permits.acquire()).await;
        let _permit = permit.map_err(|_| StoreError::no_connection())?;
        R::execute(&self.store, requests).await
    }
}

impl<R: Request> SharedStatement<R> {
    /// Executes the request, together with those of other callers.
    pub async fn call(&self, request: R) -> StoreResult<R::Output> {
        let connections = &self.batch().0;
        let lost = || StoreError::no_response("a shared statement");
        let (reply, result) = oneshot::channel();
        let job = Job { request: request.clone(), deadline: Instant::now() + connections.wait_max, reply };
        let submitted = tokio::time::timeout(connections.wait_max, self.submit_when_free(job)).await;
        // At shutdown, the workers may stop before their last callers.
        let has_workers = submitted.map_err(|_| StoreError::no_connection())?.is_ok();
        if has_workers && let Reply::Done(output, generation) = result.await.map_err(|_| lost())? {
            pinning::inherit(generation);
            return output;
        }
        connections.execute(&[request]).await?.pop().ok_or_else(lost)
    }
}

impl<R: Request> Batch for Executor<R> {
    type Job = Job<R>;
    type State = ();
    const SPAN: &'static str = "shared statement";
    const OVERLOADED: &'static str = "too many requests in progress";

    fn lingers((): &(), jobs: &[Job<R>]) -> bool {
        jobs.len() > 1
    }

    fn state(&self) {}

    fn weight(job: &Job<R>) -> usize {
        job.request.bytes()
    }

    async fn run(&self, (): &mut (), jobs: Vec<Job<R>>) -> Vec<Job<R>> {
        let (mut requests, mut replies, now) = (Vec::new(), Vec::new(), Instant::now());
        for job in jobs {
            if job.deadline < now {
                let _ = job.reply.send(Reply::Done(Err(StoreError::no_connection()), None));
            } else {
                requests.push(job.request);
                replies.push(job.reply);
            }
        }
        if requests.is_empty() {
            return Vec::new();
        }
        let done = |output| Reply::Done(output, pinning::pinned());
        let results: Vec<Reply<R::Output>> = match self.0.execute(&requests).await {
            Ok(outputs) => outputs.into_iter().map(Ok).map(done).collect(),
            // A batch of an outdated generation can include callers that hold no ids yet.
            Err(error)
                if !error.is_outdated() && (error.is_timeout() || applies_to_each_job(&error, requests.len())) =>
            {
                requests.iter().map(|_| done(Err(error.duplicate()))).collect()
            }
            Err(_) => requests.iter().map(|_| Reply::RepeatAlone).collect(),
        };
        for (reply, result) in replies.into_iter().zip(results) {
            let _ = reply.send(result);
        }
        Vec::new()
    }
}
