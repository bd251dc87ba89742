//! Tells the user what a command is waiting for, so that a long wait does not look like a hang.

use std::collections::BTreeSet;
use std::time::Duration;

use api::pb::LogsRequest;
use api::protocol::query::{Condition, Operator, Query};
use client::{ClientError, ClusterClient};
use coordinator_core::kinds::analysis::Analysis;
use coordinator_core::kinds::transform::Transform;
use coordinator_core::kinds::tuning::Tuning;
use coordinator_core::kinds::{Envelope, Kind};
use indicatif::ProgressBar;
use serde_json::Value;
use tokio_stream::StreamExt;

use crate::output;

/// Shorter waits need no message.
const ANNOUNCE_DELAY: Duration = Duration::from_secs(2);
/// How far back to search the log, because a setup step that began before the wait may still be
/// running.
const LOOK_BACK_MS: u64 = 10_000;
/// How often to check whether a newer workload has started.
const RECHECK_INTERVAL: Duration = Duration::from_secs(5);
/// The prefix of the lines that Cohort itself writes into a task's log.
const NOTE_PREFIX: &str = "cluster: ";
/// A regular expression for the words that announce a slow step or a restriction in those lines.
const SLOW_STEPS: &str =
    "installing|adding|building|getting|unpacking|download|waiting|vLLM serves only";
/// The kinds that own workloads, and can themselves belong to a pipeline run or a monitor.
const NESTED_KINDS: [&str; 3] = [Analysis::NAME, Transform::NAME, Tuning::NAME];

/// Awaits `work`, and prints "waiting for DESCRIPTION" if it takes a while.
pub async fn announce_if_slow<T>(description: &str, work: impl Future<Output = T>) -> T {
    let mut work = Box::pin(work);
    if let Ok(result) = tokio::time::timeout(ANNOUNCE_DELAY, &mut work).await {
        return result;
    }
    eprintln!("waiting for {}", output::sanitize(description));
    work.await
}

/// Prints the slow setup steps of a record's workloads, such as installing packages, above the bar.
/// Commands that show the log do not need this function.
pub async fn print_setup_steps(
    client: &ClusterClient,
    bar: &ProgressBar,
    kind: &str,
    id: &str,
) -> ! {
    let since_ms = api::now_ms().saturating_sub(LOOK_BACK_MS);
    let mut printed_steps = BTreeSet::new();
    loop {
        tokio::time::sleep(ANNOUNCE_DELAY).await;

        // Ignore errors: the caller watches the record at the same time, and reports them.
        let Ok(Some(workload)) = newest_active_workload(client, kind, id).await else { continue };
        let request = LogsRequest {
            job: format!("@{workload}"),
            follow: true,
            since_ms,
            patterns: vec![format!("^{NOTE_PREFIX}.*\\b({SLOW_STEPS})")],
            ..LogsRequest::default()
        };
        let Ok(mut lines) = client.read_logs(request).await else { continue };

        loop {
            let line = match tokio::time::timeout(RECHECK_INTERVAL, lines.next()).await {
                Ok(Some(Ok(line))) => line,
                Ok(_) => break,
                Err(_) => match newest_active_workload(client, kind, id).await {
                    Ok(Some(newest)) if newest != workload => break,
                    _ => continue,
                },
            };
            if let Some(step) = line.text.strip_prefix(NOTE_PREFIX)
                && printed_steps.insert(step.to_owned())
            {
                bar.suspend(|| eprintln!("{}", output::sanitize(step)));
            }
        }
    }
}

/// Descends from a record through its newest unfinished children, and returns the id of the workload at the end.
async fn newest_active_workload(
    client: &ClusterClient,
    kind: &str,
    id: &str,
) -> Result<Option<String>, ClientError> {
    let mut kind = kind.to_owned();
    let mut id = id.to_owned();
    while !api::WorkloadSpec::KINDS.contains(&kind.as_str()) {
        let query = Query {
            kinds: api::WorkloadSpec::KINDS
                .iter()
                .chain(&NESTED_KINDS)
                .map(ToString::to_string)
                .collect(),
            filter: vec![
                Condition::new("parent", Operator::Equal, format!("{kind}/{id}")),
                Condition::new("ended", Operator::Equal, Value::Null),
            ],
            descending: true,
            limit: Some(1),
            ..Query::default()
        };
        let Some(child) = client.query::<Envelope>(&query).await?.records.pop() else {
            return Ok(None);
        };
        kind = child.kind;
        id = child.record.id;
    }
    Ok(Some(id))
}
