//! `cluster rerun`: repeats a job or a command from its record.

use std::io::{self, IsTerminal};
use std::path::Path;
use std::time::Duration;

use api::Spec;
use api::config::StoreSection;
use api::spec::buckets::is_object;
use api::tracking::Dataset;
use clap::Args;
use client::ClusterClient;
use requests::rerun::{Wish, new_name, where_files_go};
use serde_json::json;
use tokio::time::{Instant, timeout_at};

use super::{job_file, run, submit};
use crate::args::Global;
use crate::context::Access;
use crate::error::{CliError, Result};
use crate::follow::follow;
use crate::output;
use crate::signals::Signals;

/// How long the CLI spends checking the data for changes. The worker can take as long as the run
/// lasts.
const CHECK_PATIENCE: Duration = Duration::from_secs(5);

/// Arguments of `cluster rerun`.
#[derive(Debug, Args)]
pub struct Rerun {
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

pub async fn rerun(global: &Global, args: &Rerun) -> Result<()> {
    let (access, section, client) = Access::connected(global).await?;
    let original = client.run(&args.run).await?;
    let name = args.name.as_deref().map_or_else(|| new_name(&original), |it| Ok(it.parse()?))?;
    let experiment = match &args.experiment {
        Some(title) => title.clone(),
        None => client.experiment(&original.experiment).await?.title,
    };
    let wish = Wish { original: &original, name, experiment, overrides: &args.overrides };

    let (mut warnings, mut has_links) = (Warnings::default(), false);
    let spec: Spec = match &original.workload {
        Some((Spec::Job(job), status)) => {
            crate::retired::warn_about_settings(None, &args.overrides);
            let mut changed = wish.of_job(&client, job, status).await?;
            let folder = changed.has_other_model.then_some(Path::new("."));
            job_file::resolve(global, &mut changed.job, folder).await?;
            job_file::check(changed.finish())?.into()
        }
        Some((Spec::Command(command), status)) => {
            let (command, restored) =
                wish.of_command(&client, command, status, &section, access.is_here()).await?;
            warnings.tell(restored.warnings);
            has_links = restored.has_links;
            command.into()
        }
        _ => {
            let name = output::cell(&original.name);
            let text = format!("`{name}` ran outside the cluster, which cannot repeat it");
            return Err(CliError::usage(text)
                .with_hint("start the program with `cluster run`, and its runs can be repeated"));
        }
    };

    let submitted = client.submit(&spec).await?;
    let (name, id) = (spec.name().as_str(), format!("@{}", submitted.id));
    warnings.tell(has_links.then(|| where_files_go(submitted.id.as_str())));
    warnings.tell(check_data(&spec, &access, &section).await);

    let repeats = format!("`{name}` repeats `{}`", original.id);
    if !args.follow {
        let document = json!({
            "id": submitted.id, "name": name, "kind": spec.kind(), "state": "queued",
            "repeats": original.id, "warnings": warnings.0,
        });
        let text = match spec {
            Spec::Job(_) => format!("{repeats}; `cluster follow {name}` shows its progress"),
            _ => format!("{repeats}; `cluster logs {name} -f` shows its output"),
        };
        output::result(global, &document, &text);
        return Ok(());
    }

    if !global.json {
        eprintln!("{repeats}");
    }
    let Some(started) = run::Started::again(&submitted) else {
        let status = follow(&client, &id, global.json).await?;
        warnings.tell_changes(&client, &id).await?;
        return submit::conclude(global, name, &status, &access).await;
    };

    let can_continue = io::stdin().is_terminal() && io::stderr().is_terminal();
    let ended = run::follow(global, &client, &started, &mut Signals::new()?, can_continue).await?;
    warnings.tell_changes(&client, &id).await?;
    run::conclude(global, spec.name(), None, ended)
}

/// Returns a warning for each data channel that has changed since the original run, or that this
/// machine cannot check.
async fn check_data(spec: &Spec, access: &Access, section: &StoreSection) -> Vec<String> {
    let Some(repeated) = spec.origin().and_then(|it| it.repeats.as_ref()) else {
        return Vec::new();
    };

    let (channels, selections) = match spec {
        Spec::Job(job) => (job.channel_uris(), job.selections()),
        Spec::Command(command) => (command.channels.clone(), command.selections.clone()),
        Spec::Replicas(_) => Default::default(),
    };

    let (deadline, mut sentences) = (Instant::now() + CHECK_PATIENCE, Vec::new());
    for (name, uri) in channels.iter().filter(|(name, _)| repeated.data.contains_key(*name)) {
        let digest =
            store::digest_channel(uri.clone(), selections.get(name).cloned(), section.clone());
        // A remote cluster's hosts may have different files at the same path.
        let found = match access.is_here() || is_object(uri) {
            true => timeout_at(deadline, digest).await.ok().and_then(|found| found.ok()),
            false => None,
        };
        sentences.extend(match found {
            Some(_) => Dataset::of_channel(name, uri, found).change_since(repeated),
            None => Some(format!(
                "cannot check the data of channel `{name}` from here; `cluster job {}` will say if they have changed",
                spec.name()
            )),
        });
    }

    sentences
}

/// The warnings printed so far about differences from the original run.
#[derive(Default)]
struct Warnings(Vec<String>);

impl Warnings {
    fn tell(&mut self, sentences: impl IntoIterator<Item = String>) {
        for sentence in sentences {
            if !self.0.contains(&sentence) {
                eprintln!("warning: {}", output::cell(&sentence));
                self.0.push(sentence);
            }
        }
    }

    /// Prints the differences that the worker found.
    async fn tell_changes(&mut self, client: &ClusterClient, id: &str) -> Result<()> {
        self.tell(client.run(id).await?.changes());
        Ok(())
    }
}
