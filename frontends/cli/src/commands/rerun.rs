//! `cluster rerun`: repeats a job or a command from its record.

mod changes;
mod source;

use std::collections::BTreeMap;
use std::io::{self, IsTerminal};
use std::path::Path;
use std::time::Duration;

use algorithms::BASE_CHANNEL;
use api::config::StoreSection;
use api::provenance::{Origin, Repeated};
use api::records::JobStatus;
use api::spec::buckets::is_object;
use api::spec::command::CommandSpec;
use api::tracking::Dataset;
use api::{ExitClass, JobSpec, Name, Spec};
use clap::Args;
use client::{ClientError, ClusterClient};
use coordinator_core::kinds::model::Model;
use coordinator_core::kinds::run::Run;
use coordinator_core::kinds::schedule::{SCHEDULE_TAG, TIME_TAG};
use coordinator_core::kinds::trigger::{CHAIN_TAG, EVENT_TAG, TRIGGER_TAG};
use serde_json::json;
use tokio::time::{Instant, timeout_at};

use super::{job_file, run, submit};
use crate::args::Global;
use crate::context::Access;
use crate::error::{CliError, Context, Result};
use crate::follow::follow;
use crate::output;
use crate::signals::Signals;

/// Between the name of the original and a random number.
const INFIX: &str = "-rerun-";
/// How long this process looks at the data. The worker does so for as long as the run lasts.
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
    /// The name of the new run. The default is the original's with `-rerun-` and a random number.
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
    let name = match &args.name {
        Some(name) => name.parse()?,
        None => new_name(original.workload.as_ref().map_or("run", |it| it.0.name().as_str()))?,
    };
    let experiment = match &args.experiment {
        Some(title) => title.clone(),
        None => client.experiment(&original.experiment).await?.title,
    };
    let (experiment, mut warnings) = (Some(experiment), Warnings::default());
    let mut has_links = false;
    let spec: Spec = match &original.workload {
        Some((Spec::Job(job), status)) => {
            let job = JobSpec { name, experiment, ..job.clone() };
            let mut job = of_job(global, &client, job, args).await?;
            job.origin = origin(&original, status, &job.channel_uris());
            job.into()
        }
        Some((Spec::Command(command), status)) => {
            let (mut command, doubts) =
                changes::of_command(command.clone(), name, &args.overrides)?;
            let mut origin = origin(&original, status, &command.channels);
            let git = &mut origin.git;
            let restored =
                source::restore(&mut command, &original.id, status, git, &access, &section).await?;
            warnings.tell(doubts.into_iter().chain(restored.warnings));
            has_links = restored.has_links;
            unschedule(&mut command.tags);
            CommandSpec { experiment, origin, ..command }.into()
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
    warnings.tell(has_links.then(|| source::where_files_go(submitted.id.as_str())));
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

/// Another name, so that the original keeps its name and that of its model.
fn new_name(original: &str) -> Result<Name> {
    let number = api::random::random_hex::<3>().or_internal("cannot choose a name")?;
    let first = original.split(INFIX).next().unwrap_or(original);
    Ok(format!("{}{INFIX}{number}", format!("{first:.40}").trim_end_matches('-')).parse()?)
}

/// The job is read and checked as if a file contained it.
async fn of_job(
    global: &Global,
    client: &ClusterClient,
    mut job: JobSpec,
    args: &Rerun,
) -> Result<JobSpec> {
    (job.origin, job.marks) = Default::default();
    let requested = job.requested.take();
    unschedule(&mut job.tags);
    // A job of a release without these has read its data in this way, which is no longer the default.
    if job.algorithm == "transformer" {
        for (name, value) in [("text_layout", "joined"), ("loss_on", "windows")] {
            job.hyperparameters
                .entry(name.into())
                .or_insert(api::schema::Value::Text(value.into()));
        }
    }
    changes::refuse_bare(&job, &args.overrides)?;
    crate::retired::warn_about_settings(None, &args.overrides);
    let text = toml::to_string(&job).or_internal("cannot change the job")?;
    let here = Path::new(".");
    let mut changed = JobSpec::parse(&text, &format!("job {}", args.run), here, &args.overrides)?;
    // A relative path to the same model would now start in another folder.
    let is_same_model = changed.model == job.model;
    if is_same_model {
        check_base(client, &job).await?;
    }
    job_file::resolve(global, &mut changed, (!is_same_model).then_some(here)).await?;
    changed.requested = requested.map(|it| Box::new(sagemaker::repeated(*it, &job, &changed)));
    job_file::check(changed)
}

/// An error if the model from which the job has started is gone.
async fn check_base(client: &ClusterClient, job: &JobSpec) -> Result<()> {
    let Some((model, channel)) = job.model.as_ref().zip(job.channels.get(BASE_CHANNEL)) else {
        return Ok(());
    };
    let is_gone = match channel.uri.strip_prefix("file://") {
        Some(folder) => !Path::new(folder).join(serve::DESCRIPTOR_FILE).exists(),
        None => matches!(client.record::<Model>(&model.from).await, Err(ClientError::NotFound(_))),
    };
    if !is_gone {
        return Ok(());
    }
    let text = format!("the job has started from the model `{}`, whose files are gone", model.from);
    Err(CliError::new(ExitClass::NotFound, text)
        .with_hint("if it was deleted, import it again, and add --set model.from=NAME"))
}

/// No schedule or trigger has started a rerun.
fn unschedule(tags: &mut BTreeMap<String, String>) {
    if tags.remove(TIME_TAG).is_some() {
        tags.remove(SCHEDULE_TAG);
    }
    if tags.remove(CHAIN_TAG).is_some() {
        tags.retain(|name, _| ![TRIGGER_TAG, EVENT_TAG].contains(&name.as_str()));
    }
}

/// `channels`: those of the new run.
fn origin(original: &Run, status: &JobStatus, channels: &BTreeMap<String, String>) -> Origin {
    let is_read_again = |data: &&Dataset| {
        data.digest_of().is_some() && channels.get(&data.name) == Some(&data.address())
    };
    let data = original.tracking.datasets.iter().filter(is_read_again);
    let repeated = Repeated {
        run: original.id.clone(),
        data: data.map(|data| (data.name.clone(), data.digest.clone())).collect(),
        packages: original.packages_digest().map(str::to_owned),
        image: status.provenance.image.clone(),
    };
    Origin { git: original.git().cloned().map(Box::new), repeats: Some(Box::new(repeated)) }
}

/// Says which data have changed, as far as this machine can see that.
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
        // The hosts of another cluster may have other files at the same path.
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

/// The differences from the original that were already printed.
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

    /// Those that the worker has found.
    async fn tell_changes(&mut self, client: &ClusterClient, id: &str) -> Result<()> {
        self.tell(client.run(id).await?.changes());
        Ok(())
    }
}
