//! A model in a folder of this machine: what it is, and how it gets into the cluster.

use std::fs;
use std::path::{Path, PathBuf};

use api::ExitClass;
use api::protocol::events::ModelFact;
use api::spec::command::{CommandSpec, PythonSpec};
use client::ClusterClient;
use coordinator_core::kinds::RecordOf;
use coordinator_core::kinds::model::{self, Files, Model};
use serde_json::Value;
use serve::DESCRIPTOR_FILE;
use store::keys;

use crate::args::Global;
use crate::commands::{import, run};
use crate::context::{Access, DIR_DEFAULT};
use crate::error::{CliError, Context, Result};
use crate::hub::{name_after, saved};

/// MLflow's description of a model.
const LOGGED: &str = "MLmodel";
/// Names the library or flow that has made a model.
const LIBRARY: &str = "algorithm.json";
/// The folder with the requirements of the command that has made it.
const ENVIRONMENT: &str = ".environment";
const SCRIPTS: [&str; 2] = ["inference.py", "code/inference.py"];
const REQUIREMENTS: [&str; 2] = ["requirements.txt", "code/requirements.txt"];
/// How the files end that the default handlers load.
const ENDINGS: [&str; 10] =
    [".joblib", ".pkl", ".pickle", ".pt", ".pth", ".ubj", ".bst", ".xgb", ".onnx", "xgboost-model"];

/// Whether `text` means the file or folder `path`. A folder without a model does not hide the model or endpoint of
/// its name: a project's folder is often named like its job.
pub(in crate::commands) fn is_path(text: &str, path: &Path) -> bool {
    let may_be_a_name = model::name_in(text).is_ok();
    path.is_file() || path.join(DESCRIPTOR_FILE).exists() || (path.exists() && !may_be_a_name)
}

/// An error if the path has a language model as other software saves it, which must first be imported.
pub(super) fn refuse_foreign(path: &Path) -> Result<()> {
    let is_gguf = path.is_file() && path.extension().is_some_and(|it| it == "gguf");
    let whole = path.parent().filter(|_| path.is_file() && !is_gguf).unwrap_or(path);
    let is_saved = whole.join("config.json").exists() && !is_marked(whole) && !has_script(whole);
    if !is_gguf && (!is_saved || saved::is_for_python(whole)) {
        return Ok(());
    }
    let whole = if whole.as_os_str().is_empty() { Path::new(".") } else { whole };
    let text = format!("no model `{}`: these are the files of other software", path.display());
    Err(CliError::new(ExitClass::NotFound, text)
        .with_hint(format!("first run `cluster import {}`", whole.display())))
}

/// Whether a folder has a file that only models have.
pub(super) fn is_marked(folder: &Path) -> bool {
    [DESCRIPTOR_FILE, LOGGED, LIBRARY, ENVIRONMENT].iter().any(|it| folder.join(it).exists())
}

fn has_script(folder: &Path) -> bool {
    SCRIPTS.iter().any(|it| folder.join(it).is_file())
}

/// Whether a folder has something that can be served.
pub(super) fn has_model(folder: &Path) -> bool {
    has_single_model(folder) || python::triton::is_repository(folder)
}

fn has_single_model(folder: &Path) -> bool {
    let is_model = |name: &String| ENDINGS.iter().any(|ending| name.ends_with(ending));
    is_marked(folder)
        || has_script(folder)
        || files_in(folder).iter().any(is_model)
        || saved::is_for_python(folder)
}

fn files_in(folder: &Path) -> Vec<String> {
    let all = fs::read_dir(folder).into_iter().flatten().flatten().filter(|it| it.path().is_file());
    let mut names = Vec::from_iter(all.filter_map(|it| it.file_name().into_string().ok()));
    names.sort();
    names
}

/// What the model at a path is, in a few words, and the program that serves it, unless it is of a built-in algorithm.
pub(super) fn read(path: &Path) -> Result<(String, Option<CommandSpec>)> {
    let folder = path.parent().filter(|_| path.is_file()).unwrap_or(path);
    let descriptor = fs::read(folder.join(DESCRIPTOR_FILE));
    let is_built_in = match folder.join(keys::MODEL_WEIGHTS).exists() {
        true => descriptor.is_ok() || !has_model(folder),
        // XGBoost's users call their file model.json, too.
        false => descriptor.is_ok_and(|json| serve::read_descriptor(&json).is_ok()),
    };
    if is_built_in {
        return Ok(("built-in".into(), None));
    }
    if !has_model(path) {
        let found = match path.is_file() {
            true => "that is a file; name a folder that has only this model",
            false => {
                "the folder has no model.json, MLmodel or inference.py, and no file such as model.joblib"
            }
        };
        let text = format!("no model `{}`: {found}", path.display());
        return Err(CliError::new(ExitClass::NotFound, text));
    }
    let name = stem(path).and_then(|it| name_after(&it).ok()).map_or("model".parse(), Ok)?;
    if folder.join(LOGGED).exists() {
        return Ok(("mlflow".into(), Some(mlflow::logged_program(name))));
    }
    let mut program = CommandSpec { sagemaker: true, ..CommandSpec::new(name, Vec::new()) };
    program.python =
        requirements(folder).map(|requirements| PythonSpec { requirements, is_fresh: false });
    if !is_marked(folder) && !has_script(folder) && saved::is_for_python(folder) {
        let own = python::hub::program(program.name, python::hub::writes_text(folder));
        return Ok(("Hugging Face".into(), Some(CommandSpec { python: program.python, ..own })));
    }
    if program.python.is_none() {
        program.shell = run::active_shell();
    }
    if !has_single_model(folder) && python::triton::is_repository(folder) {
        program.environment.insert("COHORT_IMAGE".into(), python::triton::IMAGE.into());
        return Ok(("triton".into(), Some(program)));
    }
    let marker = fs::read(folder.join(LIBRARY)).unwrap_or_default();
    let marker: Value = serde_json::from_slice(&marker).unwrap_or_default();
    Ok((marker["cohort_module"].as_str().unwrap_or("files").to_owned(), Some(program)))
}

/// The file with the packages of a model, within its folder.
fn requirements(folder: &Path) -> Option<PathBuf> {
    let mut kept = files_in(&folder.join(ENVIRONMENT));
    kept.retain(|name| !name.starts_with('.') && !name.starts_with("cohort-"));
    kept.sort_by_key(|name| (name != "uv.lock", name != "pyproject.toml"));
    let kept = kept.first().map(|name| Path::new(ENVIRONMENT).join(name));
    kept.or_else(|| REQUIREMENTS.iter().map(PathBuf::from).find(|it| folder.join(it).is_file()))
}

/// What the model at a path is called.
pub(in crate::commands) fn stem(path: &Path) -> Option<String> {
    // A path such as `.` has a name only when it is absolute.
    let path = fs::canonicalize(path).unwrap_or_else(|_| path.into());
    let mut named = if path.is_file() { path.parent().unwrap_or(&path) } else { &path };
    // A store keeps a job's models in `JOB/model/GENERATION`.
    if let Some(job) = named.parent().filter(|p| p.ends_with("model")).and_then(Path::parent) {
        named = job;
    }
    Some(named.file_name()?.to_string_lossy().into_owned())
}

/// The version with the files at a path. It is named after them, and the same files are the same version.
pub(super) async fn import(
    global: &Global,
    client: &ClusterClient,
    path: &Path,
) -> Result<RecordOf<Model>> {
    let ((_, program), (access, section)) = (read(path)?, Access::find(global)?);
    let whole = path.canonicalize().or_usage(format!("cannot read `{}`", path.display()))?;
    let folder = whole.parent().filter(|_| whole.is_file()).unwrap_or(&whole);
    let name = stem(folder).and_then(|it| name_after(&it).ok()).map_or("model".parse(), Ok)?;
    let files = match program {
        None => {
            serve::ModelFiles::read(folder)?;
            import::store(client, &section, &name, folder).await?
        }
        Some(mut program) => {
            let token = access.token_file.canonicalize().unwrap_or_default();
            if token.starts_with(folder) || folder.join(DIR_DEFAULT).exists() {
                return Err(CliError::usage(format!(
                    "`{}` contains a cluster's folder, with its keys: put the model into a folder of its own",
                    path.display()
                )));
            }
            // The paths of this machine mean nothing on others.
            program.shell.retain(|_, _| access.is_here());
            let fact = import::store_files(client, &section, folder).await?;
            let fact = ModelFact { program: Some(program.into()), ..fact };
            Files { algorithm: String::new(), fact }
        }
    };
    let version = import::register_copy(client, &section, name, (files, folder)).await?;
    eprintln!("imported `{}` as `{}`", path.display(), version.id);
    Ok(version)
}
