//! Asks the leader to adopt (take over) a run that another cluster left in the store, and shows the
//! progress.

use std::time::Duration;

use api::protocol::command::Command;
use api::protocol::stored::{AdoptProgress, AdoptRequest, StoredRun};
use api::records::Workload;
use api::spec::command::GIT_SECRET_PREFIX;
use api::{Generation, WorkloadSpec};
use client::ClusterClient;
use coordinator_core::ownership::tag_from_marker;
use store::ownership::LIVENESS_TIMEOUT;

use crate::error::{CliError, Result};
use crate::output;

const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// A job or command that is now queued or running.
pub struct LaunchedRun {
    /// The run's record.
    pub record: Workload<WorkloadSpec>,
    /// Output from this generation (restart) and earlier ones predates the launch.
    pub last_old_generation: Generation,
    /// Whether this continues an earlier run.
    pub is_resumed: bool,
}

/// Continues a stored run.
pub async fn adopt_run(
    client: &ClusterClient,
    run: &StoredRun,
    request: AdoptRequest,
) -> Result<LaunchedRun> {
    check_secrets(run, &request.spec)?;
    let kind = request.spec.kind();
    let command = Command::Adopt(Box::new(request));

    let name = &run.name;
    let owner_cluster = tag_from_marker(&run.cluster);
    let mut has_announced_heartbeat_check = false;
    let mut progress_bar = None;
    // Repeat the same request to poll the adoption's progress.
    loop {
        match client.execute(&command).await? {
            AdoptProgress::Watching if !has_announced_heartbeat_check => {
                has_announced_heartbeat_check = true;
                let seconds = LIVENESS_TIMEOUT.as_secs();
                eprintln!(
                    "checking that cluster {owner_cluster} has stopped training `{name}`: watching its heartbeat for {seconds} s"
                );
            }
            AdoptProgress::Reading | AdoptProgress::Watching => {}
            AdoptProgress::Copying { bytes, total } => {
                let bar = progress_bar.get_or_insert_with(|| {
                    eprintln!(
                        "copying {} of checkpoints and saved files",
                        output::format_bytes(total)
                    );
                    output::progress_bar("copying")
                });
                bar.set_length(total.max(bytes));
                bar.set_position(bytes);
            }
            AdoptProgress::Done { id, generation, step, warnings } => {
                progress_bar.iter().for_each(|bar| bar.finish_and_clear());
                warnings
                    .iter()
                    .for_each(|warning| eprintln!("warning: {}", output::sanitize(warning)));
                let start_point = match (step, &run.spec) {
                    (Some(step), _) => format!("it resumes at step {}", step.0),
                    (None, WorkloadSpec::Job(_)) => {
                        "it has no checkpoint, and starts at step 0".to_owned()
                    }
                    (None, _) => "it starts again with any files that it has saved".to_owned(),
                };
                eprintln!("adopted `{name}` from cluster {owner_cluster} as `{id}`: {start_point}");

                let record = client.workload(kind, &format!("@{id}")).await?;
                return Ok(LaunchedRun {
                    record,
                    last_old_generation: generation,
                    is_resumed: true,
                });
            }
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Fails if `spec` lacks secrets that the stored run had.
fn check_secrets(run: &StoredRun, spec: &WorkloadSpec) -> Result<()> {
    let WorkloadSpec::Command(command) = spec else { return Ok(()) };
    let is_provided = |name: &String| {
        command.secrets.contains_key(name) || command.environment.contains_key(name)
    };
    let missing_secrets = run.secrets.iter().filter(|name| !is_provided(name));

    if missing_secrets.clone().any(|name| name.starts_with(GIT_SECRET_PREFIX)) {
        let message = format!(
            "`{}` needs git credentials for its packages, which are never stored",
            run.name
        );
        return Err(CliError::usage(message).with_hint(
            "repeat its `cluster run` with --resume on a host that has the git credentials",
        ));
    }

    let secret_flags: Vec<String> = missing_secrets
        .map(|name| format!("--secret {}", shlex::try_quote(name).unwrap_or_default()))
        .collect();
    if secret_flags.is_empty() {
        return Ok(());
    }
    Err(CliError::usage(format!(
        "`{}` needs secrets, which are never stored: pass them again with {}",
        run.name,
        output::sanitize(&secret_flags.join(" "))
    )))
}
