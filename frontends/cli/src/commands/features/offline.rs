//! Runs an offline feature store task (a load, query or join) as a command, which is a program that
//! the cluster runs on a worker, and fetches its result.

use std::path::{Path, PathBuf};

use api::ExitClass;
use api::records::{Phase, Workload};
use api::spec::command::{CommandSpec, KIND_COMMAND};
use client::offline::{
    OfflineTask, OfflineTaskError, OfflineTaskSummary, RESULT_FOLDER, read_summary,
};
use coordinator_core::kinds::publish;
use store::{FileTree, Store};
use tempfile::TempDir;

use crate::args::GlobalArgs;
use crate::commands::record_lookup;
use crate::context::ClusterAccess;
use crate::error::{CliError, ErrorContext, Result};
use crate::signals::{EXIT_INTERRUPTED, Signals};
use crate::{follow, output, waiting};

/// After this long, the command's status is printed, so that the user sees what it is waiting for.
const STATUS_DELAY: std::time::Duration = std::time::Duration::from_secs(5);

/// The output of a successful task.
pub(super) struct TaskOutput {
    pub(super) summary: OfflineTaskSummary,
    folder: TempDir,
}

impl TaskOutput {
    /// Returns the local path of a result file. Results that were written to a bucket have no local
    /// files.
    pub(super) fn result_path(&self, name: &str) -> PathBuf {
        self.folder.path().join("result").join(name)
    }
}

impl From<OfflineTaskError> for CliError {
    fn from(error: OfflineTaskError) -> Self {
        match error {
            OfflineTaskError::Client(error) => error.into(),
            OfflineTaskError::Store(error) => error.into(),
            OfflineTaskError::Host(_) => Self::internal(error.to_string()),
        }
    }
}

/// Runs `task` to completion, and downloads its result to a temporary folder in `parent_dir`.
/// Ctrl-C stops the task.
pub(super) async fn run_task(
    global: &GlobalArgs,
    task: OfflineTask<'_>,
    parent_dir: &Path,
) -> Result<TaskOutput> {
    let (access, store_config) = ClusterAccess::find(global)?;
    let client = access.connect().await?;
    let store = Store::open(&store_config, &store_config.uri)?;
    let folder = tempfile::Builder::new().prefix(".features").tempdir_in(parent_dir);
    let folder = folder.or_usage(format!("cannot write to `{}`", parent_dir.display()))?;

    // The task's `do` key names the operation.
    let name = record_lookup::generate_name(
        &format!("features-{}", super::format_value(task.task.get("do"))),
        "",
    )?;
    let writes_to_bucket = task.output.is_some();
    let spec = client.offline_command(&store_config, name, task).await?;
    let mut signals = Signals::new()?;
    let id = client.submit(&spec).await?.id;

    let has_finished = |it: &Workload<CommandSpec>| {
        publish::effective_phase(&it.spec.outputs, &it.status).is_terminal()
    };
    let report_progress = async {
        tokio::time::sleep(STATUS_DELAY).await;
        let workload = client.workload(KIND_COMMAND, &format!("@{id}")).await;
        if let Some(status) = workload.ok().map(|it| it.status).filter(|_| !global.json) {
            eprintln!("`{id}` {}", follow::format_status(status.phase, &status.reason));
        }
        let no_bar = indicatif::ProgressBar::hidden();
        waiting::print_setup_steps(&client, &no_bar, KIND_COMMAND, id.as_str()).await
    };

    let final_record = tokio::select! {
        final_record = client.wait_until(KIND_COMMAND, id.as_str(), has_finished) => final_record?,
        never = report_progress => match never {},
        () = signals.wait() => {
            client.stop::<CommandSpec>(KIND_COMMAND, &format!("@{id}")).await?;
            drop(folder);
            std::process::exit(EXIT_INTERRUPTED)
        }
    };

    // The command has ended, so Ctrl-C now only has to end this process.
    tokio::spawn(async move {
        signals.wait().await;
        std::process::exit(EXIT_INTERRUPTED)
    });

    let deleted_error =
        || CliError::new(ExitClass::JobStopped, format!("command `{id}` was deleted"));
    let status = final_record.ok_or_else(deleted_error)?.status;
    let saved_files = FileTree::load_saved(&store, &id).await?;
    let summary = read_summary(&store, &saved_files).await?;
    let is_conclusive =
        |it: &OfflineTaskSummary| it.error.is_some() || status.phase == Phase::Succeeded;
    let Some(summary) = summary.filter(is_conclusive) else {
        let message =
            format!("command `{id}` {}", follow::format_status(status.phase, &status.reason));
        let class = match status.phase {
            Phase::Stopped => ExitClass::JobStopped,
            _ => ExitClass::JobFailed,
        };
        return Err(
            CliError::new(class, message).with_hint(format!("`cluster logs {id}` shows more"))
        );
    };

    // Keep the command's record if the result went to a bucket, because the result's lineage refers
    // to that record.
    if !writes_to_bucket || summary.error.is_some() {
        saved_files
            .subtree(RESULT_FOLDER)
            .restore(&store, &folder.path().join("result"), false)
            .await?;
        // Ignore errors, because a leftover record does no harm.
        let _ = client.delete(KIND_COMMAND, &format!("@{id}")).await;
    }

    if let Some(error) = &summary.error {
        return Err(CliError::usage(output::sanitize(error)));
    }
    summary.notes.iter().for_each(|note| eprintln!("note: {}", output::sanitize(note)));
    Ok(TaskOutput { summary, folder })
}
