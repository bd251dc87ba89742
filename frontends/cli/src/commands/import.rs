//! `cluster import` converts a Hugging Face or GGUF model, and registers it in the cluster.

pub mod on_demand;
mod staging;
pub(super) mod upload;

use std::fs::File;
use std::path::{Path, PathBuf};

use algorithms::WeightFile;
use algorithms::import::{self, HubSource, WeightFormat};
use api::Name;
use api::config::StoreSection;
use api::protocol::events::ModelArtifact;
use api::records::KIND_MODEL;
use client::ClusterClient;
use coordinator_core::kinds::RecordOf;
use coordinator_core::kinds::model::{Model, ModelFiles};
use store::keys::{MODEL_DESCRIPTOR, MODEL_WEIGHTS};
use store::{FileTree, Store, keys, model_files};

use crate::args::{GlobalArgs, ImportArgs, WeightFormatArg};
use crate::context::{
    CLIENT_FILE, ClusterAccess, KEY_VARIABLE, LOGIN_FILE, cluster_dir, find_settings_file,
    load_config, login_folder,
};
use crate::embedded::{EmbeddedCluster, EmbeddedOptions};
use crate::error::{CliError, ErrorContext, Result};
use crate::hub::{HubUri, HuggingFaceHub, UNSUPPORTED_MODEL_HINT, model_name_from_stem};
use crate::output;
use crate::reader::RecordReader;
use staging::StagingDir;
pub(super) use staging::check_staging_space;
pub(super) use upload::{register_upload, upload_converted_model};

/// The model version tag that records which hub commit was imported.
const SOURCE_TAG: &str = "imported-from";

/// Runs `cluster import PATH`.
pub async fn import(global: &GlobalArgs, args: &ImportArgs) -> Result<()> {
    let new_cluster_dir = dir_without_cluster(global);
    let existing_cluster =
        new_cluster_dir.is_none().then(|| ClusterAccess::find(global)).transpose()?;
    let (name, path, source) = match HubUri::parse(&args.path.to_string_lossy())? {
        Some(hub_uri) => {
            let name =
                args.name.clone().map_or_else(|| model_name_from_stem(hub_uri.stem()), Ok)?;
            let hub = HuggingFaceHub::for_current_user()?;
            let pinned_model = hub.pin(hub_uri).await?;
            let path = hub.fetch(&pinned_model, false).await?.into_complete_path()?;
            (name, path, Some(pinned_model.source))
        }
        None => {
            let stem = model_name_from_path(&args.path)?;
            (
                args.name.clone().map_or_else(|| model_name_from_stem(&stem), Ok)?,
                args.path.clone(),
                None,
            )
        }
    };

    let format = args.weights.map(|weights| match weights {
        WeightFormatArg::F32 => WeightFormat::F32,
        WeightFormatArg::Bf16 => WeightFormat::Bf16,
        WeightFormatArg::Int8 => WeightFormat::Q8_0,
        WeightFormatArg::Int4 => WeightFormat::Q4_0,
    });
    let conversion =
        Conversion { format, ignores_generation_config: args.ignore_generation_config, source };
    let staging_dir = match &existing_cluster {
        Some((access, _)) => create_staging_dir(global, access)?,
        None => {
            StagingDir::new(Path::new(".")).or_internal("cannot write to the current folder")?
        }
    };
    let (folder, formats) = if is_native_model(&path) {
        (path.as_path(), check_native_model(&path, format)?)
    } else {
        let store_config = existing_cluster.as_ref().map(|(_, store_config)| store_config);
        (staging_dir.path(), conversion.run(&path, staging_dir.path(), store_config)?)
    };

    // Suppress the notice that the cluster is stopped, because `create_cluster` already explains
    // that.
    let quiet_global =
        GlobalArgs { json: global.json || new_cluster_dir.is_some(), ..global.clone() };
    if let Some(dir) = new_cluster_dir {
        create_cluster(global, dir).await?;
    }

    let (access, store_config) =
        existing_cluster.map_or_else(|| ClusterAccess::find(global), Ok)?;
    let client = RecordReader::open(&quiet_global, &access).await?;
    let files = upload_converted_model(&client, &store_config, &name, folder).await?;
    let size = output::format_bytes(files.artifact.bytes);
    let record = register_and_tag(&client, &store_config, name, files, folder, &conversion).await?;

    let id = &record.id;
    let formats = join_format_names(&formats);
    let message = format!("imported `{id}` ({size}, {formats}); serve it with: cluster serve {id}");
    output::print_result(global, &super::versions::version_to_json(&record, None), &message);
    Ok(())
}

/// Returns whether `path` is a folder with a model in Cohort's own layout.
fn is_native_model(path: &Path) -> bool {
    path.join(MODEL_DESCRIPTOR).exists()
        && model_files::has_weights(path)
        && !path.join("config.json").exists()
}

/// Checks a model that needs no conversion, and returns the formats of its weight matrices.
fn check_native_model(
    folder: &Path,
    requested_format: Option<WeightFormat>,
) -> Result<Vec<WeightFormat>> {
    let formats = serve::ModelFiles::read(folder)?.weights.formats();
    if requested_format.is_some_and(|format| formats != [format]) {
        let message = format!("--weights cannot convert `{}`, a Cohort model", folder.display());
        return Err(CliError::usage(message)
            .with_hint("run `cluster export --format safetensors` on it, and import the result"));
    }
    Ok(formats)
}

/// Returns the cluster folder that the command line refers to, if no cluster has ever run there.
fn dir_without_cluster(global: &GlobalArgs) -> Option<PathBuf> {
    let dir = cluster_dir(global);
    let login = login_folder().filter(|_| global.dir.is_none()).map(|it| it.join(LOGIN_FILE));
    let mut cluster_files =
        [CLIENT_FILE, LOGIN_FILE, "raft"].map(|it| dir.join(it)).into_iter().chain(login);

    // If the user has given a key or a project, they mean an existing cluster, so none is created.
    let has_key = std::env::var_os(KEY_VARIABLE).is_some_and(|key| !key.is_empty());
    let is_cluster_specified = global.config.is_some() || global.project.is_some() || has_key;
    (!is_cluster_specified && !cluster_files.any(|path| path.exists())).then_some(dir)
}

/// Initializes a stopped cluster in `dir`, so that it can hold models.
async fn create_cluster(global: &GlobalArgs, dir: PathBuf) -> Result<()> {
    let global = GlobalArgs { config: find_settings_file(None)?, ..global.clone() };
    let settings = match global.config {
        Some(_) => "the settings in ./cluster.toml",
        None => "a folder as its store",
    };
    eprintln!(
        "creating a cluster in `{}` for the model, with one coordinator and {settings}; `cluster up` starts it",
        dir.display()
    );
    let options = EmbeddedOptions::local(&global, dir, load_config(&global)?, 0);
    let mut embedded = EmbeddedCluster::start(EmbeddedOptions { workers: 0, ..options }).await?;
    let access = embedded.access.clone();
    embedded.supervise(async { Ok(access.connect().await?.status().await?) }).await?;
    embedded.stop().await
}

/// The options for converting a model.
#[derive(Default)]
struct Conversion {
    /// The format for the weight matrices, or `None` to keep their original types.
    format: Option<WeightFormat>,
    ignores_generation_config: bool,
    source: Option<HubSource>,
}

impl Conversion {
    /// Writes the converted weights and descriptor to `output_dir`. Returns the formats of the
    /// weight matrices. The store that will receive the model, if known, must have room for it.
    fn run(
        &self,
        path: &Path,
        output_dir: &Path,
        store_config: Option<&StoreSection>,
    ) -> Result<Vec<WeightFormat>> {
        let mut model = import::open(path)?;
        import::check_config(&model.config)
            .map_err(|it| CliError::from(it).with_hint(UNSUPPORTED_MODEL_HINT))?;
        model.format = self.format;
        if self.ignores_generation_config {
            model.ignore_generation_config();
        }
        model.warnings().iter().for_each(|warning| eprintln!("warning: {warning}"));

        let bytes = model.estimated_bytes();
        check_staging_space(output_dir, store_config, bytes)?;

        let weights = output_dir.join(MODEL_WEIGHTS);
        let bar = output::progress_bar("converting");
        bar.set_length(bytes);
        let write_error = format!("cannot write to `{}`", output_dir.display());
        let file = File::create(&weights).or_internal(&write_error)?;
        let conversion_result = algorithms::convert_model(model, &mut bar.wrap_write(&file));
        bar.finish_and_clear();

        let descriptor =
            algorithms::ModelDescriptor { source: self.source.clone(), ..conversion_result? };
        let json = serde_json::to_vec_pretty(&descriptor)
            .or_internal("cannot serialize the model descriptor")?;
        let write_result = std::fs::write(output_dir.join(MODEL_DESCRIPTOR), json);
        write_result.and_then(|()| file.sync_all()).or_internal(&write_error)?;

        let formats = WeightFile::open(&weights)?.formats();
        if self.format.is_some_and(WeightFormat::is_quantised)
            && !formats.iter().all(|it| it.is_quantised())
        {
            eprintln!(
                "warning: matrices whose input dimension is not a multiple of 32 keep their original dtype"
            );
        }
        Ok(formats)
    }

    /// Returns the value for [`SOURCE_TAG`]: the hub URI, followed by any options that changed the
    /// model.
    fn source_tag(&self) -> Option<String> {
        let hub_uri = HubUri::from(self.source.as_ref()?);
        let format = self.format.map(|format| format!(" as {format}")).unwrap_or_default();
        let config_note =
            if self.ignores_generation_config { " without generation_config" } else { "" };
        Some(format!("{hub_uri}{format}{config_note}"))
    }
}

fn join_format_names(formats: &[WeightFormat]) -> String {
    Vec::from_iter(formats.iter().map(|format| format.name())).join(" and ")
}

/// Uploads a model's files unconverted, for a model that is served by its own program. Within a
/// project, identical files get the same store key.
pub(super) async fn upload_files(
    client: &ClusterClient,
    store_config: &StoreSection,
    folder: &Path,
) -> Result<ModelArtifact> {
    let mut tree = FileTree::scan_folder(folder)?;
    tree.compute_keys(folder, "").await?;
    let sha256 = tree.content_digest();
    let store = Store::open(store_config, &store_config.uri)?;

    let permissions = client.whoami().await?;
    let key = keys::imported_content(&permissions.store_prefix, &permissions.cluster_tag, &sha256);
    let model_info = store::import_model(&store, folder, key).await?;
    Ok(ModelArtifact { sha256, ..model_info })
}

async fn register_and_tag(
    client: &ClusterClient,
    store_config: &StoreSection,
    name: Name,
    upload: ModelFiles,
    folder: &Path,
    conversion: &Conversion,
) -> Result<RecordOf<Model>> {
    let record = register_upload(client, store_config, name, upload, folder).await?;
    let Some(tag) = conversion.source_tag() else { return Ok(record) };
    client.tag(KIND_MODEL, &record.id, [(SOURCE_TAG.into(), tag)].into(), Vec::new()).await?;
    Ok(client.record::<Model>(&record.id).await?)
}

/// Creates an empty folder in which a model's files are prepared for upload.
pub(super) fn create_staging_dir(
    global: &GlobalArgs,
    access: &ClusterAccess,
) -> Result<StagingDir> {
    // Prefer the folder of a local cluster, because the system's temporary folder may be small.
    let parent_dir = match access.is_local() {
        true => cluster_dir(global),
        false => std::env::temp_dir(),
    };
    StagingDir::new(&parent_dir).or_internal(format!("cannot write to `{}`", parent_dir.display()))
}

/// Returns a folder's name, or a file's name without its extension.
fn model_name_from_path(path: &Path) -> Result<String> {
    let absolute = path.canonicalize().or_usage(format!("cannot read `{}`", path.display()));
    let hub_path = path.to_str().and_then(|it| it.strip_prefix("https://huggingface.co/"));
    let repository =
        Vec::from_iter(hub_path.unwrap_or("ORG/NAME").split(['/', '?']).take(2)).join("/");
    let hint = format!("for a Hugging Face Hub model, use hf://{repository}");
    let absolute = absolute.map_err(|it| it.with_hint(hint))?;

    // The hub's cache has `models--ORG--NAME/snapshots/COMMIT`, whose files are links to `blobs/HASH`.
    let cache_folder = absolute.ancestors().nth(2).and_then(|it| it.file_name()?.to_str());
    let stem = match (cache_folder.filter(|it| it.starts_with("models--")), absolute.is_dir()) {
        (Some(cache_folder), true) => cache_folder.rsplit("--").next().map(AsRef::as_ref),
        (Some(_), false) => path.file_stem(),
        (None, true) => absolute.file_name(),
        (None, false) => absolute.file_stem(),
    };
    Ok(stem.unwrap_or_default().to_string_lossy().into_owned())
}
