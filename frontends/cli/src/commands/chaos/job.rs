//! Selects and watches the job that `cluster chaos` targets. Formats its status changes during the
//! run, and prints a summary at the end.

use std::time::Duration;

use api::protocol::events::JobEvent;
use api::protocol::query::{Condition, Operator};
use api::records::{JobRecord, JobStatus, Phase};
use api::{ExitClass, Generation, Name};
use client::{ClusterClient, EventStream};
use tokio_stream::StreamExt;

use crate::commands::cost;
use crate::commands::jobs::{format_restarts, show_goodput};
use crate::error::{CliError, Result};
use crate::output;

/// Pause between two attempts to follow the job while the cluster has no leader.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// Returns the named job, or else the only unfinished job.
pub async fn select_job(client: &ClusterClient, name: Option<&str>) -> Result<JobRecord> {
    if let Some(name) = name {
        let (_, job) = client.job(name).await?;
        if job.status.phase.is_terminal() {
            let message = format!("job `{name}` has already finished ({})", job.status.phase);
            return Err(CliError::new(ExitClass::Conflict, message));
        }
        return Ok(job);
    }

    let filter = vec![Condition::new("ended", Operator::Equal, serde_json::Value::Null)];
    let mut running_jobs: Vec<JobRecord> = client.records(api::records::KIND_JOB, filter).await?;
    match (running_jobs.pop(), running_jobs.as_slice()) {
        (Some(job), []) => Ok(job),
        (None, _) => Err(CliError::new(ExitClass::NotFound, "no job is running")
            .with_hint("submit one with `cluster submit JOB.toml`")),
        (Some(last), others) => {
            let names: Vec<&str> =
                others.iter().chain([&last]).map(|job| job.spec.name.as_str()).collect();
            let message = format!("{} jobs are running: {}", names.len(), names.join(", "));
            Err(CliError::usage(message).with_hint("choose one with --job NAME"))
        }
    }
}

/// Follows the status changes of a job.
pub struct JobWatcher {
    client: ClusterClient,
    name: Name,
    events: Option<EventStream>,
    /// The phase, generation and rank count of the last returned status. The *generation* increases
    /// whenever the job's ranks are restarted or regrouped.
    last_reported: Option<(Phase, Generation, usize)>,
}

impl JobWatcher {
    /// Creates a watcher for the job `name`.
    pub fn new(client: &ClusterClient, name: &Name) -> Self {
        Self { client: client.clone(), name: name.clone(), events: None, last_reported: None }
    }

    /// Waits until the phase, the generation or the number of ranks has changed. Keeps retrying
    /// while the cluster has no leader. No change is lost if this future is dropped.
    pub async fn next_status(&mut self) -> JobStatus {
        loop {
            if self.events.is_none() {
                self.events = self.client.watch(&self.name).await.ok();
            }
            let Some(events) = &mut self.events else {
                tokio::time::sleep(RETRY_INTERVAL).await;
                continue;
            };

            match events.next().await {
                Some(Ok(JobEvent::Status(status))) => {
                    let summary = (status.phase, status.generation, status.gang.len());
                    if self.last_reported.replace(summary) != Some(summary) {
                        return *status;
                    }
                }
                Some(Ok(_)) => {}
                Some(Err(_)) | None => {
                    self.events = None;
                    tokio::time::sleep(RETRY_INTERVAL).await;
                }
            }
        }
    }

    /// Waits until the job has ended.
    pub async fn wait_until_finished(&mut self) -> Result<JobRecord> {
        while !self.last_reported.is_some_and(|(phase, ..)| phase.is_terminal()) {
            self.next_status().await;
        }
        Ok(self.client.job(&self.name).await?.1)
    }
}

/// Formats a line such as "job is running, generation 2, 4 ranks".
pub fn format_status(status: &JobStatus) -> String {
    let ranks = output::format_count(status.gang.len(), "rank");
    let reason = match status.phase {
        Phase::Running => String::new(),
        _ => format!(": {}", status.reason),
    };
    format!("job is {}, generation {}, {ranks}{reason}", status.phase, status.generation.0)
}

/// Returns the job's summary as JSON.
pub fn summary_json(job: &JobRecord) -> serde_json::Value {
    let status = &job.status;
    serde_json::json!({
        "job": job.spec.name,
        "phase": status.phase,
        "generation": status.generation,
        "restarts": status.restarts,
        "regroups": status.regroups,
        "failures": status.failures,
        "goodput": status.goodput.fraction(),
        "rank_time": status.goodput,
        "cost": cost::cost_json(status),
    })
}

/// Prints the summary of the job.
pub fn print_summary(job: &JobRecord) {
    let status = &job.status;
    let name = &job.spec.name;
    let phase = status.phase;
    let restarts = format_restarts(status);
    output::print_line(&format!("job `{name}` is {phase}; restarts: {restarts}"));
    show_goodput(&status.goodput);
    cost::print_cost(status);
}
