//! `cluster export` converts a trained model for other software. `cluster download` copies the
//! files that a run has saved.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use algorithms::{Adapting, ExportedFile};
use api::records::KIND_MODEL;
use api::schema::Engine;
use api::spec::command::KIND_COMMAND;
use api::{ExitClass, Name};
use history::artifacts::{self, ArtifactError, Artifacts};
use serde::de::IgnoredAny;
use serve::{ModelFiles, ServeError};
use store::{Store, Tree};
use tokio_stream::StreamExt;

use super::models::{self, Located};
use super::named;
use crate::args::{Download, Export, ExportFormat, Global};
use crate::context::Access;
use crate::error::{CliError, Context, Result};
use crate::output;
use crate::reader::Reader;

/// How many times to try downloading files that a running program keeps changing.
const DOWNLOADS_MAX: u32 = 10;
/// The subfolder of a download that holds the run's logged artifacts.
const ARTIFACTS: &str = "artifacts";

/// Runs `cluster export MODEL --format FORMAT`.
pub async fn export(global: &Global, args: &Export) -> Result<()> {
    let to = match &args.output {
        Some(path) => path.clone(),
        None => default_output(&args.model, args.format)?,
    };
    check_output(&to)?;

    let found = models::locate(global, &args.model).await?;
    let is_files = args.format == ExportFormat::Files && args.adapter.is_none();
    if !found.is_built_in {
        return copy_files(global, &found, is_files, &to).await;
    }
    let files = found.built_in().await?;
    if is_files {
        return write_learned(global, &args.model, &files, &to);
    }

    let ModelFiles { mut descriptor, weights, .. } = files;
    if let Some(name) = &args.adapter {
        let mut model = Adapting::new(&descriptor, &weights)?;
        model.choose(name)?;
        descriptor = model.descriptor();
    }

    let model = || {
        let algorithm = algorithms::algorithm(&descriptor.algorithm);
        algorithm.and_then(|it| it.export(&descriptor, &weights)).map_err(ServeError::from)
    };
    let written = match args.format {
        ExportFormat::Onnx => Written::File(model()?.into_onnx()?),
        ExportFormat::Safetensors => Written::Folder(model()?.into_weights()?),
        ExportFormat::Pytorch => Written::Folder(model()?.into_pytorch(python::script)?),
        ExportFormat::Peft => Written::Folder(Adapting::new(&descriptor, &weights)?.to_peft()?),
        ExportFormat::Files => return Err(CliError::usage("--adapter needs another --format")),
    };

    let staged = Staged::beside(&to)?;
    written.write(&staged.path).or_internal(unwritable(&to))?;
    if args.format != ExportFormat::Peft
        && let Ok(model) = Adapting::new(&descriptor, &weights)
    {
        tell_of_adapters(&model, args.adapter.is_some());
    }
    staged.publish(global, written.bytes())
}

/// Reports which adapter was merged or left out, because the exported files do not show it.
fn tell_of_adapters(model: &Adapting, is_asked: bool) {
    let (names, chosen) = (model.names(), model.chosen());
    if names.iter().any(|name| name == chosen) {
        eprintln!("note: the adapter `{chosen}` is merged into the weights");
    } else if !names.is_empty() && !is_asked {
        eprintln!(
            "warning: the model has no default adapter, so all are left out ({}): --adapter NAME merges one",
            names.join(", ")
        );
    }
}

/// Copies the files of a model that is not built in. Such a model cannot be converted, so this
/// fails unless the user passed `--format files` (`wants_files`).
async fn copy_files(global: &Global, model: &Located, is_asked: bool, to: &Path) -> Result<()> {
    let Located { id, kind, fact, .. } = model;
    if fact.chain.is_some() {
        let text = format!("model `{id}` has several containers ({kind})");
        return Err(CliError::usage(text).with_hint("export the models that it was made of"));
    }
    if !is_asked {
        return Err(CliError::usage(format!(
            "model `{id}` ({kind}) cannot be converted: `--format files` writes it as its library has saved it"
        )));
    }

    let staged = Staged::beside(to)?;
    model.write(fact, &staged.path).await?;
    let bytes = Tree::of_folder(&staged.path)?.bytes();
    if bytes == 0 && fact.bytes > 0 {
        let text = format!("the store does not have the files of model `{id}`, in `{}`", fact.key);
        let hint = "check that `store.uri` is the store in which it was saved";
        return Err(CliError::new(ExitClass::NotFound, text).with_hint(hint));
    }

    staged.publish(global, bytes)
}

/// Exports a built-in model that is not a neural network: in another library's format if it has
/// one, and otherwise in Cohort's own.
fn write_learned(global: &Global, model: &str, files: &ModelFiles, to: &Path) -> Result<()> {
    let ModelFiles { descriptor, weights, .. } = files;
    if algorithms::algorithm(&descriptor.algorithm)?.schema().engine == Engine::Network {
        let text = format!("model `{model}` is a neural network: choose another --format");
        return Err(CliError::usage(text));
    }

    let staged = Staged::beside(to)?;
    fs::create_dir(&staged.path).or_internal(unwritable(to))?;
    if algorithms::write_exports(descriptor, weights, &staged.path)?.is_empty() {
        algorithms::write_model(descriptor, weights, &staged.path)?;
    }
    let bytes = Tree::of_folder(&staged.path)?.bytes();
    staged.publish(global, bytes)
}

/// Runs `cluster download NAME`.
pub async fn download(global: &Global, args: &Download) -> Result<()> {
    let to = args.output.clone().unwrap_or_else(|| args.name.as_str().into());
    check_output(&to)?;

    let (access, section) = Access::find(global)?;
    let client = Reader::open(global, &access).await?;
    let (id, is_command): (Name, bool) = match client.workload(KIND_COMMAND, &args.name).await {
        Ok(command) => (command.id, true),
        Err(missing) => {
            let run = match named::listed_run(&client, &args.name, missing).await {
                Err(error) if client.get::<IgnoredAny>(KIND_MODEL, &args.name).await.is_ok() => {
                    let hint = format!(
                        "`cluster export {} --format files` copies the model's files; --help lists other formats",
                        args.name
                    );
                    return Err(error.with_hint(hint));
                }
                found => found?,
            };
            (run.id.parse()?, run.kind == KIND_COMMAND)
        }
    };
    drop(client);

    let store = Store::open(&section, &section.uri)?;
    let mut attempts = 1..DOWNLOADS_MAX;
    loop {
        let tree = if is_command { Tree::of_saved(&store, &id).await? } else { Tree::default() };
        let logged = logged(&Artifacts::of_run(&store, &id)).await?;
        if tree.files().next().is_none() && logged.is_empty() {
            let text = format!("`{}` has saved no files", args.name);
            return Err(CliError::new(ExitClass::NotFound, text).with_hint(
                "programs save files in the folders CLUSTER_CHECKPOINT_DIR and CLUSTER_OUTPUT_DIR, or log artifacts with MLflow",
            ));
        }

        match write_files(global, &store, &tree, &logged, &to).await {
            // The program replaced a file during the download, and the store no longer has the old
            // one.
            Err(error) if error.class() == ExitClass::NotFound && attempts.next().is_some() => {}
            written => return written,
        }
    }
}

/// Returns the path and handle of every artifact that a run has logged.
async fn logged(artifacts: &Artifacts) -> Result<Vec<(String, artifacts::File)>> {
    let failed = |error: ArtifactError| match error {
        ArtifactError::Store(error) => CliError::from(error),
        other => CliError::new(ExitClass::NotFound, other.to_string()),
    };

    let (mut folders, mut files) = (vec![String::new()], Vec::new());
    while let Some(folder) = folders.pop() {
        for entry in artifacts.list(&folder, None, usize::MAX).await.map_err(failed)?.entries {
            if entry.bytes.is_none() {
                folders.push(entry.path);
                continue;
            }
            // `open` rejects a path that escapes the artifacts folder.
            let file = artifacts.open(&entry.path).await.map_err(failed)?;
            files.push((entry.path, file));
        }
    }
    Ok(files)
}

/// Writes the saved files and artifacts to a new folder, atomically.
async fn write_files(
    global: &Global,
    store: &Store,
    tree: &Tree,
    logged: &[(String, artifacts::File)],
    to: &Path,
) -> Result<()> {
    let staged = Staged::beside(to)?;
    tree.restore(store, &staged.path, false).await?;

    for (path, file) in logged {
        let path = staged.path.join(ARTIFACTS).join(path);
        fs::create_dir_all(parent(&path)).or_internal(unwritable(to))?;
        let mut copy = File::create_new(&path).or_internal(unwritable(to))?;
        let mut parts = file.read(0..file.bytes);
        while let Some(part) = parts.next().await {
            copy.write_all(&part?).or_internal(unwritable(to))?;
        }
    }

    staged.publish(global, tree.bytes() + logged.iter().map(|(_, file)| file.bytes).sum::<u64>())
}

/// A file or folder that is written in a temporary folder and then renamed. This leaves no partial export after an error.
struct Staged<'a> {
    path: PathBuf,
    to: &'a Path,
    _folder: tempfile::TempDir,
}

impl<'a> Staged<'a> {
    fn beside(to: &'a Path) -> Result<Self> {
        let folder = tempfile::Builder::new().prefix(".export-").tempdir_in(parent(to));
        let folder = folder.or_internal(unwritable(to))?;
        Ok(Self { path: folder.path().join("export"), to, _folder: folder })
    }

    fn publish(self, global: &Global, bytes: u64) -> Result<()> {
        fs::rename(&self.path, self.to).or_internal(unwritable(self.to))?;
        let document = serde_json::json!({ "output": self.to, "bytes": bytes });
        let size = output::bytes(bytes);
        output::result(global, &document, &format!("wrote `{}` ({size})", self.to.display()));
        Ok(())
    }
}

fn unwritable(to: &Path) -> String {
    format!("cannot write `{}`", to.display())
}

/// Returns a path in the current folder, named after the model.
fn default_output(model: &str, format: ExportFormat) -> Result<PathBuf> {
    let name = models::stem(Path::new(model)).ok_or_else(|| {
        CliError::usage(format!(
            "cannot name the export after `{model}`: give a path with --output"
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
fn check_output(to: &Path) -> Result<()> {
    if to.symlink_metadata().is_ok() {
        let text = format!("`{}` already exists", to.display());
        return Err(CliError::new(ExitClass::Conflict, text)
            .with_hint("delete it, or give another path with --output"));
    }
    check_folder(to)
}

/// Returns an error if the folder of --output does not exist.
pub(super) fn check_folder(to: &Path) -> Result<()> {
    let folder = parent(to);
    if folder.is_dir() {
        return Ok(());
    }
    let text = format!("--output `{}`: there is no folder `{}`", to.display(), folder.display());
    Err(CliError::usage(text).with_hint("create the folder first, or correct the path"))
}

fn parent(path: &Path) -> &Path {
    path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

/// An exported model in memory.
enum Written {
    File(Vec<u8>),
    Folder(Vec<ExportedFile>),
}

impl Written {
    fn bytes(&self) -> u64 {
        match self {
            Self::File(bytes) => bytes.len() as u64,
            Self::Folder(files) => files.iter().map(|file| file.bytes.len() as u64).sum(),
        }
    }

    fn write(&self, to: &Path) -> io::Result<()> {
        match self {
            Self::File(bytes) => write_file(to, bytes),
            Self::Folder(files) => {
                fs::create_dir(to)?;
                files.iter().try_for_each(|file| write_file(&to.join(&file.name), &file.bytes))
            }
        }
    }
}

fn write_file(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let mut file = File::create(path)?;
    file.write_all(bytes)?;
    file.sync_all()
}
