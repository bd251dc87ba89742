//! Models that other commands and SageMaker's API name by their address on the hub.

use std::path::PathBuf;

use algorithms::import::Format;
use api::ExitClass;
use api::protocol::events::ModelFact;
use api::protocol::query::{Condition, Operator, Query};
use api::records::{Desired, KIND_MODEL};
use api::spec::command::CommandSpec;
use client::ClusterClient;
use coordinator_core::kinds::RecordOf;
use coordinator_core::kinds::model::{self, Files, Model};
use sagemaker::{TextModel, TextSource};
use serve::DESCRIPTOR_FILE;

use super::{Conversion, SOURCE_TAG, Staging, register, staging};
use crate::args::Global;
use crate::context::Access;
use crate::error::{CliError, Context, Result};
use crate::hub::{self, Address, Fetched, Hub, name_after, saved};

/// Raise it when a conversion gives other files, so that those of earlier releases are made again.
const CONVERTER: u32 = 1;
const TASK: &str = "HF_TASK";

/// The folder with the converted model on this machine, and the address of its commit. The folder never
/// changes, so a job that is resumed finds the same weights. `takes_any`: a model that Python serves stays as it is.
pub(in crate::commands) async fn on_this_machine(
    address: Address,
    takes_any: bool,
) -> Result<(PathBuf, Address)> {
    let hub = Hub::of_user()?;
    let pinned = hub.pin(address).await?;
    let (source, exact) = (&pinned.source, Address::from(&pinned.source));
    let all = hub::home()?.join("assets/cohort").join(source.repository.replace('/', "--"));
    let file = source.file.as_ref().map(|file| format!("--{}", file.replace('/', "--")));
    let name = format!("{CONVERTER}-{}{}", source.commit, file.unwrap_or_default());
    let folder = all.join(&name);
    if folder.join(DESCRIPTOR_FILE).exists() {
        return Ok((folder, exact));
    }
    let Fetched { path, doubtful } = hub.fetch(&pinned, takes_any).await?;
    if takes_any && saved::is_for_python(&path) {
        return Ok((path, exact));
    }
    // A model that may be incomplete must not stand for the whole one later.
    let folder = all.join([&[name.as_str()][..], &doubtful].concat().join("--no-"));
    if folder.join(DESCRIPTOR_FILE).exists() {
        return Ok((folder, exact));
    }
    let unwritable = format!("cannot write to `{}` (HF_HOME chooses the folder)", all.display());
    let staged = std::fs::create_dir_all(&all).and_then(|()| Staging::new(&all));
    let staged = staged.or_usage(&unwritable)?;
    Conversion { source: Some(pinned.source), ..Conversion::default() }
        .run(&path, staged.path())?;
    match std::fs::rename(staged.path(), &folder) {
        // Another process was faster.
        Err(_) if folder.join(DESCRIPTOR_FILE).exists() => {}
        renamed => renamed.or_usage(&unwritable)?,
    }
    Ok((folder, exact))
}

/// The program that serves a model for a task, whatever its files suggest.
pub(in crate::commands) fn for_task(name: api::Name, task: String) -> CommandSpec {
    let mut program = python::hub::program(name, false);
    program.environment.insert(TASK.into(), task);
    program
}

/// The version in the cluster that has this commit, for this task if one is given. It is imported if there is none.
pub(in crate::commands) async fn in_cluster(
    global: &Global,
    client: &ClusterClient,
    address: Address,
    task: Option<String>,
) -> Result<RecordOf<Model>> {
    let hub = Hub::of_user()?;
    let pinned = hub.pin(address).await?;
    let conversion = Conversion { source: Some(pinned.source.clone()), ..Conversion::default() };
    let project = client.whoami().await?.project().to_owned();
    let filter = vec![
        Condition::new(&format!("tags.{SOURCE_TAG}"), Operator::Equal, conversion.tag()),
        Condition::new("project", Operator::Equal, project.as_str()),
    ];
    let query = Query { kinds: vec![KIND_MODEL.into()], filter, ..Query::default() };
    let known = client.query_all::<RecordOf<Model>>(query).await?;
    // Other versions may have inherited the tag.
    let is_import = |it: &RecordOf<Model>| it.spec.job.is_none() && it.spec.from.is_none();
    let mut known = known.into_iter().map(|it| it.record).filter(is_import);
    let task_of = |it: &RecordOf<Model>| model::flat(it).fact.program?.environment.remove(TASK);
    if let Some(known) = known.find(|it| it.desired != Desired::Deleted && task_of(it) == task) {
        return Ok(known);
    }
    let (name, path) = (name_after(pinned.address.stem())?, hub.fetch(&pinned, true).await?.path);
    let (access, section) = Access::find(global)?;
    let folder = staging(global, &access)?;
    let fact = if saved::is_for_python(&path) {
        saved::copy(&path, folder.path())?;
        let mut program = python::hub::program(name.clone(), python::hub::writes_text(&path));
        if let Some(task) = task {
            // The same files would be the same version.
            std::fs::write(folder.path().join("task.txt"), &task)
                .or_internal("cannot write the task")?;
            program = for_task(name.clone(), task);
        }
        let fact = super::store_files(client, &section, folder.path()).await?;
        Files {
            algorithm: String::new(),
            fact: ModelFact { program: Some(program.into()), ..fact },
        }
    } else {
        conversion.run(&path, folder.path())?;
        super::store(client, &section, &name, folder.path()).await?
    };
    let taken = format!("first run `cluster import {} --name NAME`", pinned.address);
    let record = register(client, &section, name, (fact, folder.path()), &conversion)
        .await
        .map_err(|it| match it.class() {
            ExitClass::Conflict | ExitClass::Denied => {
                it.with_hint(format!("if the name is taken, {taken}"))
            }
            _ => it,
        })?;
    // An administrator gets the version that has these files, whoever owns it.
    if record.project() != project {
        let text = format!("model `{}` belongs to project `{}`", record.name, record.project());
        return Err(CliError::new(ExitClass::Conflict, text).with_hint(taken));
    }
    eprintln!("imported `{}` as `{}`", pinned.address, record.id);
    Ok(record)
}

/// Converts the model of one of SageMaker's images for text generation.
pub async fn for_sagemaker(model: TextModel) -> Result<()> {
    let (path, source) = match model.source {
        TextSource::Folder(path) => (path, None),
        TextSource::Hub { name, revision, token, cache } => {
            let revision = revision.map(|it| format!("@{it}")).unwrap_or_default();
            let address = Address::parse(&format!("hf://{name}{revision}")).ok().flatten();
            let address = address.ok_or_else(|| {
                let text = format!("`{name}{revision}` is no model of the hub, expected ORG/NAME");
                CliError::new(ExitClass::NotFound, text)
            })?;
            let hub = Hub::new(token.as_deref(), Some(&cache))?;
            let pinned = hub.pin(address).await?;
            (hub.fetch(&pinned, true).await?.path, Some(pinned.source))
        }
    };
    if saved::is_for_python(&path) {
        return saved::copy(&path, &model.to);
    }
    let format = model.weights.and_then(Format::named);
    // The requests of these images have defaults of their own.
    Conversion { format, ignores_generation_config: true, source }.run(&path, &model.to).map(drop)
}
