//! Imports Hugging Face models on demand, when another command or the SageMaker API refers to one
//! by its hub URI.

use std::path::PathBuf;

use algorithms::import::WeightFormat;
use api::ExitClass;
use api::protocol::events::ModelArtifact;
use api::protocol::query::{Condition, Operator, Query};
use api::records::{DesiredState, KIND_MODEL};
use api::spec::command::CommandSpec;
use client::ClusterClient;
use coordinator_core::kinds::RecordOf;
use coordinator_core::kinds::model::{self, Model, ModelFiles};
use sagemaker::{LanguageModelConversion, LanguageModelSource};
use serve::DESCRIPTOR_FILE;

use super::{Conversion, SOURCE_TAG, StagingDir, create_staging_dir, register_and_tag};
use crate::args::GlobalArgs;
use crate::context::ClusterAccess;
use crate::error::{CliError, ErrorContext, Result};
use crate::hub::{self, CachedModel, HubUri, HuggingFaceHub, model_name_from_stem, pretrained};

/// Increase this whenever conversion produces different files, so that cached conversions are
/// redone.
const CONVERTER_VERSION: u32 = 1;
const TASK_VARIABLE: &str = "HF_TASK";

/// Downloads and converts a model into the local cache. Returns its folder and its URI, pinned to a
/// commit. The folder never changes, so a resumed job finds the same weights.
///
/// With `allow_python_models`, a model that only Python can serve is left unconverted.
pub(in crate::commands) async fn import_to_local_cache(
    hub_uri: HubUri,
    allow_python_models: bool,
) -> Result<(PathBuf, HubUri)> {
    let hub = HuggingFaceHub::for_current_user()?;
    let pinned_model = hub.pin(hub_uri).await?;
    let source = &pinned_model.source;
    let pinned_uri = HubUri::from(&pinned_model.source);
    let cache_dir =
        hub::hf_home()?.join("assets/cohort").join(source.repository.replace('/', "--"));
    let file = source.file.as_ref().map(|file| format!("--{}", file.replace('/', "--")));
    let name = format!("{CONVERTER_VERSION}-{}{}", source.commit, file.unwrap_or_default());
    let folder = cache_dir.join(&name);
    if folder.join(DESCRIPTOR_FILE).exists() {
        return Ok((folder, pinned_uri));
    }

    let CachedModel { path, possibly_missing } =
        hub.fetch(&pinned_model, allow_python_models).await?;
    if allow_python_models && pretrained::folder_needs_python(&path) {
        return Ok((path, pinned_uri));
    }

    // Cache a possibly incomplete model under another name, so that it is never mistaken for the
    // complete one.
    let folder = cache_dir.join([&[name.as_str()][..], &possibly_missing].concat().join("--no-"));
    if folder.join(DESCRIPTOR_FILE).exists() {
        return Ok((folder, pinned_uri));
    }

    // Checked only now, because a stopped job must find the conversion that it began with.
    let path = CachedModel { path, possibly_missing }.into_complete_path()?;
    let write_error =
        format!("cannot write to `{}` (set HF_HOME to change the folder)", cache_dir.display());
    let staging_dir =
        std::fs::create_dir_all(&cache_dir).and_then(|()| StagingDir::new(&cache_dir));
    let staging_dir = staging_dir.or_usage(&write_error)?;
    Conversion { source: Some(pinned_model.source), ..Conversion::default() }.run(
        &path,
        staging_dir.path(),
        None,
    )?;

    match std::fs::rename(staging_dir.path(), &folder) {
        // Another process finished the same conversion first.
        Err(_) if folder.join(DESCRIPTOR_FILE).exists() => {}
        result => result.or_usage(&write_error)?,
    }
    Ok((folder, pinned_uri))
}

/// Returns the program that serves a model for `task`, overriding the task that its files suggest.
pub(in crate::commands) fn program_for_task(name: api::Name, task: String) -> CommandSpec {
    let mut program = python::hub::serving_command(name, false);
    program.environment.insert(TASK_VARIABLE.into(), task);
    program
}

/// Returns the cluster's model version for this hub commit and optional `task`, importing it if
/// necessary.
pub(in crate::commands) async fn import_to_cluster(
    global: &GlobalArgs,
    client: &ClusterClient,
    hub_uri: HubUri,
    task: Option<String>,
) -> Result<RecordOf<Model>> {
    let hub = HuggingFaceHub::for_current_user()?;
    let pinned_model = hub.pin(hub_uri).await?;
    let conversion =
        Conversion { source: Some(pinned_model.source.clone()), ..Conversion::default() };

    let project = client.whoami().await?.project().to_owned();
    let filter = vec![
        Condition::new(&format!("tags.{SOURCE_TAG}"), Operator::Equal, conversion.source_tag()),
        Condition::new("project", Operator::Equal, project.as_str()),
    ];
    let query = Query { kinds: vec![KIND_MODEL.into()], filter, ..Query::default() };
    let existing_versions = client.query_all::<RecordOf<Model>>(query).await?;

    // Exclude trained or derived versions, which may have inherited the tag.
    let is_import = |it: &RecordOf<Model>| it.spec.job.is_none() && it.spec.from.is_none();
    let mut existing_versions = existing_versions.into_iter().map(|it| it.record).filter(is_import);
    let task_of = |it: &RecordOf<Model>| {
        model::to_flat_record(it).fact.program?.environment.remove(TASK_VARIABLE)
    };
    if let Some(version) = existing_versions
        .find(|it| it.desired_state != DesiredState::Deleted && task_of(it) == task)
    {
        return Ok(version);
    }

    let name = model_name_from_stem(pinned_model.uri.stem())?;
    // `true` also allows models that only Python can serve.
    let path = hub.fetch(&pinned_model, true).await?.into_complete_path()?;
    let (access, store_config) = ClusterAccess::find(global)?;
    let folder = create_staging_dir(global, &access)?;
    let files = if pretrained::folder_needs_python(&path) {
        pretrained::copy_required_files(&path, folder.path())?;
        let mut program =
            python::hub::serving_command(name.clone(), python::hub::generates_text(&path));
        if let Some(task) = task {
            // Identical files are registered as the same version. Writing the task to a file gives
            // each task its own version.
            std::fs::write(folder.path().join("task.txt"), &task)
                .or_internal("cannot write the task")?;
            program = program_for_task(name.clone(), task);
        }
        let model_info = super::upload_files(client, &store_config, folder.path()).await?;
        ModelFiles {
            algorithm: String::new(),
            artifact: ModelArtifact { program: Some(program.into()), ..model_info },
        }
    } else {
        conversion.run(&path, folder.path(), Some(&store_config))?;
        super::upload_converted_model(client, &store_config, &name, folder.path()).await?
    };

    let rename_hint = format!("first run `cluster import {} --name NAME`", pinned_model.uri);
    let record = register_and_tag(client, &store_config, name, files, folder.path(), &conversion)
        .await
        .map_err(|error| match error.class() {
            ExitClass::Conflict | ExitClass::Denied => {
                error.with_hint(format!("if the name is taken, {rename_hint}"))
            }
            _ => error,
        })?;

    // For an administrator, registration can return another project's version with the same files.
    if record.project() != project {
        let message = format!("model `{}` belongs to project `{}`", record.name, record.project());
        return Err(CliError::new(ExitClass::Conflict, message).with_hint(rename_hint));
    }
    eprintln!("imported `{}` as `{}`", pinned_model.uri, record.id);
    Ok(record)
}

/// Converts the model for one of SageMaker's text generation images.
pub async fn convert_for_sagemaker(model: LanguageModelConversion) -> Result<()> {
    let (path, source) = match model.source {
        LanguageModelSource::Folder(path) => (path, None),
        LanguageModelSource::Hub { name, revision, token, cache } => {
            let revision = revision.map(|it| format!("@{it}")).unwrap_or_default();
            let hub_uri = HubUri::parse(&format!("hf://{name}{revision}")).ok().flatten();
            let hub_uri = hub_uri.ok_or_else(|| {
                let message =
                    format!("`{name}{revision}` identifies no model on the hub, expected ORG/NAME");
                CliError::new(ExitClass::NotFound, message)
            })?;
            let hub = HuggingFaceHub::new(token.as_deref(), Some(&cache))?;
            let pinned_model = hub.pin(hub_uri).await?;
            // `true` also allows models that only Python can serve.
            (hub.fetch(&pinned_model, true).await?.into_complete_path()?, Some(pinned_model.source))
        }
    };

    if pretrained::folder_needs_python(&path) {
        return pretrained::copy_required_files(&path, &model.output_dir);
    }

    let format = model.weights.and_then(WeightFormat::from_name);
    // These images have their own request defaults, so ignore generation_config.json.
    Conversion { format, ignores_generation_config: true, source }
        .run(&path, &model.output_dir, None)
        .map(drop)
}
