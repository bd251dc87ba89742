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
use store::{SAVED_OUTPUT, Store, Tree};

use crate::error::{CliError, Context, Result};
use crate::signals::Signals;
use crate::{follow, output};

/// The exit code when the job rejects the table or the worker cannot find it. The last line of
/// output is then the complete error. A crash has a different code (`automl/__main__.py`).
const EXIT_REFUSED: i32 = 1;
const FILE_BYTES_MAX: u64 = 32 << 20;
/// The longest that a command takes to start and exit, unless it waits for a slot or installs
/// packages.
const START_MAX: Duration = Duration::from_secs(2);

/// The results of the draft run.
pub(super) struct Draft {
    /// The text of flow.toml.
    pub(super) flow: String,
    /// The part of the report that is known before training.
    pub(super) report: Value,
    /// The time that the job needs to load the table before it can train.
    pub(super) reading: Duration,
    /// The time spent queueing and installing packages.
    pub(super) waited: Duration,
}

/// Reads a text file that a command saved.
pub(super) async fn text_in(store: &Store, tree: &Tree, name: &str) -> Result<String> {
    let file = tree.files().find(|(path, _)| *path == name);
    let (_, file) = file.ok_or_else(|| CliError::internal(format!("the job wrote no `{name}`")))?;
    Ok(String::from_utf8_lossy(&store.get_bounded(&file.key, FILE_BYTES_MAX).await?).into_owned())
}

/// Reads the JSON report that a command saved.
pub(super) async fn report_in(store: &Store, tree: &Tree) -> Result<Value> {
    let report = serde_json::from_str(&text_in(store, tree, REPORT_FILE).await?);
    report.map(Value::Object).or_internal(format!("cannot read the job's `{REPORT_FILE}`"))
}

/// Runs the command. Ctrl-C stops it.
pub(super) async fn run(
    client: &ClusterClient,
    store: &Store,
    command: &CommandSpec,
    signals: &mut Signals,
) -> Result<Draft> {
    let (begun, id) = (Instant::now(), client.submit(command).await?.id);
    let (at, bar) = (format!("@{id}"), ProgressBar::hidden());

    let mut ending = std::pin::pin!(end(client, id.as_str()));
    let status = tokio::select! {
        status = &mut ending => status?,
        never = follow::tell_wait(client, &bar, KIND_COMMAND, id.as_str(), false) => match never {},
        () = signals.wait() => {
            client.stop::<IgnoredAny>(KIND_COMMAND, &at).await?;
            signals.or_exit(ending).await?
        }
    };

    let drafted = match (status.phase, status.first_cause.as_ref().map(|it| &it.cause)) {
        (Phase::Succeeded, _) => {
            let tree = Tree::of_saved(store, &id).await?.folder(SAVED_OUTPUT);
            let report = report_in(store, &tree).await?;
            let seconds = report["seconds"].as_f64().unwrap_or_default();
            let reading = Duration::try_from_secs_f64(seconds).unwrap_or_default();
            let waited = begun.elapsed().saturating_sub(reading + START_MAX);
            Ok(Draft { flow: text_in(store, &tree, FLOW_FILE).await?, report, reading, waited })
        }
        (Phase::Stopped, _) => {
            Err(CliError::new(ExitClass::JobStopped, "stopped before the training"))
        }
        (_, Some(ExitCause::Code { code: EXIT_REFUSED, message, .. })) => {
            Err(CliError::usage(output::cell(message)))
        }
        // Keep the record, so that the user can read its log.
        _ => {
            let text =
                format!("checking the table {}", follow::sentence(status.phase, &status.reason));
            return Err(CliError::new(ExitClass::JobFailed, text)
                .with_hint(format!("`cluster logs {at}` shows its output")));
        }
    };

    client.delete(KIND_COMMAND, &at).await?;
    drafted
}

async fn end(client: &ClusterClient, id: &str) -> Result<JobStatus> {
    let has_ended = |it: &Workload<IgnoredAny>| it.status.phase.is_terminal();
    let ended = client.wait_until(KIND_COMMAND, id, has_ended).await?;
    Ok(ended.ok_or_else(|| ClientError::NotFound(format!("`{id}` was deleted")))?.status)
}
