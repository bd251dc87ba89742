//! Detects the type of a model in a local folder, and imports the folder into the cluster.

use std::fs;
use std::path::{Path, PathBuf};

use api::ExitClass;
use api::protocol::events::ModelArtifact;
use api::spec::command::{CommandSpec, PythonSpec};
use client::ClusterClient;
use coordinator_core::kinds::RecordOf;
use coordinator_core::kinds::model::{self, Model, ModelFiles};
use serde_json::Value;
use serve::DESCRIPTOR_FILE;
use store::keys;
use worker::{MODEL_SERVER_FILE, parse_model_server};

use crate::args::GlobalArgs;
use crate::commands::{import, run};
use crate::context::{ClusterAccess, DEFAULT_DIR};
use crate::error::{CliError, ErrorContext, Result};
use crate::hub::{model_name_from_stem, pretrained};

/// The file that describes an MLflow model.
const MLFLOW_MODEL_FILE: &str = "MLmodel";
/// The file that names the library or data preparation flow that created a model.
const ALGORITHM_FILE: &str = "algorithm.json";
/// The folder with the Python requirements of the command that trained a model.
const ENVIRONMENT_FOLDER: &str = ".environment";
const INFERENCE_SCRIPTS: [&str; 2] = ["inference.py", "code/inference.py"];
const REQUIREMENTS_FILES: [&str; 2] = ["requirements.txt", "code/requirements.txt"];
/// The file name suffixes that the default inference handlers can load.
const MODEL_FILE_SUFFIXES: [&str; 10] =
    [".joblib", ".pkl", ".pickle", ".pt", ".pth", ".ubj", ".bst", ".xgb", ".onnx", "xgboost-model"];

/// Returns whether `reference` means the file or folder `path`, rather than a name in the cluster.
/// A source folder is often named like its job, so a valid name means a folder only if that folder
/// has a model descriptor.
pub(in crate::commands) fn is_path(reference: &str, path: &Path) -> bool {
    let may_be_a_name = model::parse_name(reference).is_ok();
    path.is_file() || path.join(DESCRIPTOR_FILE).exists() || (path.exists() && !may_be_a_name)
}

/// Fails if `path` holds a GGUF or Hugging Face language model that needs `cluster import` first.
pub(super) fn reject_unimported_model(path: &Path) -> Result<()> {
    let is_gguf = path.is_file() && path.extension().is_some_and(|it| it == "gguf");
    let model_path = path.parent().filter(|_| path.is_file() && !is_gguf).unwrap_or(path);
    let is_hugging_face = model_path.join("config.json").exists()
        && !has_model_marker(model_path)
        && !has_script(model_path);
    if !is_gguf && (!is_hugging_face || pretrained::folder_needs_python(model_path)) {
        return Ok(());
    }

    let model_path = if model_path.as_os_str().is_empty() { Path::new(".") } else { model_path };
    let message = format!("no model `{}`: these are the files of other software", path.display());
    Err(CliError::new(ExitClass::NotFound, message)
        .with_hint(format!("first run `cluster import {}`", model_path.display())))
}

/// Returns whether a folder contains a file that only model folders have.
pub(super) fn has_model_marker(folder: &Path) -> bool {
    [DESCRIPTOR_FILE, MLFLOW_MODEL_FILE, ALGORITHM_FILE, ENVIRONMENT_FOLDER, MODEL_SERVER_FILE]
        .iter()
        .any(|it| folder.join(it).exists())
}

fn has_script(folder: &Path) -> bool {
    INFERENCE_SCRIPTS.iter().any(|it| folder.join(it).is_file())
}

/// Returns whether a folder contains a model that can be served.
pub(super) fn has_model(folder: &Path) -> bool {
    has_single_model(folder) || python::triton::is_repository(folder)
}

fn has_single_model(folder: &Path) -> bool {
    let is_model = |name: &String| MODEL_FILE_SUFFIXES.iter().any(|suffix| name.ends_with(suffix));
    has_model_marker(folder)
        || has_script(folder)
        || files_in(folder).iter().any(is_model)
        || pretrained::folder_needs_python(folder)
}

fn files_in(folder: &Path) -> Vec<String> {
    let files =
        fs::read_dir(folder).into_iter().flatten().flatten().filter(|it| it.path().is_file());
    let mut names = Vec::from_iter(files.filter_map(|it| it.file_name().into_string().ok()));
    names.sort();
    names
}

/// Returns a short description of the model's type and, unless it is a built-in algorithm, the
/// program that serves it.
pub(super) fn detect_model(path: &Path) -> Result<(String, Option<CommandSpec>)> {
    let folder = path.parent().filter(|_| path.is_file()).unwrap_or(path);
    let descriptor = fs::read(folder.join(DESCRIPTOR_FILE));
    let is_built_in = match folder.join(keys::MODEL_WEIGHTS).exists() {
        true => descriptor.is_ok() || !has_model(folder),
        // Check the content, because XGBoost models are often saved as model.json too.
        false => descriptor.is_ok_and(|json| serve::read_descriptor(&json).is_ok()),
    };
    let server_file = folder.join(MODEL_SERVER_FILE);
    if is_built_in && !server_file.exists() {
        return Ok(("built-in".into(), None));
    }

    if !has_model(path) {
        let problem = match path.is_file() {
            true => "that is a file; specify a folder that contains only this model",
            false => {
                "the folder has no model.json, MLmodel or inference.py, and no file such as model.joblib"
            }
        };
        let message = format!("no model `{}`: {problem}", path.display());
        return Err(CliError::new(ExitClass::NotFound, message));
    }

    let name = model_name(path)
        .and_then(|it| model_name_from_stem(&it).ok())
        .map_or("model".parse(), Ok)?;
    if folder.join(MLFLOW_MODEL_FILE).exists() {
        return Ok(("mlflow".into(), Some(mlflow::logged_model_command(name))));
    }

    let mut program = match fs::read(&server_file) {
        Ok(json) => {
            parse_model_server(name, &json).or_usage(format!("`{}`", server_file.display()))?
        }
        Err(_) => CommandSpec { sagemaker: true, ..CommandSpec::new(name, Vec::new()) },
    };
    program.python = find_requirements(folder)
        .map(|requirements| PythonSpec { requirements, force_reinstall: false });
    if !has_model_marker(folder) && !has_script(folder) && pretrained::folder_needs_python(folder) {
        let hub_program =
            python::hub::serving_command(program.name, python::hub::generates_text(folder));
        return Ok((
            "Hugging Face".into(),
            Some(CommandSpec { python: program.python, ..hub_program }),
        ));
    }

    if program.python.is_none() {
        program.shell = run::active_shell_variables();
    }
    if !has_single_model(folder) && python::triton::is_repository(folder) {
        program.environment.insert("COHORT_IMAGE".into(), python::triton::IMAGE.into());
        return Ok(("triton".into(), Some(program)));
    }

    let marker = fs::read(folder.join(ALGORITHM_FILE)).unwrap_or_default();
    let marker: Value = serde_json::from_slice(&marker).unwrap_or_default();
    Ok((marker["cohort_module"].as_str().unwrap_or("files").to_owned(), Some(program)))
}

/// Returns the path of the model's requirements file, relative to its folder.
fn find_requirements(folder: &Path) -> Option<PathBuf> {
    let mut candidates = files_in(&folder.join(ENVIRONMENT_FOLDER));
    candidates.retain(|name| !name.starts_with('.') && !name.starts_with("cohort-"));
    candidates.sort_by_key(|name| (name != "uv.lock", name != "pyproject.toml"));
    let saved_file = candidates.first().map(|name| Path::new(ENVIRONMENT_FOLDER).join(name));
    saved_file.or_else(|| {
        REQUIREMENTS_FILES.iter().map(PathBuf::from).find(|it| folder.join(it).is_file())
    })
}

/// Derives a model's name from its path.
pub(in crate::commands) fn model_name(path: &Path) -> Option<String> {
    // A path such as `.` has a name only when it is absolute.
    let path = fs::canonicalize(path).unwrap_or_else(|_| path.into());
    let mut name_source = if path.is_file() { path.parent().unwrap_or(&path) } else { &path };
    // A store keeps a job's models in `JOB/model/GENERATION`.
    if let Some(job) =
        name_source.parent().filter(|parent| parent.ends_with("model")).and_then(Path::parent)
    {
        name_source = job;
    }
    Some(name_source.file_name()?.to_string_lossy().into_owned())
}

/// Registers the files at `path` as a model version that is named after their folder. Identical
/// files give the same version.
pub(super) async fn import_folder(
    global: &GlobalArgs,
    client: &ClusterClient,
    path: &Path,
) -> Result<RecordOf<Model>> {
    let (_, program) = detect_model(path)?;
    let (access, store_config) = ClusterAccess::find(global)?;
    let absolute_path =
        path.canonicalize().or_usage(format!("cannot read `{}`", path.display()))?;
    let folder =
        absolute_path.parent().filter(|_| absolute_path.is_file()).unwrap_or(&absolute_path);
    let name = model_name(folder)
        .and_then(|it| model_name_from_stem(&it).ok())
        .map_or("model".parse(), Ok)?;

    let files = match program {
        None => {
            serve::ModelFiles::read(folder)?;
            import::upload_converted_model(client, &store_config, &name, folder).await?
        }
        Some(mut program) => {
            let token = access.token_file.canonicalize().unwrap_or_default();
            if token.starts_with(folder) || folder.join(DEFAULT_DIR).exists() {
                return Err(CliError::usage(format!(
                    "`{}` contains a cluster's folder, with its keys: put the model in a separate folder",
                    path.display()
                )));
            }

            // Drop this shell's environment for a remote cluster, where its paths do not exist.
            program.shell.retain(|_, _| access.is_local());
            let model_info = import::upload_files(client, &store_config, folder).await?;
            let model_info = ModelArtifact { program: Some(program.into()), ..model_info };
            ModelFiles { algorithm: String::new(), artifact: model_info }
        }
    };

    let version = import::register_upload(client, &store_config, name, files, folder).await?;
    eprintln!("imported `{}` as `{}`", path.display(), version.id);
    Ok(version)
}
