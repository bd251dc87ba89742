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
use crate::commands::jobs::{restarts, show_goodput};
use crate::error::{CliError, Result};
use crate::output;

/// Pause between two attempts to follow the job while the cluster has no leader.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// Returns the named job, or else the only unfinished job.
pub async fn choose(client: &ClusterClient, name: Option<&str>) -> Result<JobRecord> {
    if let Some(name) = name {
        let (_, job) = client.job(name).await?;
        if job.status.phase.is_terminal() {
            let text = format!("job `{name}` has ended already ({})", job.status.phase);
            return Err(CliError::new(ExitClass::Conflict, text));
        }
        return Ok(job);
    }

    let filter = vec![Condition::new("ended", Operator::Equal, serde_json::Value::Null)];
    let mut going: Vec<JobRecord> = client.records(api::records::KIND_JOB, filter).await?;
    match (going.pop(), going.as_slice()) {
        (Some(job), []) => Ok(job),
        (None, _) => Err(CliError::new(ExitClass::NotFound, "no job is running")
            .with_hint("submit one with `cluster submit JOB.toml`")),
        (Some(last), others) => {
            let names: Vec<&str> =
                others.iter().chain([&last]).map(|job| job.spec.name.as_str()).collect();
            let text = format!("{} jobs are running: {}", names.len(), names.join(", "));
            Err(CliError::usage(text).with_hint("choose one with --job NAME"))
        }
    }
}

/// Follows the status changes of a job.
pub struct Watch {
    client: ClusterClient,
    name: Name,
    events: Option<EventStream>,
    /// Phase, generation and number of ranks of the last returned status.
    told: Option<(Phase, Generation, usize)>,
}

impl Watch {
    /// Creates a watcher for the job `name`.
    pub fn new(client: &ClusterClient, name: &Name) -> Self {
        Self { client: client.clone(), name: name.clone(), events: None, told: None }
    }

    /// Waits until the phase, the generation or the number of ranks has changed. While the cluster
    /// has no leader, it tries again. No change is lost if this future is dropped.
    pub async fn status(&mut self) -> JobStatus {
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
                    let shown = (status.phase, status.generation, status.gang.len());
                    if self.told.replace(shown) != Some(shown) {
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
    pub async fn end(&mut self) -> Result<JobRecord> {
        while !self.told.is_some_and(|(phase, ..)| phase.is_terminal()) {
            self.status().await;
        }
        Ok(self.client.job(&self.name).await?.1)
    }
}

/// Formats a line such as "job is running, generation 2, 4 ranks".
pub fn line(status: &JobStatus) -> String {
    let ranks = output::count(status.gang.len(), "rank");
    let reason = match status.phase {
        Phase::Running => String::new(),
        _ => format!(": {}", status.reason),
    };
    format!("job is {}, generation {}, {ranks}{reason}", status.phase, status.generation.0)
}

/// Returns the job's summary as JSON.
pub fn document(job: &JobRecord) -> serde_json::Value {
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
        "cost": cost::document(status),
    })
}

/// Prints the summary of the job.
pub fn show(job: &JobRecord) {
    let status = &job.status;
    let (name, phase, restarts) = (&job.spec.name, status.phase, restarts(status));
    output::line(&format!("job `{name}` is {phase}; restarts: {restarts}"));
    show_goodput(&status.goodput);
    cost::show(status);
}
