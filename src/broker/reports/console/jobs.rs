//! Caches the lists of jobs, which scan partitions.

use std::sync::Arc;

use super::{Console, QUERY_WAIT};
use crate::broker::catalog::queues::Queue;
use crate::broker::error::BrokerResult;
use crate::broker::reports::jobs::search::{FoundJob, JobKind, JobSearch, Scanned};
use crate::broker::reports::jobs::{JobPage, JobRange, Jobs};

const JOBS_MAX: usize = 20;

impl Console {
    /// A page of jobs has an exact total up to this number.
    pub const JOBS_COUNTED: i64 = 1000;

    pub async fn search_jobs(
        &self,
        jobs: &Jobs,
        kind: JobKind,
        search: &JobSearch,
    ) -> BrokerResult<Option<Arc<Scanned<FoundJob>>>> {
        let (jobs, asked) = (jobs.clone(), search.clone());
        let find = async move { Ok(Arc::new(jobs.search(kind, &asked).await?.0)) };
        self.caches.job_searches.get_or_refresh(&(kind, search.clone()), QUERY_WAIT, find).await
    }

    pub async fn job_page(&self, jobs: &Jobs, queue: &Queue, range: JobRange) -> BrokerResult<Option<Arc<JobPage>>> {
        // The name keeps tenants apart if a failover gives the queue's id to another queue.
        let key = (queue.qualified_name().to_owned(), range.clone());
        let (jobs, queue) = (jobs.clone(), queue.clone());
        let find =
            async move { Ok(Arc::new(jobs.list(&queue, &range, JOBS_MAX, Some(Self::JOBS_COUNTED + 1)).await?.0)) };
        self.caches.jobs.get_or_refresh(&key, QUERY_WAIT, find).await
    }
}
