//! Finds the model that a user names, for every command: on the hub, in a folder or in the cluster.
//!
//! Commands that work in the cluster get a version ([`ready`]), which is imported if there is none. Those that work on this
//! machine get the files where they are ([`locate`]), and change nothing.

use std::path::{Path, PathBuf};

use algorithms::ModelDescriptor;
use api::config::StoreSection;
use api::job::ModelSection;
use api::protocol::events::ModelFact;
use api::records::{KIND_MODEL, ModelRecord};
use api::spec::buckets::is_object;
use api::{ExitClass, ModelId, Name};
use client::models::{Named, is_address, kind_of};
use client::{ClientError, ClusterClient};
use coordinator_core::kinds::RecordOf;
use coordinator_core::kinds::logged_model::LoggedModel;
use coordinator_core::kinds::model::{self, Model, State};
use coordinator_core::kinds::model_group::name_for;
use sagemaker::Buckets;
use serve::{DESCRIPTOR_FILE, ModelFiles};
use store::{Store, Tree};

use super::folder::{self, is_path, refuse_foreign};
use super::store_address::StoreAddress;
use crate::args::Global;
use crate::commands::import::published;
use crate::commands::{catalogue, named};
use crate::context::{Access, connect};
use crate::error::{CliError, Context, Result};
use crate::hub::Address;
use crate::output;
use crate::reader::Reader;

const WAYS: &str =
    "name a model, a job or a run of the cluster, a folder with a model, or hf://ORG/NAME";

/// What a text means.
enum Found {
    Published(Address),
    Folder(PathBuf),
    InCluster(Named),
}

/// What a text means whatever the cluster has.
fn outside(text: &str) -> Result<Option<Found>> {
    if let Some(address) = Address::parse(text)? {
        return Ok(Some(Found::Published(address)));
    }
    if is_object(text) {
        return Err(CliError::new(
            ExitClass::NotFound,
            format!(
                "no model `{text}`: copy its files to a folder, and name that; `cluster deploy` also takes the addresses that `cluster store runs` shows"
            ),
        ));
    }
    let path = Path::new(text.strip_prefix("file://").unwrap_or(text));
    if path.exists() && model::name_in(text).is_err() {
        refuse_foreign(path)?;
        return Ok(Some(Found::Folder(path.to_owned())));
    }
    Ok(None)
}

async fn find(client: &ClusterClient, text: &str) -> Result<Found> {
    if let Some(found) = outside(text)? {
        return Ok(found);
    }
    match named::model(client, text).await {
        Err(error) if matches!(error.class(), ExitClass::NotFound | ExitClass::Usage) => {
            or_folder(text, error)
        }
        found => found.map(Found::InCluster),
    }
}

/// A name that means nothing in the cluster may be that of a folder. It is often the folder of the project, so it must show
/// that it is a model.
fn or_folder(text: &str, missing: CliError) -> Result<Found> {
    let path = Path::new(text);
    refuse_foreign(path)?;
    match path.is_dir() {
        true if folder::is_marked(path) => {
            eprintln!("note: `{text}` means the folder, as no model has this name");
            Ok(Found::Folder(path.to_owned()))
        }
        true if folder::has_model(path) => {
            Err(missing.with_hint(format!("the folder is `./{text}`")))
        }
        _ => Err(missing),
    }
}

/// A version that the registry has already.
pub(in crate::commands) async fn registered(
    client: &ClusterClient,
    text: &str,
) -> Result<RecordOf<Model>> {
    match named::model(client, text).await? {
        Named::Version(version) => Ok(*version),
        Named::Logged(logged) => Err(CliError::new(
            ExitClass::NotFound,
            format!(
                "`{text}` is a logged model without a version: first run `cluster register {} --group NAME`",
                logged.id
            ),
        )),
    }
}

/// The version that a user means, as soon as it is ready. `runs`: the cluster is not stopped, so it can import.
pub(in crate::commands) async fn ready(
    global: &Global,
    client: &ClusterClient,
    text: &str,
    runs: bool,
) -> Result<ModelRecord> {
    if let Some((address, task)) = catalogue::model(global, text).await? {
        return Ok(model::flat(&published::in_cluster(global, client, address, task).await?));
    }
    if let Some(address) = StoreAddress::parse(text) {
        return Ok(model::flat(&Box::pin(address.import(global, client)).await?));
    }
    let version = match find(client, text).await? {
        Found::Published(address) => {
            return Ok(model::flat(&published::in_cluster(global, client, address, None).await?));
        }
        Found::Folder(path) => folder::import(global, client, &path).await?,
        Found::InCluster(Named::Logged(logged)) if !runs => {
            let text = format!("only a cluster that runs can import the model `{}`", logged.id);
            return Err(
                CliError::new(ExitClass::Unavailable, text).with_hint("start it with `cluster up`")
            );
        }
        Found::InCluster(named) => client.version_of(named).await?,
    };
    Ok(model::flat(&imported(global, client, text, version, runs).await?))
}

/// The id of the same, for a cluster that runs.
pub(in crate::commands) async fn deployable(
    global: &Global,
    client: &ClusterClient,
    text: &str,
) -> Result<ModelId> {
    Ok(ready(global, client, text, true).await?.id())
}

/// What a step of a pipeline names instead of an address of MLflow. An alias or `latest` is looked up when the step begins.
pub(in crate::commands) async fn for_step(global: &Global, address: &str) -> Result<String> {
    let is_open = |text: &str| text.contains('{');
    let path = address.strip_prefix("models:/").unwrap_or_default().trim_end_matches('/');
    let Some((title, wanted)) = path.split_once('/').or(path.rsplit_once('@')) else {
        if is_open(address) {
            return Err(CliError::usage(format!(
                "`{address}` cannot have a placeholder: pass `registered_model_name` to `log_model`, and name that"
            )));
        }
        return Ok(deployable(global, &connect(global).await?, address).await?.to_string());
    };
    // A file can be checked without a cluster, and an earlier step may create the group.
    let mut name = if is_open(title) { title.to_owned() } else { name_for(title).to_string() };
    if let (false, Ok((access, _))) = (is_open(title), Access::find(global)) {
        let client = Reader::open(global, &access).await?;
        match client.group(title).await? {
            Some(group) => name = group.name.to_string(),
            None if name != title && client.group_of(&name_for(title)).await?.is_some() => {
                let text = format!("no model `{address}`: did you mean `{name}`?");
                return Err(CliError::new(ExitClass::NotFound, text));
            }
            None => {}
        }
    }
    match wanted {
        _ if wanted.eq_ignore_ascii_case("latest") => Ok(name),
        _ if !path.contains('/') => Ok(format!("{name}@{wanted}")),
        _ if is_open(wanted) || wanted.parse::<u32>().is_ok() => Ok(format!("{name}:{wanted}")),
        _ => Err(CliError::usage(format!(
            "a step cannot follow the stage in `{address}`: name a version, `latest`, or an alias as in `{name}@champion`"
        ))),
    }
}

/// Waits for the files of a version. For a model of SageMaker's API, NAME means the data that are in S3 now.
async fn imported(
    global: &Global,
    client: &ClusterClient,
    text: &str,
    mut found: RecordOf<Model>,
    runs: bool,
) -> Result<RecordOf<Model>> {
    if runs {
        if text == found.name.as_str() || found.spec.is_registered {
            let section = Access::find(global)?.1;
            // Through a coordinator, unchanged data have another fingerprint than on its host.
            if section.s3.coordinator.is_none() {
                found = sagemaker::current_model(client, &Buckets::of(&section), found).await?;
            } else if found.spec.source.is_some() && !found.spec.is_registered {
                let id = &found.id;
                eprintln!(
                    "note: using `{id}` as it was imported, even if its data in S3 have changed since"
                );
            }
        }
        let has_ended = |model: &RecordOf<Model>| model::state(model) != State::Importing;
        if !has_ended(&found) {
            eprintln!("waiting for the import of model `{}`", found.id);
            let ended = client.wait_until(KIND_MODEL, &found.id, has_ended).await?;
            found = ended.ok_or_else(|| {
                CliError::new(ExitClass::NotFound, format!("model `{text}` was deleted"))
            })?;
        }
    }
    match model::state(&found) {
        State::Ready(_) => Ok(found),
        State::Importing => {
            Err(CliError::usage(format!("model `{}` is still being imported", found.id)))
        }
        State::Failed(why) => {
            Err(CliError::usage(format!("model `{}` has no files: {why}", found.id)))
        }
    }
}

/// A model that this machine can read.
pub(in crate::commands) struct Located {
    /// How messages name it.
    pub(in crate::commands) id: String,
    /// What it is, in a few words.
    pub(in crate::commands) kind: String,
    /// Whether this program computes it without Python.
    pub(in crate::commands) is_built_in: bool,
    /// Its program or its containers.
    pub(in crate::commands) fact: ModelFact,
    /// Whose code it has, as a message says it, if roles are on and that is not only the user's own.
    pub(super) stranger: Option<String>,
    pub(super) place: Place,
    /// Empty for a folder.
    pub(super) store: StoreSection,
}

/// Where the files of a model are.
pub(super) enum Place {
    Folder(PathBuf),
    /// At its key.
    Store,
    /// At this address of MLflow.
    Artifacts(String),
}

impl Located {
    fn of_folder(text: &str, path: PathBuf) -> Result<Self> {
        let (kind, program) = folder::read(&path)?;
        Ok(Self {
            id: text.to_owned(),
            kind,
            is_built_in: program.is_none(),
            fact: ModelFact { program: program.map(Box::new), ..ModelFact::default() },
            stranger: None,
            place: Place::Folder(path),
            store: StoreSection::default(),
        })
    }

    /// Reads a model of a built-in algorithm.
    pub(in crate::commands) async fn built_in(&self) -> Result<ModelFiles> {
        let Self { id, kind, .. } = self;
        match &self.place {
            _ if !self.is_built_in => Err(CliError::usage(format!(
                "model `{id}` ({kind}) is not one of the built-in neural networks, which this command needs"
            ))),
            Place::Folder(path) => Ok(ModelFiles::read(path)?),
            _ => Ok(ModelFiles::fetch(&self.open()?, &self.fact).await?),
        }
    }

    /// Writes the files of a program to a new folder. `fact`: that of the model, or of one of its containers.
    pub(in crate::commands) async fn write(&self, fact: &ModelFact, to: &Path) -> Result<()> {
        match &self.place {
            Place::Folder(_) => {
                Err(CliError::usage(format!("`{}` is a folder with these files already", self.id)))
            }
            Place::Store => {
                let store = self.open()?;
                Ok(Tree::of_model(&store, &fact.key).await?.restore(&store, to, false).await?)
            }
            Place::Artifacts(uri) => {
                let copied = mlflow::download_logged(&self.open()?, uri, to).await;
                copied.map_err(|error| match error.is_temporary {
                    true => CliError::new(ExitClass::Unavailable, error.message),
                    false => CliError::usage(error.message),
                })
            }
        }
    }

    fn open(&self) -> Result<Store> {
        Ok(Store::open(&self.store, &self.store.uri)?)
    }
}

/// The model that a user means on this machine. The cluster may be stopped, and a folder needs none.
pub(in crate::commands) async fn locate(global: &Global, text: &str) -> Result<Located> {
    if let Some((address, task)) = catalogue::model(global, text).await? {
        let mut found =
            Located::of_folder(text, published::on_this_machine(address, true).await?.0)?;
        if let Some((program, task)) = found.fact.program.as_mut().zip(task) {
            **program = published::for_task(program.name.clone(), task);
        }
        return Ok(found);
    }
    let found = match is_path(text, Path::new(text)) {
        true => refuse_foreign(Path::new(text)).map(|()| Some(Found::Folder(text.into())))?,
        false => outside(text)?,
    };
    let missing = |why: &str| {
        let found = match Path::new(text).is_dir() {
            true => "that folder has no model.json",
            false => "there is no such path",
        };
        CliError::new(ExitClass::NotFound, format!("no model `{text}`: {found}{why}"))
            .with_hint(WAYS)
    };
    let found = match (found, Access::find(global)) {
        (Some(found), _) => found,
        (None, _) if text.starts_with(['.', '/']) => return Err(missing("")),
        (None, Err(error)) => or_folder(text, missing(&format!(", and {}", error.message())))?,
        (None, Ok((access, store))) => {
            let client = Reader::open(global, &access).await?;
            let is_name = model::name_in(text).is_ok() || is_address(text);
            match find(&client, text).await {
                Ok(Found::InCluster(named)) => {
                    return stored(global, &client, text, named, store).await;
                }
                Err(error) if error.class() == ExitClass::Usage && !is_name => {
                    return Err(missing(""));
                }
                found => found?,
            }
        }
    };
    match found {
        Found::Published(address) => {
            let path = published::on_this_machine(address, true).await?.0;
            let mut found = Located::of_folder(text, path.clone())?;
            // Whatever else the repository has, neither its scripts nor its packages are used.
            if let Some(program) = &mut found.fact.program {
                **program =
                    python::hub::program(program.name.clone(), python::hub::writes_text(&path));
            }
            Ok(found)
        }
        Found::Folder(path) => Located::of_folder(text, path),
        Found::InCluster(_) => Err(missing("")),
    }
}

async fn stored(
    global: &Global,
    client: &Reader,
    text: &str,
    named: Named,
    store: StoreSection,
) -> Result<Located> {
    let rights = client.whoami().await?;
    let user = rights.are_roles_on.then_some(rights.caller.user.as_str());
    Ok(match named {
        Named::Logged(logged) => {
            let program = Some(mlflow::logged_program(logged.name()).into());
            Located {
                kind: kind_of(&logged.listed()),
                id: logged.id,
                is_built_in: false,
                fact: ModelFact { program, ..ModelFact::default() },
                stranger: user.and_then(|user| other_than(user, &logged.owner)),
                place: Place::Artifacts(logged.uri),
                store,
            }
        }
        Named::Version(version) => {
            let version = imported(global, client, text, *version, client.is_live()).await?;
            let ModelRecord { algorithm, fact, .. } = model::flat(&version);
            let stranger = match user {
                Some(user) => stranger(client, user, &version).await?,
                None => None,
            };
            Located {
                kind: kind_of(&version),
                id: version.id,
                is_built_in: !algorithm.is_empty() && fact.chain.is_none(),
                fact,
                stranger,
                place: Place::Store,
                store,
            }
        }
    })
}

fn other_than(user: &str, owner: &str) -> Option<String> {
    (owner != user).then(|| format!("the user `{}`", output::cell(owner)))
}

/// Who else has made a version, or what it was registered or combined from. What can no longer be read may be anybody's.
async fn stranger(
    client: &ClusterClient,
    user: &str,
    version: &RecordOf<Model>,
) -> Result<Option<String>> {
    let unknown = |id: &str| Some(format!("the unknown owner of `{}`", output::cell(id)));
    let (mut left, mut seen) = (vec![version.clone()], vec![version.id.clone()]);
    while let Some(copy) = left.pop() {
        if let Some(other) = other_than(user, &copy.owner) {
            return Ok(Some(other));
        }
        // The version of a logged model belongs to whoever has first used it.
        let uri = copy.spec.about.uri.as_str();
        if let Some(path) = uri.strip_prefix("mlflow-artifacts:/") {
            let owner = match path.split('/').collect::<Vec<_>>()[..] {
                [_, "models", id, ..] => {
                    readable(client.record::<LoggedModel>(id).await)?.map(|it| it.owner)
                }
                [_, id, ..] => readable(client.run(&format!("@{id}")).await)?.map(|it| it.user),
                _ => None,
            };
            if let Some(other) = owner.map_or_else(|| unknown(uri), |it| other_than(user, &it)) {
                return Ok(Some(other));
            }
        }
        let members = model::flat(&copy).fact.chain.into_iter().flat_map(|it| it.containers);
        let members = members.filter(|it| it.fact.program.is_some()).filter_map(|it| it.from);
        let originals = Vec::from_iter(members.chain(copy.spec.from.clone()));
        for id in originals {
            if seen.contains(&id) {
                continue;
            }
            // An id can be used again after a deletion.
            let original = readable(client.record::<Model>(&id).await)?;
            let Some(original) = original.filter(|it| it.created_ms <= copy.created_ms) else {
                return Ok(unknown(&id));
            };
            left.push(original);
            seen.push(id);
        }
    }
    Ok(None)
}

/// Nothing if a record is gone, or of another project.
fn readable<T>(found: std::result::Result<T, ClientError>) -> Result<Option<T>> {
    match found {
        Err(ClientError::NotFound(_) | ClientError::Denied(_)) => Ok(None),
        found => Ok(Some(found?)),
    }
}

/// The version that `cluster delete` deletes, by its own name only. Prints it if `text` has no number.
pub(in crate::commands) async fn version_to_delete(
    client: &ClusterClient,
    text: &str,
) -> Result<String> {
    let RecordOf::<Model> { id, name, .. } = client.version(text).await?;
    if id != text {
        let all = client.models(Some(&name)).await?.into_iter().map(|model| model.id);
        let others = Vec::from_iter(all.filter(|other| *other != id));
        let kept = match others.is_empty() {
            true => "the only version".to_owned(),
            false if text.contains('@') => format!("keeping {}", others.join(", ")),
            false => format!("the newest version; keeping {}", others.join(", ")),
        };
        eprintln!("deleting `{id}`, {kept}");
    }
    Ok(id)
}

/// What `cluster register` adds to a group. The group may have the name of a job, which then means what the job has logged.
pub(in crate::commands) async fn to_register(
    global: &Global,
    client: &ClusterClient,
    text: &str,
    group: &Name,
) -> Result<ModelId> {
    let newer = match text == group.as_str() {
        true => client.logged_since(text, client.version(text).await.ok().as_ref()).await,
        false => None,
    };
    let run = newer.map(|(run, _)| format!("@{run}"));
    deployable(global, client, run.as_deref().unwrap_or(text)).await
}

/// The model that a job starts from: the folder with its files, and its description. A name without a
/// version becomes that of the newest one. Paths start at `folder`.
pub(in crate::commands) async fn base(
    global: &Global,
    folder: &Path,
    model: &mut ModelSection,
) -> Result<(String, ModelDescriptor)> {
    let mut path = folder.join(&model.from);
    let address = Address::parse(&model.from)?;
    let is_published = address.is_some();
    if let Some(address) = address.filter(|_| global.is_local || !has_running_cluster(global)) {
        let (folder, exact) = published::on_this_machine(address, false).await?;
        (path, model.from) = (folder, exact.to_string());
    }
    if is_path(&model.from, &path) {
        refuse_foreign(&path)?;
    }
    if path.is_dir() && is_path(&model.from, &path) {
        let path = path.canonicalize().or_usage(format!("cannot read `{}`", path.display()))?;
        let json = std::fs::read(path.join(DESCRIPTOR_FILE));
        let json =
            json.or_usage(format!("model.from = `{}` has no {DESCRIPTOR_FILE}", model.from))?;
        return Ok((format!("file://{}", path.display()), serve::read_descriptor(&json)?));
    }
    if !is_published && model::name_in(&model.from).is_err() {
        let text = format!("model.from = `{}`: there is no such folder", model.from);
        return Err(CliError::new(ExitClass::NotFound, text));
    }
    let (access, section) = Access::find(global)?;
    let (client, text) = (Reader::open(global, &access).await?, model.from.as_str());
    let record = if is_published {
        ready(global, &client, text, client.is_live()).await?
    } else {
        let version = registered(&client, text).await;
        let version = version.map_err(|error| refuse_foreign(&path).err().unwrap_or(error))?;
        model::flat(&imported(global, &client, text, version, client.is_live()).await?)
    };
    drop(client);
    model.from = record.id().to_string();
    let (store_uri, _) = crate::context::store_and_project(global).await;
    Ok(requests::job::base(&record, &section, &store_uri).await?)
}

fn has_running_cluster(global: &Global) -> bool {
    Access::find(global).is_ok_and(|(access, _)| !access.is_stopped(global))
}
