//! Resolves a user's model reference to a model on the Hugging Face hub, in a folder or in the
//! cluster.
//!
//! Commands that run in the cluster need a registered version ([`resolve_ready_version`]), which is
//! imported if necessary. Commands that run on this machine read the files in place
//! ([`locate_model`]), and change nothing.

use std::path::{Path, PathBuf};

use algorithms::ModelDescriptor;
use api::config::StoreSection;
use api::job::ModelSection;
use api::protocol::events::ModelArtifact;
use api::records::{KIND_MODEL, ModelRecord};
use api::spec::buckets::is_object_uri;
use api::{ExitClass, ModelId, Name};
use client::models::{ResolvedModel, describe_model_kind, is_mlflow_model_uri};
use client::{ClientError, ClusterClient};
use coordinator_core::kinds::RecordOf;
use coordinator_core::kinds::logged_model::LoggedModel;
use coordinator_core::kinds::model::{self, Model, ModelState};
use coordinator_core::kinds::model_group::name_from_title;
use requests::job::BaseModel;
use sagemaker::BucketBackend;
use serve::{DESCRIPTOR_FILE, ModelFiles};
use store::{FileTree, Store};

use super::folder::{self, is_path, reject_unimported_model};
use super::store_uri::StoredModelUri;
use crate::args::GlobalArgs;
use crate::commands::import::on_demand;
use crate::commands::{catalogue, record_lookup};
use crate::context::{ClusterAccess, cluster_dir, connect};
use crate::error::{CliError, ErrorContext, Result};
use crate::hub::HubUri;
use crate::output;
use crate::reader::RecordReader;

const MODEL_REFERENCE_HINT: &str =
    "specify a model, job or run in the cluster, a model folder, or hf://ORG/NAME";

/// The source that a model reference resolves to.
enum ModelSource {
    Hub(HubUri),
    Folder(PathBuf),
    InCluster(ResolvedModel),
}

/// Resolves the references that do not depend on the cluster: hub URIs and unambiguous paths.
fn resolve_outside_cluster(reference: &str) -> Result<Option<ModelSource>> {
    if let Some(hub_uri) = HubUri::parse(reference)? {
        return Ok(Some(ModelSource::Hub(hub_uri)));
    }
    if is_object_uri(reference) {
        return Err(CliError::new(
            ExitClass::NotFound,
            format!(
                "no model `{reference}`: copy its files to a folder and pass that folder; `cluster deploy` also accepts the URIs that `cluster store runs` shows"
            ),
        ));
    }

    let path = Path::new(reference.strip_prefix("file://").unwrap_or(reference));
    if path.exists() && model::parse_name(reference).is_err() {
        reject_unimported_model(path)?;
        return Ok(Some(ModelSource::Folder(path.to_owned())));
    }
    Ok(None)
}

async fn resolve_source(client: &ClusterClient, reference: &str) -> Result<ModelSource> {
    if let Some(source) = resolve_outside_cluster(reference)? {
        return Ok(source);
    }
    match record_lookup::resolve_model(client, reference).await {
        Err(error) if matches!(error.class(), ExitClass::NotFound | ExitClass::Usage) => {
            fall_back_to_folder(reference, error)
        }
        result => result.map(ModelSource::InCluster),
    }
}

/// Treats a name that the cluster does not know as a folder. A source code folder is often named
/// like its model, so the folder is accepted only if it contains a model marker file.
fn fall_back_to_folder(reference: &str, not_found: CliError) -> Result<ModelSource> {
    let path = Path::new(reference);
    reject_unimported_model(path)?;
    match path.is_dir() {
        true if folder::has_model_marker(path) => {
            eprintln!("note: `{reference}` refers to the folder, as no model has this name");
            Ok(ModelSource::Folder(path.to_owned()))
        }
        true if folder::has_model(path) => {
            Err(not_found.with_hint(format!("the folder is `./{reference}`")))
        }
        _ => Err(not_found),
    }
}

/// Returns a model version that is already in the registry.
pub(in crate::commands) async fn find_registered_version(
    client: &ClusterClient,
    reference: &str,
) -> Result<RecordOf<Model>> {
    match record_lookup::resolve_model(client, reference).await? {
        ResolvedModel::Version(version) => Ok(*version),
        ResolvedModel::Logged(logged_model) => Err(CliError::new(
            ExitClass::NotFound,
            format!(
                "`{reference}` is a logged model without a version: first run `cluster register {} --group NAME`",
                logged_model.id
            ),
        )),
    }
}

/// Resolves a reference to a model version, and waits until its files are ready. A *logged model*
/// (saved through MLflow, and not yet a version) can be imported only if the cluster is running.
pub(in crate::commands) async fn resolve_ready_version(
    global: &GlobalArgs,
    client: &ClusterClient,
    reference: &str,
    is_cluster_running: bool,
) -> Result<ModelRecord> {
    if let Some((hub_uri, task)) = catalogue::resolve_model(global, reference).await? {
        return Ok(model::to_flat_record(
            &on_demand::import_to_cluster(global, client, hub_uri, task).await?,
        ));
    }
    if let Some(stored_uri) = StoredModelUri::parse(reference) {
        return Ok(model::to_flat_record(&Box::pin(stored_uri.import(global, client)).await?));
    }

    let version = match resolve_source(client, reference).await? {
        ModelSource::Hub(hub_uri) => {
            return Ok(model::to_flat_record(
                &on_demand::import_to_cluster(global, client, hub_uri, None).await?,
            ));
        }
        ModelSource::Folder(path) => folder::import_folder(global, client, &path).await?,
        ModelSource::InCluster(ResolvedModel::Logged(logged_model)) if !is_cluster_running => {
            let message =
                format!("only a running cluster can import the model `{}`", logged_model.id);
            return Err(CliError::new(ExitClass::Unavailable, message)
                .with_hint("start it with `cluster up`"));
        }
        ModelSource::InCluster(cluster_model) => client.ensure_version(cluster_model).await?,
    };

    Ok(model::to_flat_record(
        &wait_for_import(global, client, reference, version, is_cluster_running).await?,
    ))
}

/// Like [`resolve_ready_version`] for a running cluster, but returns only the version's id.
pub(in crate::commands) async fn resolve_deployable_id(
    global: &GlobalArgs,
    client: &ClusterClient,
    reference: &str,
) -> Result<ModelId> {
    Ok(resolve_ready_version(global, client, reference, true).await?.id())
}

/// Translates an MLflow model URI into a reference for a pipeline step. An alias or `latest` is
/// resolved later, when the step starts.
pub(in crate::commands) async fn resolve_for_pipeline_step(
    global: &GlobalArgs,
    mlflow_uri: &str,
) -> Result<String> {
    let has_placeholder = |part: &str| part.contains('{');
    let path = mlflow_uri.strip_prefix("models:/").unwrap_or_default().trim_end_matches('/');
    let Some((model_title, version_or_alias)) = path.split_once('/').or(path.rsplit_once('@'))
    else {
        if has_placeholder(mlflow_uri) {
            return Err(CliError::usage(format!(
                "`{mlflow_uri}` cannot have a placeholder: pass `registered_model_name` to `log_model`, and use that name"
            )));
        }
        return Ok(resolve_deployable_id(global, &connect(global).await?, mlflow_uri)
            .await?
            .to_string());
    };

    // The group lookup is optional: a pipeline file can be validated without a cluster, and an
    // earlier step may create the group.
    let mut name = if has_placeholder(model_title) {
        model_title.to_owned()
    } else {
        name_from_title(model_title).to_string()
    };
    if let (false, Ok((access, _))) = (has_placeholder(model_title), ClusterAccess::find(global)) {
        let client = RecordReader::open(global, &access).await?;
        match client.model_group_by_title(model_title).await? {
            Some(group) => name = group.name.to_string(),
            None if name != model_title
                && client.model_group_by_name(&name_from_title(model_title)).await?.is_some() =>
            {
                let message = format!("no model `{mlflow_uri}`: did you mean `{name}`?");
                return Err(CliError::new(ExitClass::NotFound, message));
            }
            None => {}
        }
    }

    match version_or_alias {
        _ if version_or_alias.eq_ignore_ascii_case("latest") => Ok(name),
        _ if !path.contains('/') => Ok(format!("{name}@{version_or_alias}")),
        _ if has_placeholder(version_or_alias) || version_or_alias.parse::<u32>().is_ok() => {
            Ok(format!("{name}:{version_or_alias}"))
        }
        _ => Err(CliError::usage(format!(
            "a step cannot resolve the stage in `{mlflow_uri}`: specify a version, `latest`, or an alias as in `{name}@champion`"
        ))),
    }
}

/// Waits until a version's files have been imported. For a model created through the SageMaker API,
/// a bare name refers to the data that is currently in S3.
async fn wait_for_import(
    global: &GlobalArgs,
    client: &ClusterClient,
    reference: &str,
    mut version: RecordOf<Model>,
    is_cluster_running: bool,
) -> Result<RecordOf<Model>> {
    if is_cluster_running {
        if reference == version.name.as_str() || version.spec.is_registered {
            let store_config = ClusterAccess::find(global)?.1;
            // The refresh detects changed data by its fingerprint. Skip it if S3 is accessed
            // through a coordinator: fingerprints then differ from those on the coordinator's host,
            // even for unchanged data.
            if store_config.s3.coordinator.is_none() {
                version = sagemaker::current_model(
                    client,
                    &BucketBackend::from_config(&store_config),
                    version,
                )
                .await?;
            } else if may_be_outdated(&version) {
                let id = &version.id;
                let message = format!(
                    "cannot check from here whether the data of `{reference}` in S3 have changed \
                     since their import"
                );
                return Err(CliError::usage(message).with_hint(format!(
                    "specify `{id}` for the imported files, or run this on a host of the cluster"
                )));
            }
        }

        let is_import_finished =
            |model: &RecordOf<Model>| model::state(model) != ModelState::Importing;
        if !is_import_finished(&version) {
            eprintln!("waiting for the import of model `{}`", version.id);
            let final_record =
                client.wait_until(KIND_MODEL, &version.id, is_import_finished).await?;
            version = final_record.ok_or_else(|| {
                CliError::new(ExitClass::NotFound, format!("model `{reference}` was deleted"))
            })?;
        }
    }

    match model::state(&version) {
        ModelState::Ready(_) => Ok(version),
        ModelState::Importing => {
            Err(CliError::usage(format!("model `{}` is still being imported", version.id)))
        }
        ModelState::Failed(reason) => {
            Err(CliError::usage(format!("model `{}` has no files: {reason}", version.id)))
        }
    }
}

/// Returns whether a version holds an earlier copy of a SageMaker model's data in S3.
fn may_be_outdated(version: &RecordOf<Model>) -> bool {
    let spec = &version.spec;
    !spec.is_registered
        && spec.from.is_none()
        && spec.source.as_ref().is_some_and(|source| source.fingerprint.is_some())
        && matches!(model::state(version), ModelState::Ready(_))
}

/// A model that this machine can read.
pub(in crate::commands) struct LocatedModel {
    /// The model's name in messages.
    pub(in crate::commands) id: String,
    /// A short description of the model's type.
    pub(in crate::commands) kind: String,
    /// Whether this binary can run the model without Python.
    pub(in crate::commands) is_built_in: bool,
    /// The model's metadata, including its serving program or its containers.
    pub(in crate::commands) info: ModelArtifact,
    /// Describes another user whose code the model contains, for messages. `None` if roles are off,
    /// or if all of the code is the caller's.
    pub(super) untrusted_author: Option<String>,
    pub(super) location: ModelLocation,
    /// The store settings, which are empty for a model in a folder.
    pub(super) store: StoreSection,
}

/// The location of a model's files.
pub(super) enum ModelLocation {
    Folder(PathBuf),
    /// In the object store, under the model's key.
    Store,
    /// At this MLflow artifact URI.
    Artifacts(String),
}

impl LocatedModel {
    fn from_folder(reference: &str, path: PathBuf) -> Result<Self> {
        let (kind, program) = folder::detect_model(&path)?;
        Ok(Self {
            id: reference.to_owned(),
            kind,
            is_built_in: program.is_none(),
            info: ModelArtifact { program: program.map(Box::new), ..ModelArtifact::default() },
            untrusted_author: None,
            location: ModelLocation::Folder(path),
            store: StoreSection::default(),
        })
    }

    /// Reads the files of a built-in algorithm's model.
    pub(in crate::commands) async fn read_built_in_files(&self) -> Result<ModelFiles> {
        let Self { id, kind, .. } = self;
        match &self.location {
            _ if !self.is_built_in => Err(CliError::usage(format!(
                "model `{id}` ({kind}) is not one of the built-in neural networks, which this command needs"
            ))),
            ModelLocation::Folder(path) => Ok(ModelFiles::read(path)?),
            _ => Ok(ModelFiles::fetch(&self.open_store()?, &self.info).await?),
        }
    }

    /// Fetches a built-in model's descriptor without its weights. Returns `None` for a local folder.
    pub(in crate::commands) async fn fetch_descriptor(&self) -> Result<Option<ModelDescriptor>> {
        if matches!(self.location, ModelLocation::Folder(_)) {
            return Ok(None);
        }

        let key = format!("{}/{DESCRIPTOR_FILE}", self.info.key);
        let json = self.open_store()?.get(&key).await?;
        Ok(Some(serve::read_descriptor(&json)?))
    }

    /// Downloads the files of a program-served model to a new folder. `info` describes the model,
    /// or one of its containers.
    pub(in crate::commands) async fn download_files(
        &self,
        info: &ModelArtifact,
        destination: &Path,
    ) -> Result<()> {
        match &self.location {
            ModelLocation::Folder(_) => {
                Err(CliError::usage(format!("`{}` is already a folder with these files", self.id)))
            }
            ModelLocation::Store => {
                let store = self.open_store()?;
                Ok(FileTree::load_model(&store, &info.key)
                    .await?
                    .restore(&store, destination, false)
                    .await?)
            }
            ModelLocation::Artifacts(uri) => {
                let result = mlflow::download_logged(&self.open_store()?, uri, destination).await;
                result.map_err(|error| match error.is_temporary {
                    true => CliError::new(ExitClass::Unavailable, error.message),
                    false => CliError::usage(error.message),
                })
            }
        }
    }

    fn open_store(&self) -> Result<Store> {
        Ok(Store::open(&self.store, &self.store.uri)?)
    }
}

/// Resolves a reference to a model that this machine can read. The cluster may be stopped, and a
/// folder needs no cluster at all.
pub(in crate::commands) async fn locate_model(
    global: &GlobalArgs,
    reference: &str,
) -> Result<LocatedModel> {
    if let Some((hub_uri, task)) = catalogue::resolve_model(global, reference).await? {
        let mut located_model = LocatedModel::from_folder(
            reference,
            // `true` is `allow_python_models`.
            on_demand::import_to_local_cache(hub_uri, true).await?.0,
        )?;
        if let Some((program, task)) = located_model.info.program.as_mut().zip(task) {
            **program = on_demand::program_for_task(program.name.clone(), task);
        }
        return Ok(located_model);
    }

    let source = match is_path(reference, Path::new(reference)) {
        true => reject_unimported_model(Path::new(reference))
            .map(|()| Some(ModelSource::Folder(reference.into())))?,
        false => resolve_outside_cluster(reference)?,
    };

    let not_found = |reason: &str| {
        let problem = match Path::new(reference).is_dir() {
            true => "that folder has no model.json",
            false => "there is no such path",
        };
        CliError::new(ExitClass::NotFound, format!("no model `{reference}`: {problem}{reason}"))
            .with_hint(MODEL_REFERENCE_HINT)
    };

    let source = match (source, ClusterAccess::find(global)) {
        (Some(source), _) => source,
        (None, _) if reference.starts_with(['.', '/']) => return Err(not_found("")),
        (None, Err(error)) => {
            fall_back_to_folder(reference, not_found(&format!(", and {}", error.message())))?
        }
        (None, Ok((access, store))) => {
            let client = RecordReader::open(global, &access).await?;
            let is_valid_reference =
                model::parse_name(reference).is_ok() || is_mlflow_model_uri(reference);
            match resolve_source(&client, reference).await {
                Ok(ModelSource::InCluster(cluster_model)) => {
                    return locate_in_cluster(global, &client, reference, cluster_model, store)
                        .await;
                }
                Err(error) if error.class() == ExitClass::Usage && !is_valid_reference => {
                    return Err(not_found(""));
                }
                result => result?,
            }
        }
    };

    match source {
        ModelSource::Hub(hub_uri) => {
            // `true` is `allow_python_models`.
            let path = on_demand::import_to_local_cache(hub_uri, true).await?.0;
            let mut located_model = LocatedModel::from_folder(reference, path.clone())?;
            // Always use the built-in serving program, never the repository's own scripts or
            // packages.
            if let Some(program) = &mut located_model.info.program {
                **program = python::hub::serving_command(
                    program.name.clone(),
                    python::hub::generates_text(&path),
                );
            }
            Ok(located_model)
        }
        ModelSource::Folder(path) => LocatedModel::from_folder(reference, path),
        ModelSource::InCluster(_) => Err(not_found("")),
    }
}

async fn locate_in_cluster(
    global: &GlobalArgs,
    client: &RecordReader,
    reference: &str,
    cluster_model: ResolvedModel,
    store: StoreSection,
) -> Result<LocatedModel> {
    let permissions = client.whoami().await?;
    let user = permissions.are_roles_on.then_some(permissions.caller.user.as_str());

    Ok(match cluster_model {
        ResolvedModel::Logged(logged_model) => {
            let program = Some(mlflow::logged_model_command(logged_model.version_name()).into());
            LocatedModel {
                kind: describe_model_kind(&logged_model.as_version_record()),
                id: logged_model.id,
                is_built_in: false,
                info: ModelArtifact { program, ..ModelArtifact::default() },
                untrusted_author: user
                    .and_then(|user| describe_if_other_user(user, &logged_model.owner)),
                location: ModelLocation::Artifacts(logged_model.uri),
                store,
            }
        }
        ResolvedModel::Version(version) => {
            let version =
                wait_for_import(global, client, reference, *version, client.is_live()).await?;
            let ModelRecord { algorithm, fact: info, .. } = model::to_flat_record(&version);
            let untrusted_author = match user {
                Some(user) => find_untrusted_author(client, user, &version).await?,
                None => None,
            };
            LocatedModel {
                kind: describe_model_kind(&version),
                id: version.id,
                is_built_in: !algorithm.is_empty() && info.chain.is_none(),
                info,
                untrusted_author,
                location: ModelLocation::Store,
                store,
            }
        }
    })
}

fn describe_if_other_user(user: &str, owner: &str) -> Option<String> {
    (owner != user).then(|| format!("the user `{}`", output::sanitize(owner)))
}

/// Describes another user who created this version, or any model that it was registered or combined
/// from. A source that can no longer be read counts as untrusted.
async fn find_untrusted_author(
    client: &ClusterClient,
    user: &str,
    version: &RecordOf<Model>,
) -> Result<Option<String>> {
    let unknown_owner = |id: &str| Some(format!("the unknown owner of `{}`", output::sanitize(id)));
    let mut pending_versions = vec![version.clone()];
    let mut seen_ids = vec![version.id.clone()];

    while let Some(current) = pending_versions.pop() {
        if let Some(author) = describe_if_other_user(user, &current.owner) {
            return Ok(Some(author));
        }

        // The version of a logged model is owned by whoever first used the model, so also check who
        // logged it.
        let uri = current.spec.annotations.uri.as_str();
        if let Some(path) = uri.strip_prefix("mlflow-artifacts:/") {
            let owner = match path.split('/').collect::<Vec<_>>()[..] {
                [_, "models", id, ..] => {
                    none_if_inaccessible(client.record::<LoggedModel>(id).await)?.map(|it| it.owner)
                }
                [_, id, ..] => {
                    none_if_inaccessible(client.run(&format!("@{id}")).await)?.map(|it| it.user)
                }
                _ => None,
            };
            if let Some(author) =
                owner.map_or_else(|| unknown_owner(uri), |it| describe_if_other_user(user, &it))
            {
                return Ok(Some(author));
            }
        }

        let container_sources =
            model::to_flat_record(&current).fact.chain.into_iter().flat_map(|it| it.containers);
        let container_sources = container_sources
            .filter(|it| it.artifact.program.is_some())
            .filter_map(|it| it.source_version);
        let source_ids = Vec::from_iter(container_sources.chain(current.spec.from.clone()));
        for id in source_ids {
            if seen_ids.contains(&id) {
                continue;
            }

            // An id can be reused after a deletion. A record that is newer than `current` cannot be
            // its source.
            let source_model = none_if_inaccessible(client.record::<Model>(&id).await)?;
            let Some(source_model) = source_model.filter(|it| it.created_ms <= current.created_ms)
            else {
                return Ok(unknown_owner(&id));
            };
            pending_versions.push(source_model);
            seen_ids.push(id);
        }
    }
    Ok(None)
}

/// Returns `None` if the record was deleted or belongs to another project.
fn none_if_inaccessible<T>(result: std::result::Result<T, ClientError>) -> Result<Option<T>> {
    match result {
        Err(ClientError::NotFound(_) | ClientError::Denied(_)) => Ok(None),
        result => Ok(Some(result?)),
    }
}

/// Resolves the version for `cluster delete`, accepting only model names. Prints the version if
/// `reference` has no version number.
pub(in crate::commands) async fn version_to_delete(
    client: &ClusterClient,
    reference: &str,
) -> Result<String> {
    let RecordOf::<Model> { id, name, .. } = client.model_version(reference).await?;
    if id != reference {
        let version_ids = client.models(Some(&name)).await?.into_iter().map(|model| model.id);
        let other_versions = Vec::from_iter(version_ids.filter(|other| *other != id));
        let remaining_note = match other_versions.is_empty() {
            true => "the only version".to_owned(),
            false if reference.contains('@') => format!("keeping {}", other_versions.join(", ")),
            false => format!("the newest version; keeping {}", other_versions.join(", ")),
        };
        eprintln!("deleting `{id}`, {remaining_note}");
    }
    Ok(id)
}

/// Resolves the model that `cluster register` adds to a group. If the group shares its name with a
/// job, that name refers to the model that the job has logged.
pub(in crate::commands) async fn resolve_for_registration(
    global: &GlobalArgs,
    client: &ClusterClient,
    reference: &str,
    group: &Name,
) -> Result<ModelId> {
    let newer_logged_model = match reference == group.as_str() {
        true => {
            client
                .newer_logged_model(reference, client.model_version(reference).await.ok().as_ref())
                .await
        }
        false => None,
    };
    let run = newer_logged_model.map(|(run, _)| format!("@{run}"));
    resolve_deployable_id(global, client, run.as_deref().unwrap_or(reference)).await
}

/// Resolves the base model that a job starts from. Returns the URI of its folder, and its
/// descriptor.
///
/// A name without a version is pinned to the newest version. Paths are relative to `folder`.
pub(in crate::commands) async fn resolve_base_model(
    global: &GlobalArgs,
    folder: &Path,
    model: &mut ModelSection,
) -> Result<BaseModel> {
    let mut path = folder.join(&model.from);
    let hub_uri = HubUri::parse(&model.from)?;
    let is_hub_model = hub_uri.is_some();
    if let Some(hub_uri) = hub_uri.filter(|_| global.is_local || !has_running_cluster(global)) {
        // `false` is `allow_python_models`: a base model must be converted.
        let (folder, pinned_uri) = on_demand::import_to_local_cache(hub_uri, false).await?;
        path = folder;
        model.from = pinned_uri.to_string();
    }

    if is_path(&model.from, &path) {
        reject_unimported_model(&path)?;
    }
    if path.is_dir() && is_path(&model.from, &path) {
        let path = path.canonicalize().or_usage(format!("cannot read `{}`", path.display()))?;
        let json = std::fs::read(path.join(DESCRIPTOR_FILE));
        let json =
            json.or_usage(format!("model.from = `{}` has no {DESCRIPTOR_FILE}", model.from))?;
        return Ok((format!("file://{}", path.display()), json));
    }

    if !is_hub_model && model::parse_name(&model.from).is_err() {
        let message = format!("model.from = `{}`: there is no such folder", model.from);
        return Err(CliError::new(ExitClass::NotFound, message));
    }

    // With --local, the settings file is for the cluster in the folder, which has not started yet.
    let is_in_folder = global.own_cluster.0
        && ClusterAccess::read(&cluster_dir(global)).is_ok_and(|access| access.is_local());
    let config = global.config.clone().filter(|_| !is_in_folder);
    let global = &GlobalArgs { config, ..global.clone() };

    let (access, store_config) = ClusterAccess::find(global)?;
    let client = RecordReader::open(global, &access).await?;
    let reference = model.from.as_str();
    let record = if is_hub_model {
        resolve_ready_version(global, &client, reference, client.is_live()).await?
    } else {
        let version = find_registered_version(&client, reference).await;
        let version =
            version.map_err(|error| reject_unimported_model(&path).err().unwrap_or(error))?;
        model::to_flat_record(
            &wait_for_import(global, &client, reference, version, client.is_live()).await?,
        )
    };
    drop(client);

    model.from = record.id().to_string();
    let (store_uri, _) = crate::context::store_and_project(global).await;
    Ok(requests::job::load_base_model(&record, &store_config, &store_uri).await?)
}

fn has_running_cluster(global: &GlobalArgs) -> bool {
    ClusterAccess::find(global).is_ok_and(|(access, _)| !access.is_stopped(global))
}
