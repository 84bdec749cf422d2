//! The JSON form of a problem, which the doctor's report and the list of consumer groups share.

use uuid::Uuid;

use crate::broker::reports::problems::Problem;
use crate::http::schema::models::{Time, models};
use crate::http::schema::words;

models! {
    Serialize, "camelCase";

    /// An entry of the list of problems.
    pub struct ListedProblem<'a> {
        /// Later releases may add kinds.
        kind: &'a str,
        severity: &'a str = words(&["warning", "critical"]),
        /// Null for a problem of the database or a broker.
        tenant: Option<Uuid>,
        queue: Option<&'a str>,
        group: Option<&'a str>,
        since: Option<Time>,
        found: &'a str,
        remedy: &'a str,
        /// The command with which the remedy continues, or empty.
        command: &'a str,
    }
}

impl<'a> From<&'a Problem> for ListedProblem<'a> {
    fn from(problem: &'a Problem) -> ListedProblem<'a> {
        ListedProblem {
            kind: &problem.kind,
            severity: problem.severity(),
            tenant: problem.tenant,
            queue: problem.queue.as_deref(),
            group: problem.group.as_deref(),
            since: problem.since.map(Time::seconds),
            found: &problem.found,
            remedy: &problem.remedy,
            command: &problem.command,
        }
    }
}
