//! `cluster export` converts a trained model for other software. `cluster download` copies the
//! files that a run has saved.

mod staging;

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use algorithms::{AdapterEditor, AlgorithmError, ExportOptions, ExportedFile, FolderExport};
use api::job::OutputDtype;
use api::records::KIND_MODEL;
use api::schema::Engine;
use api::spec::command::KIND_COMMAND;
use api::{ExitClass, Name};
use history::artifacts::{self, ArtifactError, ArtifactStore};
use serde::de::IgnoredAny;
use serve::{ModelFiles, ServeError};
use store::{FileTree, Store};
use tokio_stream::StreamExt;

use self::staging::{StagedOutput, parent_or_current, write_error_message};
use super::models::{self, LocatedModel};
use super::record_lookup;
use crate::args::{DownloadArgs, ExportArgs, ExportDtype, ExportFormat, GlobalArgs};
use crate::context::ClusterAccess;
use crate::error::{CliError, ErrorContext, Result};
use crate::output;
use crate::reader::RecordReader;

/// How many times to try downloading files that a running program keeps changing.
const MAX_DOWNLOAD_ATTEMPTS: u32 = 10;
/// The subfolder of a download that holds the run's logged artifacts.
const ARTIFACTS_FOLDER: &str = "artifacts";

/// Runs `cluster export MODEL --format FORMAT`.
pub async fn export(global: &GlobalArgs, args: &ExportArgs) -> Result<()> {
    let destination = match &args.output {
        Some(path) => path.clone(),
        None => default_output(&args.model, args.format)?,
    };
    check_output(&destination)?;
    let options = export_options(args)?;

    let located_model = models::locate_model(global, &args.model).await?;
    let wants_unconverted_files = args.format == ExportFormat::Files && args.adapter.is_none();
    if !located_model.is_built_in {
        return copy_files(global, &located_model, wants_unconverted_files, &destination).await;
    }

    check_size_before_fetching(&located_model, args.format, options, &destination).await?;
    let files = located_model.read_built_in_files().await?;
    if wants_unconverted_files {
        return export_classical_model(global, &args.model, &files, &destination);
    }

    let mut descriptor = files.descriptor.clone();
    let weights = &files.weights;
    if let Some(name) = &args.adapter {
        let mut model = AdapterEditor::new(&descriptor, weights)?;
        model.set_default_adapter(name)?;
        descriptor = model.descriptor();
    } else if args.format != ExportFormat::Peft
        && let Ok(model) = AdapterEditor::new(&descriptor, weights)
    {
        require_default_adapter(&model)?;
    }

    let export_model = || {
        let algorithm = algorithms::find_algorithm(&descriptor.algorithm);
        algorithm.and_then(|it| it.export(&descriptor, weights)).map_err(ServeError::from)
    };
    let staging = StagedOutput::next_to(&destination)?;
    let mut dtype = OutputDtype::F32;
    let bytes = match args.format {
        ExportFormat::Onnx => {
            let onnx = export_model()?.into_onnx()?;
            staging.check_free_space(onnx.len() as u64)?;
            files.verify_shards()?;
            write_file(&staging.path, &onnx).or_internal(write_error_message(&destination))?;
            onnx.len() as u64
        }
        ExportFormat::Safetensors | ExportFormat::Pytorch => {
            let mut model = export_model()?;
            if args.format == ExportFormat::Pytorch {
                model = model.with_pytorch_script(python::script);
            }
            let folder = model.into_folder(options)?;
            dtype = folder.dtype();
            check_weight_space(&staging, folder.total_bytes(), dtype)?;
            files.verify_shards()?;
            stream_folder(&folder, &staging.path)?;
            folder.total_bytes()
        }
        ExportFormat::Peft => {
            files.verify_shards()?;
            let peft_files = AdapterEditor::new(&descriptor, weights)?.to_peft()?;
            let bytes: u64 = peft_files.iter().map(|file| file.bytes.len() as u64).sum();
            staging.check_free_space(bytes)?;
            write_folder(&staging.path, &peft_files)
                .or_internal(write_error_message(&destination))?;
            bytes
        }
        ExportFormat::Files => {
            return Err(CliError::usage("--adapter requires a different --format"));
        }
    };

    if args.format != ExportFormat::Peft
        && let Ok(model) = AdapterEditor::new(&descriptor, weights)
    {
        report_merged_adapter(&model, dtype);
    }
    staging.publish(global, bytes)
}

fn export_options(args: &ExportArgs) -> Result<ExportOptions> {
    let dtype = args.dtype.map(|dtype| match dtype {
        ExportDtype::F32 => OutputDtype::F32,
        ExportDtype::Bf16 => OutputDtype::Bf16,
    });
    let max_shard_bytes = args.max_shard_size.map(|size| size.0);
    if let Some(bytes) = max_shard_bytes {
        requests::job::check_shard_size("--max-shard-size", bytes)?;
    }

    let options = ExportOptions { dtype, max_shard_bytes };
    let takes_options = matches!(args.format, ExportFormat::Safetensors | ExportFormat::Pytorch);
    if !takes_options && options != ExportOptions::default() {
        let message = "--dtype and --max-shard-size require --format safetensors or pytorch";
        return Err(CliError::usage(message));
    }
    Ok(options)
}

/// Refuses a stored language model that is too large for ONNX or for the disk, because fetching and
/// verifying its weights can take many minutes.
async fn check_size_before_fetching(
    model: &LocatedModel,
    format: ExportFormat,
    options: ExportOptions,
    destination: &Path,
) -> Result<()> {
    if matches!(format, ExportFormat::Peft | ExportFormat::Files) {
        return Ok(());
    }
    let descriptor = model.fetch_descriptor().await?;
    let Some(parameters) = descriptor.as_ref().and_then(algorithms::count_exported_parameters)
    else {
        return Ok(());
    };

    let f32_bytes = parameters * size_of::<f32>();
    if format == ExportFormat::Onnx {
        algorithms::check_onnx_size(f32_bytes).map_err(ServeError::from)?;
    }

    // Only its weights show a sharded model's dtype, so assume the smaller one.
    let default_dtype = if model.info.sharded { OutputDtype::Bf16 } else { OutputDtype::F32 };
    let dtype = options.dtype.unwrap_or(default_dtype);
    let bytes = if dtype == OutputDtype::Bf16 { f32_bytes / 2 } else { f32_bytes };
    check_weight_space(&StagedOutput::next_to(destination)?, bytes as u64, dtype)
}

fn check_weight_space(staging: &StagedOutput<'_>, bytes: u64, dtype: OutputDtype) -> Result<()> {
    staging.check_free_space(bytes).map_err(|error| match dtype {
        OutputDtype::F32 => error.with_hint("`--format safetensors --dtype bf16` halves the size"),
        OutputDtype::Bf16 => error,
    })
}

fn stream_folder(export: &FolderExport, folder: &Path) -> Result<()> {
    let bar = output::progress_bar("exporting");
    bar.set_length(export.total_bytes());
    let result = export.write(folder, &|bytes| bar.inc(bytes));
    bar.finish_and_clear();

    result.map_err(|error| match &error {
        // A failed write must not get the exit code of a damaged model.
        AlgorithmError::Model { path, .. } if Path::new(path).starts_with(folder) => {
            CliError::internal(error.to_string())
        }
        _ => ServeError::from(error).into(),
    })
}

/// Refuses a model whose export would leave out all of its adapters.
fn require_default_adapter(model: &AdapterEditor) -> Result<()> {
    let names = model.adapter_names();
    if names.is_empty() || names.iter().any(|name| name == model.default_adapter()) {
        return Ok(());
    }
    let message = format!("the model has adapters ({}), but no default one", names.join(", "));
    Err(CliError::usage(message)
        .with_hint("--adapter NAME merges one, and --adapter base exports the model without them"))
}

/// Reports which adapter was merged, because the exported files do not show it.
fn report_merged_adapter(model: &AdapterEditor, dtype: OutputDtype) {
    let names = model.adapter_names();
    let selected_adapter = model.default_adapter();
    if names.iter().any(|name| name == selected_adapter) {
        eprintln!("note: the adapter `{selected_adapter}` is merged into the weights");
        if dtype == OutputDtype::Bf16 {
            eprintln!(
                "note: bf16 rounds away an adapter's smallest updates; --dtype f32 keeps them"
            );
        }
    }
}

/// Copies the files of a model that is not built in. Such a model cannot be converted, so the user
/// must have passed `--format files` (`wants_unconverted_files`).
async fn copy_files(
    global: &GlobalArgs,
    model: &LocatedModel,
    wants_unconverted_files: bool,
    destination: &Path,
) -> Result<()> {
    let LocatedModel { id, kind, info: artifact, .. } = model;
    if artifact.chain.is_some() {
        let message = format!("model `{id}` has several containers ({kind})");
        return Err(CliError::usage(message).with_hint("export its component models instead"));
    }
    if !wants_unconverted_files {
        return Err(CliError::usage(format!(
            "model `{id}` ({kind}) cannot be converted: `--format files` writes it as its library saved it"
        )));
    }

    let staging = StagedOutput::next_to(destination)?;
    staging.check_free_space(artifact.bytes)?;
    model.download_files(artifact, &staging.path).await?;
    let bytes = FileTree::scan_folder(&staging.path)?.total_bytes();
    if bytes == 0 && artifact.bytes > 0 {
        let message =
            format!("the store does not have the files of model `{id}`, in `{}`", artifact.key);
        let hint = "check that `store.uri` is the store in which it was saved";
        return Err(CliError::new(ExitClass::NotFound, message).with_hint(hint));
    }

    staging.publish(global, bytes)
}

/// Exports a built-in model that is not a neural network. Uses another library's format if the
/// algorithm supports that, and otherwise Cohort's own format.
fn export_classical_model(
    global: &GlobalArgs,
    model: &str,
    files: &ModelFiles,
    destination: &Path,
) -> Result<()> {
    let ModelFiles { descriptor, weights, .. } = files;
    if algorithms::find_algorithm(&descriptor.algorithm)?.schema().engine == Engine::Network {
        let message = format!("model `{model}` is a neural network: choose another --format");
        return Err(CliError::usage(message));
    }

    let staging = StagedOutput::next_to(destination)?;
    fs::create_dir(&staging.path).or_internal(write_error_message(destination))?;
    if algorithms::write_exports(descriptor, weights, &staging.path)?.is_empty() {
        algorithms::write_model(descriptor, weights.single_file()?, &staging.path)?;
    }
    let bytes = FileTree::scan_folder(&staging.path)?.total_bytes();
    staging.publish(global, bytes)
}

/// Runs `cluster download NAME`.
pub async fn download(global: &GlobalArgs, args: &DownloadArgs) -> Result<()> {
    let destination = args.output.clone().unwrap_or_else(|| args.name.as_str().into());
    check_output(&destination)?;

    let (access, store_config) = ClusterAccess::find(global)?;
    let client = RecordReader::open(global, &access).await?;
    // Only a command (a user's own program) has saved files. Other runs have just logged artifacts.
    let (id, is_command): (Name, bool) = match client.workload(KIND_COMMAND, &args.name).await {
        Ok(command) => (command.id, true),
        Err(not_found) => {
            let run = match record_lookup::find_run_or(&client, &args.name, not_found).await {
                Err(error) if client.get::<IgnoredAny>(KIND_MODEL, &args.name).await.is_ok() => {
                    let hint = format!(
                        "`cluster export {} --format files` copies the model's files; --help lists other formats",
                        args.name
                    );
                    return Err(error.with_hint(hint));
                }
                result => result?,
            };
            (run.id.parse()?, run.kind == KIND_COMMAND)
        }
    };
    drop(client);

    let store = Store::open(&store_config, &store_config.uri)?;
    let mut remaining_retries = 1..MAX_DOWNLOAD_ATTEMPTS;
    loop {
        let tree =
            if is_command { FileTree::load_saved(&store, &id).await? } else { FileTree::default() };
        let logged_artifacts = list_artifacts(&ArtifactStore::for_run(&store, &id)).await?;
        if tree.files().next().is_none() && logged_artifacts.is_empty() {
            let message = format!("`{}` has saved no files", args.name);
            return Err(CliError::new(ExitClass::NotFound, message).with_hint(
                "programs save files in the folders CLUSTER_CHECKPOINT_DIR and CLUSTER_OUTPUT_DIR, or log artifacts with MLflow",
            ));
        }

        match write_files(global, &store, &tree, &logged_artifacts, &destination).await {
            // The program replaced a file during the download, and the store no longer has the old
            // one.
            Err(error)
                if error.class() == ExitClass::NotFound && remaining_retries.next().is_some() => {}
            result => return result,
        }
    }
}

/// Returns the path and handle of every artifact that a run has logged.
async fn list_artifacts(artifacts: &ArtifactStore) -> Result<Vec<(String, artifacts::File)>> {
    let to_cli_error = |error: ArtifactError| match error {
        ArtifactError::Store(error) => CliError::from(error),
        other => CliError::new(ExitClass::NotFound, other.to_string()),
    };

    let mut folders = vec![String::new()];
    let mut files = Vec::new();
    while let Some(folder) = folders.pop() {
        for entry in artifacts.list(&folder, None, usize::MAX).await.map_err(to_cli_error)?.entries
        {
            // An entry without a size is a folder.
            if entry.bytes.is_none() {
                folders.push(entry.path);
                continue;
            }
            // `open` rejects a path that escapes the artifacts folder.
            let file = artifacts.open(&entry.path).await.map_err(to_cli_error)?;
            files.push((entry.path, file));
        }
    }
    Ok(files)
}

/// Writes the saved files and artifacts to a new folder, atomically.
async fn write_files(
    global: &GlobalArgs,
    store: &Store,
    tree: &FileTree,
    logged_artifacts: &[(String, artifacts::File)],
    destination: &Path,
) -> Result<()> {
    let staging = StagedOutput::next_to(destination)?;
    // `false` is `keep_extra_files`.
    tree.restore(store, &staging.path, false).await?;

    for (path, file) in logged_artifacts {
        let path = staging.path.join(ARTIFACTS_FOLDER).join(path);
        fs::create_dir_all(parent_or_current(&path))
            .or_internal(write_error_message(destination))?;
        let mut output_file =
            File::create_new(&path).or_internal(write_error_message(destination))?;
        let mut parts = file.read(0..file.bytes);
        while let Some(part) = parts.next().await {
            output_file.write_all(&part?).or_internal(write_error_message(destination))?;
        }
    }

    staging.publish(
        global,
        tree.total_bytes() + logged_artifacts.iter().map(|(_, file)| file.bytes).sum::<u64>(),
    )
}

/// Returns a path in the current folder, named after the model.
fn default_output(model: &str, format: ExportFormat) -> Result<PathBuf> {
    let name = models::model_name(Path::new(model)).ok_or_else(|| {
        CliError::usage(format!(
            "cannot derive an export name from `{model}`: pass a path with --output"
        ))
    })?;
    Ok(match format {
        ExportFormat::Onnx => format!("{name}.onnx"),
        ExportFormat::Safetensors => format!("{name}-safetensors"),
        ExportFormat::Pytorch => format!("{name}-pytorch"),
        ExportFormat::Peft => format!("{name}-peft"),
        ExportFormat::Files => name.replace(':', "-"),
    }
    .into())
}

/// Checks that the export can be written and does not overwrite anything. This happens before the
/// model is read.
fn check_output(destination: &Path) -> Result<()> {
    if destination.symlink_metadata().is_ok() {
        let message = format!("`{}` already exists", destination.display());
        return Err(CliError::new(ExitClass::Conflict, message)
            .with_hint("delete it, or pass another path with --output"));
    }
    check_output_folder(destination)
}

/// Returns an error if the folder of --output does not exist.
pub(super) fn check_output_folder(destination: &Path) -> Result<()> {
    let folder = parent_or_current(destination);
    if folder.is_dir() {
        return Ok(());
    }
    let message =
        format!("--output `{}`: there is no folder `{}`", destination.display(), folder.display());
    Err(CliError::usage(message).with_hint("create the folder first, or correct the path"))
}

fn write_folder(folder: &Path, files: &[ExportedFile]) -> io::Result<()> {
    fs::create_dir(folder)?;
    files.iter().try_for_each(|file| write_file(&folder.join(&file.name), &file.bytes))
}

fn write_file(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let mut file = File::create(path)?;
    file.write_all(bytes)?;
    file.sync_all()
}
