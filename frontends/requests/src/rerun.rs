//! Reruns a job or command from its record.

mod changes;
mod links;
mod named_paths;
mod source;

use std::collections::BTreeMap;
use std::path::Path;

use api::config::StoreSection;
use api::job::{BASE_CHANNEL, UnsetSettings};
use api::provenance::{Origin, OriginalRun};
use api::records::JobStatus;
use api::schema::HyperparameterValue;
use api::spec::command::CommandSpec;
use api::tracking::Dataset;
use api::{ExitClass, JobSpec, Name};
use client::{ClientError, ClusterClient};
use coordinator_core::kinds::model::Model;
use coordinator_core::kinds::run::Run;
use coordinator_core::kinds::schedule::{SCHEDULE_TAG, TIME_TAG};
use coordinator_core::kinds::trigger::{CHAIN_TAG, EVENT_TAG, TRIGGER_TAG};

pub use self::source::{RestoreReport, restore as restore_source};
use crate::error::{RequestError, Result};
use crate::options::name_with_random_suffix;

/// Separates the original's name from the random suffix.
const RERUN_INFIX: &str = "-rerun-";

/// Generates a name for a rerun, so that it does not take over the original's name or model name.
pub fn new_name(original: &Run) -> Result<Name> {
    let name = original.workload.as_ref().map_or("run", |it| it.0.name().as_str());
    name_with_random_suffix(name.split(RERUN_INFIX).next().unwrap_or(name), RERUN_INFIX)
}

/// A user's request to rerun a job or command.
#[derive(Debug)]
pub struct RerunRequest<'a> {
    /// The run to repeat.
    pub original: &'a Run,
    /// The name of the new run.
    pub name: Name,
    /// The title of the new run's experiment.
    pub experiment: String,
    /// The `--set` values to apply.
    pub overrides: &'a [String],
}

/// A job with the overrides applied, as if parsed from a job file.
#[derive(Debug)]
pub struct RerunJob {
    /// The new spec. Resolve its defaults before [`Self::finish`], and plan and validate it
    /// afterwards.
    pub job: JobSpec,
    /// Whether the base model changed and must be looked up.
    pub base_model_changed: bool,
    original_job: JobSpec,
    sagemaker_request: Option<Box<api::spec::SageMakerRequest>>,
    origin: Origin,
}

impl RerunJob {
    /// Adds the fields that a job file cannot contain: the origin and the SageMaker request.
    pub fn finish(self) -> JobSpec {
        let Self { job, original_job, sagemaker_request, origin, .. } = self;
        let sagemaker_request = sagemaker_request
            .map(|it| Box::new(sagemaker::update_request_for_rerun(*it, &original_job, &job)));
        JobSpec { requested: sagemaker_request, origin, ..job }
    }
}

impl RerunRequest<'_> {
    /// Builds the rerun of a job. `job` and `status` belong to the original.
    pub async fn build_job(
        self,
        client: &ClusterClient,
        job: &JobSpec,
        status: &JobStatus,
    ) -> Result<RerunJob> {
        let mut original_job =
            JobSpec { name: self.name, experiment: Some(self.experiment), ..job.clone() };
        let ignored_settings = std::mem::take(&mut original_job.origin).ignored_settings;
        original_job.marks = None;
        let sagemaker_request = original_job.requested.take();
        remove_scheduler_tags(&mut original_job.tags);

        // A job from an older release lacks these hyperparameters. Set the values that reproduce
        // that release's behaviour, because the defaults have changed since.
        if original_job.algorithm == "transformer" {
            for (name, value) in [("text_layout", "joined"), ("loss_on", "windows")] {
                original_job
                    .hyperparameters
                    .entry(name.into())
                    .or_insert(HyperparameterValue::Text(value.into()));
            }
        }

        changes::reject_unprefixed_keys(&original_job, self.overrides)?;
        let text = toml::to_string(&original_job);
        let text = text.map_err(|error| RequestError::internal("cannot change the job", error))?;
        let title = format!("job {}", self.original.id);
        let mut job = JobSpec::parse(&text, &title, Path::new("."), self.overrides)?;
        // What the stored job omits is what it ran with, and not open to choice.
        job.unset = UnsetSettings::default();

        // Do not look up an unchanged model again: a relative path would now resolve against a
        // different folder.
        let base_model_changed = job.model != original_job.model;
        let mut channels = job.channel_uris();
        match base_model_changed {
            true => drop(channels.remove(BASE_CHANNEL)),
            false => check_base_model_exists(client, &original_job).await?,
        }

        let origin = Origin { ignored_settings, ..build_origin(self.original, status, &channels) };
        Ok(RerunJob { job, base_model_changed, original_job, sagemaker_request, origin })
    }

    /// Builds the rerun of a command, reading the command's folder on this machine if it has one.
    pub async fn build_command(
        self,
        client: &ClusterClient,
        command: &CommandSpec,
        status: &JobStatus,
        store_config: &StoreSection,
        workers_are_local: bool,
    ) -> Result<(CommandSpec, RestoreReport)> {
        let (mut command, ambiguity_warnings) =
            changes::apply_to_command(command.clone(), self.name, self.overrides)?;
        let mut origin = build_origin(self.original, status, &command.channels);
        origin.ignored_settings = std::mem::take(&mut command.origin.ignored_settings);
        let id = &self.original.id;

        let was_uploaded = command.source.is_some() && !command.origin.uses_code_snapshot();
        named_paths::refuse_overwriting(&command, status, !was_uploaded)?;

        let mut report = source::restore(
            client,
            &mut command,
            id,
            status,
            &mut origin.git,
            workers_are_local,
            store_config,
        )
        .await?;
        report.warnings.splice(..0, ambiguity_warnings);
        if let Some(original_run) = &mut origin.repeats {
            original_run.uses_code_snapshot = command.source.is_some() && !was_uploaded;
        }

        remove_scheduler_tags(&mut command.tags);
        Ok((CommandSpec { experiment: Some(self.experiment), origin, ..command }, report))
    }
}

/// Fails if the job's base model no longer exists.
async fn check_base_model_exists(client: &ClusterClient, job: &JobSpec) -> Result<()> {
    let Some((model, channel)) = job.model.as_ref().zip(job.channels.get(BASE_CHANNEL)) else {
        return Ok(());
    };

    let is_missing = match channel.uri.strip_prefix("file://") {
        Some(folder) => !Path::new(folder).join(store::keys::MODEL_DESCRIPTOR).exists(),
        None => matches!(client.record::<Model>(&model.from).await, Err(ClientError::NotFound(_))),
    };
    if !is_missing {
        return Ok(());
    }

    let message =
        format!("the job started from the model `{}`, whose files no longer exist", model.from);
    Err(RequestError::new(ExitClass::NotFound, message)
        .with_hint("if it was deleted, import it again, and add --set model.from=NAME"))
}

/// Removes the tags that a schedule or trigger put on the original, because a user starts the
/// rerun.
fn remove_scheduler_tags(tags: &mut BTreeMap<String, String>) {
    if tags.remove(TIME_TAG).is_some() {
        tags.remove(SCHEDULE_TAG);
    }
    if tags.remove(CHAIN_TAG).is_some() {
        tags.retain(|name, _| ![TRIGGER_TAG, EVENT_TAG].contains(&name.as_str()));
    }
}

/// Records what the rerun repeats. `channels` are the new run's channels.
fn build_origin(original: &Run, status: &JobStatus, channels: &BTreeMap<String, String>) -> Origin {
    let is_read_again = |data: &&Dataset| {
        data.digest_coverage().is_some() && channels.get(&data.name) == Some(&data.uri())
    };
    let data = original.tracking.datasets.iter().filter(is_read_again);

    let original_run = OriginalRun {
        run: original.id.clone(),
        data: data.map(|data| (data.name.clone(), data.digest.clone())).collect(),
        packages: original.packages_digest().map(str::to_owned),
        image: status.provenance.image.clone(),
        uses_code_snapshot: false,
    };
    Origin {
        git: original.git().cloned().map(Box::new),
        repeats: Some(Box::new(original_run)),
        ignored_settings: Vec::new(),
    }
}
