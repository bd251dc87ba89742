//! Imports Hugging Face models on demand, when another command or the SageMaker API refers to one
//! by its hub URI.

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

/// Increase this whenever conversion produces different files, so that cached conversions are
/// redone.
const CONVERTER: u32 = 1;
const TASK: &str = "HF_TASK";

/// Downloads and converts a model into the local cache. Returns its folder and its URI, pinned to a
/// commit. The folder never changes, so a resumed job finds the same weights.
///
/// With `allow_python_models`, a model that only Python can serve is left unconverted.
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

    // Cache a possibly incomplete model under another name, so that it is never mistaken for the
    // complete one.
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
        // Another process finished the same conversion first.
        Err(_) if folder.join(DESCRIPTOR_FILE).exists() => {}
        renamed => renamed.or_usage(&unwritable)?,
    }
    Ok((folder, exact))
}

/// Returns the program that serves a model for `task`, overriding the task that its files suggest.
pub(in crate::commands) fn for_task(name: api::Name, task: String) -> CommandSpec {
    let mut program = python::hub::program(name, false);
    program.environment.insert(TASK.into(), task);
    program
}

/// Returns the cluster's model version for this hub commit and optional `task`, importing it if
/// necessary.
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
            // Write the task to a file, because identical files would be registered as the same
            // version.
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

    // For an administrator, registration can return another project's version with the same files.
    if record.project() != project {
        let text = format!("model `{}` belongs to project `{}`", record.name, record.project());
        return Err(CliError::new(ExitClass::Conflict, text).with_hint(taken));
    }
    eprintln!("imported `{}` as `{}`", pinned.address, record.id);
    Ok(record)
}

/// Converts the model for one of SageMaker's text generation images.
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
    // These images have their own request defaults, so ignore generation_config.json.
    Conversion { format, ignores_generation_config: true, source }.run(&path, &model.to).map(drop)
}
