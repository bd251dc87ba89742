//! The short run before a training, which checks the table and drafts a flow (the data preparation
//! steps). Its record is deleted afterwards, unless it crashed.

use std::time::{Duration, Instant};

use api::ExitClass;
use api::protocol::session::ExitCause;
use api::records::{JobStatus, Phase, Workload};
use api::spec::command::{CommandSpec, KIND_COMMAND};
use client::{ClientError, ClusterClient};
use indicatif::ProgressBar;
use python::automl::{FLOW_FILE, REPORT_FILE};
use serde::de::IgnoredAny;
use serde_json::Value;
use store::{FileTree, SAVED_OUTPUT, Store};

use crate::error::{CliError, ErrorContext, Result};
use crate::signals::Signals;
use crate::{follow, output};

/// The exit code when the job rejects the table or the worker cannot find it. The last line of
/// output is then the complete error. A crash has a different code (`automl/__main__.py`).
const EXIT_TABLE_REJECTED: i32 = 1;
const MAX_FILE_BYTES: u64 = 32 << 20;
/// The longest time that a command normally takes to start and exit. Anything beyond this counts as
/// queueing or installing packages.
const MAX_STARTUP_TIME: Duration = Duration::from_secs(2);

/// The results of the draft run.
pub(super) struct DraftResult {
    /// The text of flow.toml.
    pub(super) flow: String,
    /// The part of the report that is known before training.
    pub(super) report: Value,
    /// The time that the job needs to load the table before it can train.
    pub(super) load_time: Duration,
    /// The time spent queueing and installing packages.
    pub(super) wait_time: Duration,
}

/// Reads a text file that a command saved.
pub(super) async fn read_saved_text(store: &Store, tree: &FileTree, name: &str) -> Result<String> {
    let file = tree.files().find(|(path, _)| *path == name);
    let (_, file) = file.ok_or_else(|| CliError::internal(format!("the job wrote no `{name}`")))?;
    Ok(String::from_utf8_lossy(&store.get_bounded(&file.key, MAX_FILE_BYTES).await?).into_owned())
}

/// Reads the JSON report that a command saved.
pub(super) async fn read_saved_report(store: &Store, tree: &FileTree) -> Result<Value> {
    let report = serde_json::from_str(&read_saved_text(store, tree, REPORT_FILE).await?);
    report.map(Value::Object).or_internal(format!("cannot read the job's `{REPORT_FILE}`"))
}

/// Runs the command. Ctrl-C stops it.
pub(super) async fn run(
    client: &ClusterClient,
    store: &Store,
    command: &CommandSpec,
    signals: &mut Signals,
) -> Result<DraftResult> {
    let started_at = Instant::now();
    let id = client.submit(command).await?.id;
    let run_reference = format!("@{id}");
    let progress_bar = ProgressBar::hidden();

    let mut completion = std::pin::pin!(wait_for_completion(client, id.as_str()));
    let status = tokio::select! {
        status = &mut completion => status?,
        never = follow::report_wait_reasons(client, &progress_bar, KIND_COMMAND, id.as_str(), false) => match never {},
        () = signals.wait() => {
            client.stop::<IgnoredAny>(KIND_COMMAND, &run_reference).await?;
            signals.or_exit(completion).await?
        }
    };

    let result = match (status.phase, status.first_cause.as_ref().map(|it| &it.cause)) {
        (Phase::Succeeded, _) => {
            let tree = FileTree::load_saved(store, &id).await?.subtree(SAVED_OUTPUT);
            let report = read_saved_report(store, &tree).await?;
            let seconds = report["seconds"].as_f64().unwrap_or_default();
            let load_time = Duration::try_from_secs_f64(seconds).unwrap_or_default();
            let wait_time = started_at.elapsed().saturating_sub(load_time + MAX_STARTUP_TIME);
            Ok(DraftResult {
                flow: read_saved_text(store, &tree, FLOW_FILE).await?,
                report,
                load_time,
                wait_time,
            })
        }
        (Phase::Stopped, _) => Err(CliError::new(ExitClass::JobStopped, "stopped before training")),
        (_, Some(ExitCause::Code { code: EXIT_TABLE_REJECTED, message, .. })) => {
            Err(CliError::usage(output::sanitize(message)))
        }
        // Keep the record, so that the user can read its log.
        _ => {
            let message = format!(
                "checking the table {}",
                follow::format_status(status.phase, &status.reason)
            );
            return Err(CliError::new(ExitClass::JobFailed, message)
                .with_hint(format!("`cluster logs {run_reference}` shows its output")));
        }
    };

    client.delete(KIND_COMMAND, &run_reference).await?;
    result
}

async fn wait_for_completion(client: &ClusterClient, id: &str) -> Result<JobStatus> {
    let has_finished = |it: &Workload<IgnoredAny>| it.status.phase.is_terminal();
    let record = client.wait_until(KIND_COMMAND, id, has_finished).await?;
    Ok(record.ok_or_else(|| ClientError::NotFound(format!("`{id}` was deleted")))?.status)
}
