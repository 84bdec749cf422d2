//! The problem of a partition that waits for a job which keeps failing, or crashing its worker.

use std::collections::{HashMap, HashSet};

use metrics::gauge;
use metrics_exporter_prometheus::PrometheusBuilder;

use super::Problems;
use super::kind::{Kind, counted};
use crate::broker::ack::last_errors;
use crate::broker::activity::watched_queues::label_value;
use crate::broker::error::BrokerResult;
use crate::ids::{QueueName, TenantId};
use crate::input::shell_word;
use crate::metrics::{ALL, HELD_JOB_FAILURES};
use crate::store::inspect::groups::GroupTotals;
use crate::store::problems::Problem;
use crate::store::problems::held_jobs::HeldJob;

/// The metrics name the held jobs of at most this many groups.
const NAMED_MAX: usize = 20;

fn subject(group: &GroupTotals) -> Problem {
    Kind::HeldJob.of_group(group.tenant, &group.queue, &group.group, "has a held job")
}

fn describe(subject: Problem, job: &HeldJob) -> Problem {
    let what = if job.has_crashed {
        "keeps crashing its worker, so the partition is paused".to_owned()
    } else {
        format!("has failed {} times, and the partition waits for it", job.failures)
    };
    let others = match job.partitions - 1 {
        0 => String::new(),
        others => format!(" Jobs are also held in at least {}.", counted(others, "other partition")),
    };
    let found = format!("The job at offset {} of partition {} {what}.{others}", job.offset, job.partition);
    let remedy = "Fix the cause, and retry the job now with this command. With --dead-letter instead of --retry, the later \
                  jobs of the partition run without it:";
    let options = format!("--retry --partition={} --offset={}", shell_word(&job.partition), job.offset);
    let problem = subject.explained(found, remedy).sized(job.partitions, "held").with_group_command(&options);
    Problem { is_critical: true, ..problem }
}

/// Whether the group's held jobs account for this problem.
fn explains(job: &HeldJob, group: &GroupTotals, problem: &Problem) -> bool {
    match problem.known_kind() {
        Some(Kind::GroupLagging) => job.partitions >= group.lagging,
        Some(Kind::GroupPaused) => !group.is_group_paused && job.paused_partitions >= group.paused_partitions,
        _ => false,
    }
}

impl Problems {
    /// Returns the problems of each group, including that of its held jobs.
    pub(super) async fn of_groups(
        &self,
        groups: &[GroupTotals],
        pops_are_paused: bool,
    ) -> BrokerResult<Vec<Vec<Problem>>> {
        let ordered = groups.iter().enumerate().filter(|(_, group)| group.is_ordered && group.lag > 0);
        let mut subjects: Vec<_> = ordered.map(|(nth, group)| (nth, subject(group))).collect();
        // A job is found while it waits. Its problem must then outlast each retry, and an absence of workers.
        let ids: Vec<_> = subjects.iter().map(|(_, subject)| subject.id).collect();
        let listed: HashSet<_> = self.store.problems_by_id(&ids).await?.into_iter().map(|problem| problem.id).collect();
        subjects.retain(|(nth, subject)| {
            groups[*nth].retrying + groups[*nth].paused_partitions > 0 || listed.contains(&subject.id)
        });
        let jobs = self.store.held_jobs(&Vec::from_iter(subjects.iter().map(|(_, subject)| subject))).await?;
        let mut held: HashMap<_, _> =
            subjects.into_iter().zip(jobs).filter_map(|((nth, subject), job)| Some((nth, (subject, job?)))).collect();
        let of_group = |(nth, group): (usize, &GroupTotals)| {
            let mut problems = group.problems(pops_are_paused);
            if let Some((subject, job)) = held.remove(&nth) {
                problems.retain(|problem| !explains(&job, group, problem));
                problems.insert(0, describe(subject, &job));
            }
            problems
        };
        Ok(groups.iter().enumerate().map(of_group).collect())
    }

    /// Appends the last errors of held jobs to their problems. An error can quote a payload, so it is not stored or logged,
    /// and the caller must have the right to see payloads.
    pub async fn add_errors(&self, problems: &mut [Problem]) -> BrokerResult<()> {
        let held: Vec<_> = problems.iter_mut().filter(|problem| problem.known_kind() == Some(Kind::HeldJob)).collect();
        let jobs = self.store.held_jobs(&Vec::from_iter(held.iter().map(|problem| &**problem))).await?;
        for (problem, job) in held.into_iter().zip(jobs) {
            let Some((job, (tenant, name))) = job.zip(problem.tenant.zip(problem.queue.as_deref())) else { continue };
            let queue = QueueName { tenant: TenantId(tenant), name };
            if let Some(text) = job.last_error().and_then(|error| last_errors::text_of(&self.encryption, queue, &error))
            {
                // The stored text may be about a job that has since been finished.
                problem.found = format!("{} Last error: {text}", describe(problem.clone(), &job).found);
            }
        }
        Ok(())
    }

    /// Renders the gauge from which the alert takes the names of partitions. Like all names in metrics, they are those of the
    /// default tenant.
    pub(super) async fn render_held_jobs(&self, mut named: Vec<&Problem>) -> BrokerResult<String> {
        named.retain(|problem| problem.tenant == Some(TenantId::DEFAULT.0));
        named.sort_unstable_by_key(|problem| (problem.since, problem.id));
        named.truncate(NAMED_MAX);
        let jobs = self.store.held_jobs(&named).await?;
        let recorder = PrometheusBuilder::new().build_recorder();
        metrics::with_local_recorder(&recorder, || {
            for metric in ALL.iter().filter(|metric| metric.name == HELD_JOB_FAILURES) {
                metrics::describe_gauge!(metric.name, metric.help);
            }
            for (problem, job) in named.iter().zip(jobs).filter_map(|(problem, job)| Some((problem, job?))) {
                let [queue, group] = [&problem.queue, &problem.group].map(|name| name.as_deref().unwrap_or_default());
                let names = [("queue", queue), ("group", group), ("partition", job.partition.as_str())];
                gauge!(HELD_JOB_FAILURES, &names.map(|(label, name)| (label, label_value(name)))).set(job.failures);
            }
        });
        Ok(recorder.handle().render())
    }
}
