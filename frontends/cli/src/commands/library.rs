//! Submits job files whose algorithm is implemented by a Python library, such as XGBoost. The
//! cluster runs these jobs like the programs of `cluster run`.

use std::path::Path;

use api::records::JobStatus;
use api::spec::command::CommandSpec;
use client::ClusterClient;
pub use requests::library::{algorithm_name, all_schemas, for_job, schemas_named, to_workload};
use serde_json::json;

use super::run::{self, SubmittedCommand};
use super::stored::launch::Launcher;
use super::{cost, results};
use crate::args::{GlobalArgs, SubmitArgs};
use crate::context::{ClusterAccess, load_config};
use crate::embedded::{EmbeddedCluster, EmbeddedOptions};
use crate::error::{CliError, Result};
use crate::follow::job_outcome;
use crate::signals::Signals;
use crate::{context, output};

/// Runs `cluster submit` for a library job.
pub async fn submit(global: &GlobalArgs, args: &SubmitArgs, spec: &CommandSpec) -> Result<()> {
    let name = spec.name.as_str();
    let mut signals = Signals::new()?;
    let launch_and_follow = async |access: ClusterAccess,
                                   client: ClusterClient,
                                   signals: &mut Signals| {
        let launcher = Launcher { global, access: &access, client: &client, has_auto_plan: false };
        let record = launcher.launch(spec.clone().into(), args.resume, Some(signals)).await?;
        let Some(record) = record else { return Ok(None) };
        let status = run::follow_output(
            global,
            &client,
            &SubmittedCommand::from_launched(&record),
            signals,
            // `can_detach`: Ctrl-C stops the job without asking.
            false,
        )
        .await?;
        Ok::<_, CliError>(Some(status.unwrap_or_else(|error| output::exit_on_write_error(&error))))
    };

    if args.local {
        let dir = context::local_run_folder(global, name, args.resume);
        let config = load_config(global)?;
        let options = EmbeddedOptions::local(global, dir.clone(), config, spec.ranks.max());
        let Some(status) = EmbeddedCluster::run(options, &mut signals, launch_and_follow).await?
        else {
            return Ok(());
        };
        return print_result(global, name, &status, Some(&dir)).await;
    }

    let (access, _, client) = ClusterAccess::find_and_connect(global).await?;
    if args.follow {
        let Some(status) = launch_and_follow(access, client, &mut signals).await? else {
            return Ok(());
        };
        return print_result(global, name, &status, None).await;
    }

    let launcher = Launcher { global, access: &access, client: &client, has_auto_plan: false };
    if launcher.launch(spec.clone().into(), args.resume, Some(&mut signals)).await?.is_none() {
        return Ok(());
    }
    let message = format!("submitted job `{name}`; `cluster logs {name} -f` shows its progress");
    output::print_result(
        global,
        &json!({ "job": name, "state": "queued", "data": null }),
        &message,
    );
    Ok(())
}

/// Prints the metrics and the model's location. `local_dir` is the folder of a local run.
async fn print_result(
    global: &GlobalArgs,
    name: &str,
    status: &JobStatus,
    local_dir: Option<&Path>,
) -> Result<()> {
    let model_info = status.model.as_ref();
    let model = model_info.map(|model_info| match local_dir {
        Some(dir) => run::model_folder(dir, &model_info.key).display().to_string(),
        None => format!("{name}:{}", status.model_version.unwrap_or(1)),
    });

    if global.json {
        let mut document = json!({
            "job": name,
            "state": status.phase,
            "reason": status.reason,
            "generation": status.generation,
            "restarts": status.restarts,
            "cost": cost::cost_json(status),
            "history": status.history,
            "model": model,
            "sha256": model_info.map(|model_info| &model_info.sha256),
            "metrics": status.metrics,
            "first_cause": status.first_cause,
        });
        if let Some(model_info) = model_info {
            let folder = local_dir.map(|dir| run::model_folder(dir, &model_info.key));
            results::add_results(global, &mut document, &model_info.key, folder.as_deref()).await;
        }
        output::print_json(&document);
    } else if let Some(model) = model {
        let metrics = output::format_metrics(&status.metrics);
        output::print_line(&format!("job `{name}` {}: {metrics}", status.phase));
        output::print_line(&format!("model: {model}"));
        if local_dir.is_none() {
            output::print_line(&format!("serve it with: cluster deploy {model}"));
        }
    }

    job_outcome(name, status).map_err(CliError::mark_reported_in_result)
}
