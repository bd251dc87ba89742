//! Submits job files whose algorithm is implemented by a Python library, such as XGBoost. These
//! jobs run as command workloads.

use std::path::Path;

use api::records::JobStatus;
use api::spec::command::CommandSpec;
use client::ClusterClient;
pub use requests::library::{algorithm, named, of, schemas, workload};
use serde_json::json;

use super::run::{self, Started};
use super::stored::launch::Launcher;
use super::{cost, results};
use crate::args::{Global, Submit};
use crate::context::{Access, load_config};
use crate::embedded::{Embedded, EmbeddedOptions};
use crate::error::{CliError, Result};
use crate::follow::outcome;
use crate::signals::Signals;
use crate::{context, output};

/// Runs `cluster submit` for a library job.
pub async fn submit(global: &Global, args: &Submit, spec: &CommandSpec) -> Result<()> {
    let (name, mut signals) = (spec.name.as_str(), Signals::new()?);
    let watch = async |access: Access, client: ClusterClient, signals: &mut Signals| {
        let launcher = Launcher { global, access: &access, client: &client };
        let launched = launcher.launch(spec.clone().into(), args.resume, Some(signals)).await?;
        let Some(launched) = launched else { return Ok(None) };
        let status = run::follow(global, &client, &Started::of(&launched), signals, false).await?;
        Ok::<_, CliError>(Some(status.unwrap_or_else(|error| output::end_unread(&error))))
    };

    if args.local {
        let dir = context::local_run_folder(global, name, args.resume);
        let config = load_config(global)?;
        let options = EmbeddedOptions::local(global, dir.clone(), config, spec.ranks.max());
        let Some(status) = Embedded::run(options, &mut signals, watch).await? else {
            return Ok(());
        };
        return conclude(global, name, &status, Some(&dir)).await;
    }

    let (access, _, client) = Access::connected(global).await?;
    if args.follow {
        let Some(status) = watch(access, client, &mut signals).await? else { return Ok(()) };
        return conclude(global, name, &status, None).await;
    }

    let launcher = Launcher { global, access: &access, client: &client };
    if launcher.launch(spec.clone().into(), args.resume, Some(&mut signals)).await?.is_none() {
        return Ok(());
    }
    let text = format!("submitted job `{name}`; `cluster logs {name} -f` shows its progress");
    output::result(global, &json!({ "job": name, "state": "queued", "data": null }), &text);
    Ok(())
}

/// Prints the metrics and the model's location. `local_dir` is the folder of a local run.
async fn conclude(
    global: &Global,
    name: &str,
    status: &JobStatus,
    dir: Option<&Path>,
) -> Result<()> {
    let fact = status.model.as_ref();
    let model = fact.map(|fact| match dir {
        Some(dir) => run::model_folder(dir, &fact.key).display().to_string(),
        None => format!("{name}:{}", status.model_version.unwrap_or(1)),
    });

    if global.json {
        let mut document = json!({
            "job": name,
            "state": status.phase,
            "reason": status.reason,
            "generation": status.generation,
            "restarts": status.restarts,
            "cost": cost::document(status),
            "history": status.history,
            "model": model,
            "sha256": fact.map(|fact| &fact.sha256),
            "metrics": status.metrics,
            "first_cause": status.first_cause,
        });
        if let Some(fact) = fact {
            let folder = dir.map(|dir| run::model_folder(dir, &fact.key));
            results::add_results(global, &mut document, (&fact.key, folder.as_deref())).await;
        }
        output::json(&document);
    } else if let Some(model) = model {
        let metrics = output::metrics(&status.metrics);
        output::line(&format!("job `{name}` {}: {metrics}", status.phase));
        output::line(&format!("model: {model}"));
        if dir.is_none() {
            output::line(&format!("serve it with: cluster deploy {model}"));
        }
    }

    outcome(name, status).map_err(CliError::told_by_result)
}
