//! `two-brokers`: the traffic of `ordinary` on two brokers that share a database. Successive pushes to a partition go to
//! different brokers, and both have consumers, so what one broker has cached about a partition is usually outdated.

use anyhow::Result;

use super::{one_queue, ordinary, traffic};
use crate::args::{Common, TwoBrokersArgs};
use crate::broker_process::BrokerProcess;
use crate::engine::{Bench, Workers};
use crate::report::Report;
use crate::sample::Sampler;

/// Runs it.
pub async fn execute(common: &Common, args: &TwoBrokersArgs) -> Result<Report> {
    let mut first = BrokerProcess::prepare(&args.broker_cmd, None)?;
    let mut second = BrokerProcess::prepare(&args.broker_cmd, None)?;
    let report = measure(&Common { database_url: None, ..common.clone() }, &mut first, &mut second).await;
    let failed = !report.as_ref().is_ok_and(|report| report.verdict.holds());
    // The second broker stops first, while the database still runs.
    second.finish(failed).await.and(first.finish(failed).await).and(report)
}

async fn measure(common: &Common, first: &mut BrokerProcess, second: &mut BrokerProcess) -> Result<Report> {
    first.start_with_own_database().await?;
    second.start(&[("DATABASE_URL", &first.embedded_url()?)]).await?;
    let mut sampler = Sampler::find(common, first.endpoint(), first.pid(), first.pg_data_dir()).await;
    sampler.second_broker = second.pid();
    let mut bench = Bench::with(common, first.endpoint(), sampler, 30.0);
    bench.push_endpoints.push(second.endpoint());
    let mut traffic = traffic(common, one_queue("two-brokers"), &ordinary::DEFAULTS);
    traffic.brokers_in_turn = true;
    let run = bench.run("two-brokers", traffic, true);
    bench.prepare(&run).await?;
    bench.measure("two-brokers", &run, Workers::plain(&run)).await
}
