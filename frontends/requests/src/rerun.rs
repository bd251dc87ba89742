//! Repeats a job or a command from its record.

mod changes;
mod source;

use std::collections::BTreeMap;
use std::path::Path;

use algorithms::BASE_CHANNEL;
use api::config::StoreSection;
use api::provenance::{Origin, Repeated};
use api::records::JobStatus;
use api::schema::Value;
use api::spec::command::CommandSpec;
use api::tracking::Dataset;
use api::{ExitClass, JobSpec, Name};
use client::{ClientError, ClusterClient};
use coordinator_core::kinds::model::Model;
use coordinator_core::kinds::run::Run;
use coordinator_core::kinds::schedule::{SCHEDULE_TAG, TIME_TAG};
use coordinator_core::kinds::trigger::{CHAIN_TAG, EVENT_TAG, TRIGGER_TAG};

pub use self::source::{Restored, restore as restore_source, where_files_go};
use crate::error::{Error, Result};
use crate::options::numbered;

/// Between the name of the original and a random number.
const INFIX: &str = "-rerun-";

/// Another name, so that the original keeps its name and that of its model.
pub fn new_name(original: &Run) -> Result<Name> {
    let name = original.workload.as_ref().map_or("run", |it| it.0.name().as_str());
    numbered(name.split(INFIX).next().unwrap_or(name), INFIX)
}

/// The rerun that a user asks for.
#[derive(Debug)]
pub struct Wish<'a> {
    /// What is repeated.
    pub original: &'a Run,
    /// The name of the new run.
    pub name: Name,
    /// The title of its experiment.
    pub experiment: String,
    /// As the values of `--set`.
    pub overrides: &'a [String],
}

/// A job with its changes, as if a file contained it.
#[derive(Debug)]
pub struct ChangedJob {
    /// It must be resolved before [`Self::finish`], and settled after it.
    pub job: JobSpec,
    /// Whether the model from which it starts must be found.
    pub has_other_model: bool,
    former: JobSpec,
    requested: Option<Box<api::spec::Requested>>,
    origin: Origin,
}

impl ChangedJob {
    /// Adds what no file has.
    pub fn finish(self) -> JobSpec {
        let Self { job, former, requested, origin, .. } = self;
        let requested = requested.map(|it| Box::new(sagemaker::repeated(*it, &former, &job)));
        JobSpec { requested, origin, ..job }
    }
}

impl Wish<'_> {
    /// The rerun of a job. `job` and `status` are those of the original.
    pub async fn of_job(
        self,
        client: &ClusterClient,
        job: &JobSpec,
        status: &JobStatus,
    ) -> Result<ChangedJob> {
        let mut former =
            JobSpec { name: self.name, experiment: Some(self.experiment), ..job.clone() };
        (former.origin, former.marks) = Default::default();
        let requested = former.requested.take();
        unschedule(&mut former.tags);
        // A job of a release without these has read its data in this way, which is no longer the default.
        if former.algorithm == "transformer" {
            for (name, value) in [("text_layout", "joined"), ("loss_on", "windows")] {
                former.hyperparameters.entry(name.into()).or_insert(Value::Text(value.into()));
            }
        }
        changes::refuse_bare(&former, self.overrides)?;
        let text = toml::to_string(&former);
        let text = text.map_err(|error| Error::internal("cannot change the job", error))?;
        let title = format!("job {}", self.original.id);
        let job = JobSpec::parse(&text, &title, Path::new("."), self.overrides)?;
        // A relative path to the same model would now start in another folder.
        let has_other_model = job.model != former.model;
        let mut channels = job.channel_uris();
        match has_other_model {
            true => drop(channels.remove(BASE_CHANNEL)),
            false => check_base(client, &former).await?,
        }
        let origin = origin(self.original, status, &channels);
        Ok(ChangedJob { job, has_other_model, former, requested, origin })
    }

    /// The rerun of a command. It reads the command's folder on this machine, if it has one. `is_here`: whether the workers
    /// run on this machine.
    pub async fn of_command(
        self,
        client: &ClusterClient,
        command: &CommandSpec,
        status: &JobStatus,
        section: &StoreSection,
        is_here: bool,
    ) -> Result<(CommandSpec, Restored)> {
        let (mut command, doubts) =
            changes::of_command(command.clone(), self.name, self.overrides)?;
        let (mut origin, id) =
            (origin(self.original, status, &command.channels), &self.original.id);
        let mut restored =
            source::restore(client, &mut command, id, status, &mut origin.git, is_here, section)
                .await?;
        restored.warnings.splice(..0, doubts);
        unschedule(&mut command.tags);
        Ok((CommandSpec { experiment: Some(self.experiment), origin, ..command }, restored))
    }
}

/// An error if the model from which the job has started is gone.
async fn check_base(client: &ClusterClient, job: &JobSpec) -> Result<()> {
    let Some((model, channel)) = job.model.as_ref().zip(job.channels.get(BASE_CHANNEL)) else {
        return Ok(());
    };
    let is_gone = match channel.uri.strip_prefix("file://") {
        Some(folder) => !Path::new(folder).join(store::keys::MODEL_DESCRIPTOR).exists(),
        None => matches!(client.record::<Model>(&model.from).await, Err(ClientError::NotFound(_))),
    };
    if !is_gone {
        return Ok(());
    }
    let text = format!("the job has started from the model `{}`, whose files are gone", model.from);
    Err(Error::new(ExitClass::NotFound, text)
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
