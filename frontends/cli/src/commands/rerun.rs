//! `cluster rerun`: repeats a job or a command from its record.

use std::io::{self, IsTerminal};
use std::path::Path;
use std::time::Duration;

use api::WorkloadSpec;
use api::config::StoreSection;
use api::spec::buckets::is_object_uri;
use api::tracking::Dataset;
use clap::Args;
use client::ClusterClient;
use requests::rerun::{RerunRequest, new_name};
use serde_json::json;
use tokio::time::{Instant, timeout_at};

use super::{job_file, run, submit};
use crate::args::GlobalArgs;
use crate::context::ClusterAccess;
use crate::error::{CliError, Result};
use crate::follow::follow_job;
use crate::output;
use crate::signals::Signals;

/// How long the CLI spends checking the data for changes. The worker also checks the data, and has
/// the whole run to do so.
const DATA_CHECK_TIMEOUT: Duration = Duration::from_secs(5);

/// Arguments of `cluster rerun`.
#[derive(Debug, Args)]
pub struct RerunArgs {
    /// The name or id of a job or a command.
    run: String,
    /// Change a setting of a job, as for `cluster submit`. For a command, change one of its `--KEY VALUE` options or
    /// SageMaker's hyperparameters, or set `environment.NAME`. May be repeated.
    #[arg(long = "set", value_name = "KEY=VALUE")]
    overrides: Vec<String>,
    /// The name of the new run [default: the original's name, `-rerun-` and a random suffix].
    #[arg(long)]
    name: Option<String>,
    /// The experiment of the new run. The default is the original's.
    #[arg(long)]
    experiment: Option<String>,
    /// Show the progress of a job, or the output of a command, until it ends.
    #[arg(long, short)]
    follow: bool,
}

/// Runs `cluster rerun`.
pub async fn rerun(global: &GlobalArgs, args: &RerunArgs) -> Result<()> {
    let (access, store_config, client) = ClusterAccess::find_and_connect(global).await?;
    let original = client.run(&args.run).await?;
    let name = args.name.as_deref().map_or_else(|| new_name(&original), |it| Ok(it.parse()?))?;
    let experiment = match &args.experiment {
        Some(title) => title.clone(),
        None => client.experiment(&original.experiment).await?.title,
    };
    let request =
        RerunRequest { original: &original, name, experiment, overrides: &args.overrides };

    let mut warnings = PrintedWarnings::default();
    let spec: WorkloadSpec = match &original.workload {
        Some((WorkloadSpec::Job(job), status)) => {
            let mut updated_job = request.build_job(&client, job, status).await?;
            let folder = updated_job.base_model_changed.then_some(Path::new("."));
            job_file::apply_defaults(global, &mut updated_job.job, folder).await?;
            if updated_job.base_model_changed {
                Box::pin(super::models::kept_base::keep_base_model(global, &mut updated_job.job))
                    .await?;
            }
            job_file::finalize_job(global, updated_job.finish()).await?.into()
        }
        Some((WorkloadSpec::Command(command), status)) => {
            let (command, restored_source) = request
                .build_command(&client, command, status, &store_config, access.is_local())
                .await?;
            warnings.print_new(restored_source.warnings);
            command.into()
        }
        _ => {
            let name = output::sanitize(&original.name);
            let message = format!("`{name}` ran outside the cluster, so it cannot be rerun");
            return Err(CliError::usage(message)
                .with_hint("start the program with `cluster run` to be able to rerun it"));
        }
    };

    let record = client.submit(&spec).await?;
    let name = spec.name().as_str();
    let id = format!("@{}", record.id);
    warnings.print_new(check_data(&spec, &access, &store_config).await);

    let summary = format!("`{name}` is a rerun of `{}`", original.id);
    if !args.follow {
        let document = json!({
            "id": record.id, "name": name, "kind": spec.kind(), "state": "queued",
            "repeats": original.id, "warnings": warnings.0,
        });
        let message = match spec {
            WorkloadSpec::Job(_) => {
                format!("{summary}; `cluster follow {name}` shows its progress")
            }
            _ => format!("{summary}; `cluster logs {name} -f` shows its output"),
        };
        output::print_result(global, &document, &message);
        return Ok(());
    }

    if !global.json {
        eprintln!("{summary}");
    }
    let Some(submission) = run::SubmittedCommand::from_restarted(&record) else {
        let status = follow_job(&client, &id, global.json).await?;
        warnings.print_worker_findings(&client, &id).await?;
        return submit::report_job_outcome(global, name, &status, &access).await;
    };

    let can_detach = io::stdin().is_terminal() && io::stderr().is_terminal();
    let final_status =
        run::follow_output(global, &client, &submission, &mut Signals::new()?, can_detach).await?;
    warnings.print_worker_findings(&client, &id).await?;
    run::report_outcome(global, spec.name(), None, final_status)
}

/// Returns a warning for each data channel that has changed since the original run, or that this
/// machine cannot check.
async fn check_data(
    spec: &WorkloadSpec,
    access: &ClusterAccess,
    store_config: &StoreSection,
) -> Vec<String> {
    let Some(original_run) = spec.origin().and_then(|it| it.repeats.as_ref()) else {
        return Vec::new();
    };

    let (channels, selections) = match spec {
        WorkloadSpec::Job(job) => (job.channel_uris(), job.selections()),
        WorkloadSpec::Command(command) => (command.channels.clone(), command.selections.clone()),
        WorkloadSpec::Replicas(_) => Default::default(),
    };

    let deadline = Instant::now() + DATA_CHECK_TIMEOUT;
    let mut warnings = Vec::new();
    for (name, uri) in channels.iter().filter(|(name, _)| original_run.data.contains_key(*name)) {
        let digest =
            store::digest_channel(uri.clone(), selections.get(name).cloned(), store_config.clone());
        // A remote cluster's hosts may have different files at the same path.
        let current_digest = match access.is_local() || is_object_uri(uri) {
            true => timeout_at(deadline, digest).await.ok().and_then(|result| result.ok()),
            false => None,
        };
        warnings.extend(match current_digest {
            Some(_) => Dataset::from_channel(name, uri, current_digest).change_since(original_run),
            None => Some(format!(
                "cannot check the data of channel `{name}` from here; `cluster job {}` will say if they have changed",
                spec.name()
            )),
        });
    }

    warnings
}

/// The warnings printed so far about differences from the original run.
#[derive(Default)]
struct PrintedWarnings(Vec<String>);

impl PrintedWarnings {
    fn print_new(&mut self, warnings: impl IntoIterator<Item = String>) {
        for warning in warnings {
            if !self.0.contains(&warning) {
                eprintln!("warning: {}", output::sanitize(&warning));
                self.0.push(warning);
            }
        }
    }

    /// Prints the differences that the worker found.
    async fn print_worker_findings(&mut self, client: &ClusterClient, id: &str) -> Result<()> {
        self.print_new(client.run(id).await?.changes_from_original());
        Ok(())
    }
}
