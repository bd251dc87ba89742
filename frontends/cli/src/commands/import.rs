//! `cluster import` converts a Hugging Face or GGUF model, and registers it in the cluster.

pub mod published;
mod staging;

use std::fs::File;
use std::path::{Path, PathBuf};

use algorithms::WeightFile;
use algorithms::import::{self, Format, Source};
use api::Name;
use api::config::{ClusterConfig, StoreSection};
use api::protocol::events::ModelFact;
use api::records::KIND_MODEL;
use client::ClusterClient;
use coordinator_core::kinds::RecordOf;
use coordinator_core::kinds::model::{Files, Model};
use store::keys::{MODEL_DESCRIPTOR, MODEL_WEIGHTS};
use store::{Store, Tree, import_weights, keys};

use crate::args::{Global, Import, Weights};
use crate::context::{Access, CLIENT_FILE, KEY_VARIABLE, LOGIN_FILE, cluster_dir, login_folder};
use crate::embedded::{Embedded, EmbeddedOptions};
use crate::error::{CliError, Context, Result};
use crate::hub::{Address, Hub, RUN_VLLM, name_after};
use crate::output;
use crate::reader::Reader;
use staging::Staging;

/// The model version tag that records which hub commit was imported.
const SOURCE_TAG: &str = "imported-from";

/// Runs `cluster import PATH`.
pub async fn import(global: &Global, args: &Import) -> Result<()> {
    let new_dir = dir_without_cluster(global);
    let found = new_dir.is_none().then(|| Access::find(global)).transpose()?;
    let (name, path, source) = match Address::parse(&args.path.to_string_lossy())? {
        Some(address) => {
            let name = args.name.clone().map_or_else(|| name_after(address.stem()), Ok)?;
            let hub = Hub::of_user()?;
            let pinned = hub.pin(address).await?;
            (name, hub.fetch(&pinned, false).await?.path, Some(pinned.source))
        }
        None => {
            let stem = stem_of(&args.path)?;
            (args.name.clone().map_or_else(|| name_after(&stem), Ok)?, args.path.clone(), None)
        }
    };

    let format = args.weights.map(|weights| match weights {
        Weights::F32 => Format::F32,
        Weights::Bf16 => Format::Bf16,
        Weights::Int8 => Format::Q8_0,
        Weights::Int4 => Format::Q4_0,
    });
    let conversion =
        Conversion { format, ignores_generation_config: args.ignore_generation_config, source };
    let folder = match &found {
        Some((access, _)) => staging(global, access)?,
        None => Staging::new(Path::new(".")).or_internal("cannot write to the current folder")?,
    };
    let formats = conversion.run(&path, folder.path())?;

    // Suppress the notice that the cluster is stopped, because `create_cluster` already explains
    // that.
    let quiet = Global { json: global.json || new_dir.is_some(), ..global.clone() };
    if let Some(dir) = new_dir {
        create_cluster(global, dir).await?;
    }

    let (access, section) = found.map_or_else(|| Access::find(global), Ok)?;
    let cluster = Reader::open(&quiet, &access).await?;
    let files = store(&cluster, &section, &name, folder.path()).await?;
    let size = output::bytes(files.fact.bytes);
    let record = register(&cluster, &section, name, (files, folder.path()), &conversion).await?;

    let (id, formats) = (&record.id, names(&formats));
    let text = format!("imported `{id}` ({size}, {formats}); serve it with: cluster serve {id}");
    output::result(global, &super::versions::document(&record, None), &text);
    Ok(())
}

/// Returns the cluster folder that the command line refers to, if no cluster has ever run there.
fn dir_without_cluster(global: &Global) -> Option<PathBuf> {
    let dir = cluster_dir(global);
    let login = login_folder().filter(|_| global.dir.is_none()).map(|it| it.join(LOGIN_FILE));
    let mut traces =
        [CLIENT_FILE, LOGIN_FILE, "raft"].map(|it| dir.join(it)).into_iter().chain(login);

    // A key or a project belongs to a cluster that exists somewhere.
    let has_key = std::env::var_os(KEY_VARIABLE).is_some_and(|key| !key.is_empty());
    let is_named = global.config.is_some() || global.project.is_some() || has_key;
    (!is_named && !traces.any(|path| path.exists())).then_some(dir)
}

/// Initializes a stopped cluster in `dir`, so that it can hold models.
async fn create_cluster(global: &Global, dir: PathBuf) -> Result<()> {
    eprintln!(
        "creating a cluster in `{}` for the model, with one coordinator and a folder as its store; `cluster up` starts it",
        dir.display()
    );
    let options = EmbeddedOptions::local(global, dir, ClusterConfig::default(), 0);
    let embedded = Embedded::start(EmbeddedOptions { workers: 0, ..options }).await?;
    embedded.access.connect().await?.status().await?;
    embedded.stop().await
}

/// The options for converting a model.
#[derive(Default)]
struct Conversion {
    /// The format for the weight matrices, or `None` to keep their original types.
    format: Option<Format>,
    ignores_generation_config: bool,
    source: Option<Source>,
}

impl Conversion {
    /// Writes the converted weights and descriptor to `output_dir`. Returns the formats of the
    /// weight matrices.
    fn run(&self, path: &Path, to: &Path) -> Result<Vec<Format>> {
        let mut model = import::open(path)?;
        import::check_config(&model.config).map_err(|it| CliError::from(it).with_hint(RUN_VLLM))?;
        model.format = self.format;
        if self.ignores_generation_config {
            model.ignore_generation_config();
        }
        model.warnings().iter().for_each(|warning| eprintln!("warning: {warning}"));

        let (weights, bar) = (to.join(MODEL_WEIGHTS), output::progress_bar("converting"));
        bar.set_length(model.bytes());
        let unwritable = format!("cannot write to `{}`", to.display());
        let file = File::create(&weights).or_internal(&unwritable)?;
        let converted = algorithms::convert(model, &mut bar.wrap_write(&file));
        bar.finish_and_clear();

        let descriptor = algorithms::ModelDescriptor { source: self.source.clone(), ..converted? };
        let json =
            serde_json::to_vec_pretty(&descriptor).or_internal("cannot describe the model")?;
        let written = std::fs::write(to.join(MODEL_DESCRIPTOR), json);
        written.and_then(|()| file.sync_all()).or_internal(&unwritable)?;

        let formats = WeightFile::open(&weights)?.formats();
        if self.format.is_some_and(Format::is_quantised)
            && !formats.iter().all(|it| it.is_quantised())
        {
            eprintln!(
                "warning: matrices whose number of inputs is no multiple of 32 keep their type"
            );
        }
        Ok(formats)
    }

    /// Returns the value for [`SOURCE_TAG`]: the hub URI, followed by any options that changed the
    /// model.
    fn tag(&self) -> Option<String> {
        let address = Address::from(self.source.as_ref()?);
        let format = self.format.map(|format| format!(" as {format}")).unwrap_or_default();
        let plain = if self.ignores_generation_config { " without generation_config" } else { "" };
        Some(format!("{address}{format}{plain}"))
    }
}

fn names(formats: &[Format]) -> String {
    Vec::from_iter(formats.iter().map(|format| format.name())).join(" and ")
}

/// Copies a converted model to the store.
pub(super) async fn store(
    client: &ClusterClient,
    section: &StoreSection,
    name: &Name,
    folder: &Path,
) -> Result<Files> {
    let (weights, gone) = (folder.join(MODEL_WEIGHTS), "the converted model is gone");
    let json = std::fs::read(folder.join(MODEL_DESCRIPTOR)).or_internal(gone)?;
    let algorithm = serve::read_descriptor(&json)?.algorithm;

    let bar = output::progress_bar("copying to the store");
    bar.set_length(weights.metadata().or_internal(gone)?.len());
    let rights = client.whoami().await?;
    let store = Store::open(section, &section.uri)?
        .for_project(&rights.store_prefix)
        .for_cluster(&rights.cluster_tag);
    let fact =
        import_weights(&store, name, None, json.into(), &weights, &|sent| bar.inc(sent)).await;
    bar.finish_and_clear();
    Ok(Files { algorithm, fact: fact? })
}

/// Copies the files of a model that a program serves to the store. Within a project, identical
/// files get the same key.
pub(super) async fn store_files(
    client: &ClusterClient,
    section: &StoreSection,
    folder: &Path,
) -> Result<ModelFact> {
    let mut tree = Tree::of_folder(folder)?;
    tree.identify(folder, "").await?;
    let (sha256, store) = (tree.content_digest(), Store::open(section, &section.uri)?);

    let rights = client.whoami().await?;
    let key = keys::imported_content(&rights.store_prefix, &rights.cluster_tag, &sha256);
    let fact = store::import_model(&store, folder, key).await?;
    Ok(ModelFact { sha256, ..fact })
}

/// Registers a model version for files that were uploaded from `folder`.
pub(super) async fn register_copy(
    client: &ClusterClient,
    section: &StoreSection,
    name: Name,
    (Files { algorithm, fact }, folder): (Files, &Path),
) -> Result<RecordOf<Model>> {
    let record = client.register(name, &algorithm, fact.clone()).await?;
    let store = Store::open(section, &section.uri)?;
    store::complete_import(&store, &fact, folder).await.map_err(|error| {
        CliError::from(error)
            .with_hint(format!("`{}` may lack files: repeat this command", record.id))
    })?;
    Ok(record)
}

async fn register(
    client: &ClusterClient,
    section: &StoreSection,
    name: Name,
    copy: (Files, &Path),
    conversion: &Conversion,
) -> Result<RecordOf<Model>> {
    let record = register_copy(client, section, name, copy).await?;
    let Some(tag) = conversion.tag() else { return Ok(record) };
    client.tag(KIND_MODEL, &record.id, [(SOURCE_TAG.into(), tag)].into(), Vec::new()).await?;
    Ok(client.record::<Model>(&record.id).await?)
}

/// Creates an empty folder in which a model's files are prepared for upload.
pub(super) fn staging(global: &Global, access: &Access) -> Result<Staging> {
    // Prefer the folder of a local cluster, because the system's temporary folder may be small.
    let place = match access.is_here() {
        true => cluster_dir(global),
        false => std::env::temp_dir(),
    };
    Staging::new(&place).or_internal(format!("cannot write to `{}`", place.display()))
}

/// Returns a folder's name, or a file's name without its extension.
fn stem_of(path: &Path) -> Result<String> {
    let absolute = path.canonicalize().or_usage(format!("cannot read `{}`", path.display()));
    let page = path.to_str().and_then(|it| it.strip_prefix("https://huggingface.co/"));
    let repository = Vec::from_iter(page.unwrap_or("ORG/NAME").split(['/', '?']).take(2)).join("/");
    let hint = format!("a model of the Hugging Face hub is hf://{repository}");
    let absolute = absolute.map_err(|it| it.with_hint(hint))?;

    // The hub's cache has `models--ORG--NAME/snapshots/COMMIT`, whose files are links to `blobs/HASH`.
    let cached = absolute.ancestors().nth(2).and_then(|it| it.file_name()?.to_str());
    let stem = match (cached.filter(|it| it.starts_with("models--")), absolute.is_dir()) {
        (Some(cached), true) => cached.rsplit("--").next().map(AsRef::as_ref),
        (Some(_), false) => path.file_stem(),
        (None, true) => absolute.file_name(),
        (None, false) => absolute.file_stem(),
    };
    Ok(stem.unwrap_or_default().to_string_lossy().into_owned())
}
