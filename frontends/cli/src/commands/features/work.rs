//! Runs an offline feature store task (a load, query or join) as a command on the cluster, and
//! fetches its result.

use std::path::{Path, PathBuf};

use api::ExitClass;
use api::records::{Phase, Workload};
use api::spec::command::{CommandSpec, KIND_COMMAND};
use client::offline::{RESULT, Summary, Work, WorkError, summary_of};
use coordinator_core::kinds::publish;
use store::{Store, Tree};
use tempfile::TempDir;

use crate::args::Global;
use crate::commands::named;
use crate::context::Access;
use crate::error::{CliError, Context, Result};
use crate::signals::{EXIT_INTERRUPTED, Signals};
use crate::{follow, output, waiting};

/// After this long, the command's status is printed, so that the user sees what it is waiting for.
const PATIENCE: std::time::Duration = std::time::Duration::from_secs(5);

/// The output of a successful task.
pub(super) struct Done {
    pub(super) summary: Summary,
    folder: TempDir,
}

impl Done {
    /// Returns the local path of a result file. Results that were written to a bucket have no local
    /// files.
    pub(super) fn file(&self, name: &str) -> PathBuf {
        self.folder.path().join("result").join(name)
    }
}

impl From<WorkError> for CliError {
    fn from(error: WorkError) -> Self {
        match error {
            WorkError::Client(error) => error.into(),
            WorkError::Store(error) => error.into(),
            WorkError::Host(_) => Self::internal(error.to_string()),
        }
    }
}

/// Runs `task` to completion, and downloads its result to a temporary folder in `parent_dir`.
/// Ctrl-C stops the task.
pub(super) async fn run(global: &Global, work: Work<'_>, beside: &Path) -> Result<Done> {
    let (access, section) = Access::find(global)?;
    let (client, store) = (access.connect().await?, Store::open(&section, &section.uri)?);
    let folder = tempfile::Builder::new().prefix(".features").tempdir_in(beside);
    let folder = folder.or_usage(format!("cannot write to `{}`", beside.display()))?;

    let name = named::after(&format!("features-{}", super::shown(work.task.get("do"))), "")?;
    let is_published = work.output.is_some();
    let spec = client.offline_command(&section, name, work).await?;
    let mut signals = Signals::new()?;
    let id = client.submit(&spec).await?.id;

    let has_ended =
        |it: &Workload<CommandSpec>| publish::phase(&it.spec.outputs, &it.status).is_terminal();
    let tell = async {
        tokio::time::sleep(PATIENCE).await;
        let found = client.workload(KIND_COMMAND, &format!("@{id}")).await;
        if let Some(status) = found.ok().map(|it| it.status).filter(|_| !global.json) {
            eprintln!("`{id}` {}", follow::sentence(status.phase, &status.reason));
        }
        let no_bar = indicatif::ProgressBar::hidden();
        waiting::print_setup_steps(&client, &no_bar, KIND_COMMAND, id.as_str()).await
    };

    let ended = tokio::select! {
        ended = client.wait_until(KIND_COMMAND, id.as_str(), has_ended) => ended?,
        never = tell => match never {},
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

    let gone = || CliError::new(ExitClass::JobStopped, format!("command `{id}` was deleted"));
    let status = ended.ok_or_else(gone)?.status;
    let saved = Tree::of_saved(&store, &id).await?;
    let summary = summary_of(&store, &saved).await?;
    let is_told = |it: &Summary| it.error.is_some() || status.phase == Phase::Succeeded;
    let Some(summary) = summary.filter(is_told) else {
        let text = format!("command `{id}` {}", follow::sentence(status.phase, &status.reason));
        let class = match status.phase {
            Phase::Stopped => ExitClass::JobStopped,
            _ => ExitClass::JobFailed,
        };
        return Err(CliError::new(class, text).with_hint(format!("`cluster logs {id}` shows more")));
    };

    // Keep the command's record if its result was published, because lineage refers to it.
    if !is_published || summary.error.is_some() {
        saved.folder(RESULT).restore(&store, &folder.path().join("result"), false).await?;
        // Ignore errors, because a leftover record does no harm.
        let _ = client.delete(KIND_COMMAND, &format!("@{id}")).await;
    }

    if let Some(error) = &summary.error {
        return Err(CliError::usage(output::cell(error)));
    }
    summary.notes.iter().for_each(|note| eprintln!("note: {}", output::cell(note)));
    Ok(Done { summary, folder })
}
