//! Copies a registered version's files out of the artifacts, so that the version can be served and
//! an approved model cannot be modified.

use std::io::Write;
use std::path::Path;

use api::Name;
use api::protocol::events::ModelArtifact;
use api::protocol::offload::TaskError;
use api::spec::command::{CommandSpec, PythonSpec};
use coordinator_core::kinds::model::{ImportLoggedInput, ImportOutput, ModelFiles};
use futures::TryStreamExt;
use history::artifacts::{ArtifactError, ArtifactStore};
use store::Store;

use crate::artifacts;
use crate::error::{ErrorCode, MlflowError, Result, sanitize_for_message};

/// The files that every MLflow model has.
const REQUIRED_FILES: [&str; 2] = ["MLmodel", REQUIREMENTS_FILE];
const REQUIREMENTS_FILE: &str = "requirements.txt";
/// Selects the handlers in `python/cohort/serving/defaults.py`.
const HANDLER_ENV_VAR: (&str, &str) = ("COHORT_IMAGE", "mlflow");

/// Handles [`IMPORT_LOGGED`](coordinator_core::kinds::model::IMPORT_LOGGED_TASK), using blocking file
/// I/O. `staging_dir` must have room for the model's files.
///
/// # Errors
/// Fails if the model cannot be imported.
pub async fn import_logged(
    store: &Store,
    staging_dir: &Path,
    input: ImportLoggedInput,
) -> Result<ImportOutput, TaskError> {
    import(store, staging_dir, input).await.map_err(to_task_error)
}

/// Downloads the files of the model at `uri` to a new folder.
///
/// # Errors
/// Fails if the files are not an MLflow model or cannot be copied.
pub async fn download_logged(
    store: &Store,
    uri: &str,
    destination: &Path,
) -> Result<(), TaskError> {
    download(store, uri, destination).await.map_err(to_task_error)
}

/// Returns the command that serves an MLflow model.
pub fn logged_model_command(name: Name) -> CommandSpec {
    CommandSpec {
        sagemaker: true,
        python: Some(PythonSpec { requirements: REQUIREMENTS_FILE.into(), force_reinstall: false }),
        environment: [(HANDLER_ENV_VAR.0.to_owned(), HANDLER_ENV_VAR.1.to_owned())].into(),
        ..CommandSpec::new(name, Vec::new())
    }
}

fn to_task_error(error: MlflowError) -> TaskError {
    TaskError {
        is_temporary: error.code == ErrorCode::TemporarilyUnavailable,
        message: error.message,
        code: None,
    }
}

async fn import(
    store: &Store,
    staging_dir: &Path,
    ImportLoggedInput { name, uri, key }: ImportLoggedInput,
) -> Result<ImportOutput> {
    std::fs::create_dir_all(staging_dir).map_err(local_io_error)?;
    let temp_dir = tempfile::tempdir_in(staging_dir).map_err(local_io_error)?;
    download(store, &uri, temp_dir.path()).await?;

    let artifact =
        store::import_model(store, temp_dir.path(), key).await.map_err(ArtifactError::from)?;
    let fingerprint = artifact.sha256.clone();
    let program = Some(logged_model_command(name).into());
    let artifact = ModelArtifact { program, ..artifact };
    Ok(ImportOutput { files: ModelFiles { algorithm: String::new(), artifact }, fingerprint })
}

async fn download(store: &Store, uri: &str, target_dir: &Path) -> Result<()> {
    let (artifacts, root) = artifacts::resolve_uri(store, uri)?;
    std::fs::create_dir_all(target_dir).map_err(local_io_error)?;

    let mut folders = vec![root.clone()];
    while let Some(folder) = folders.pop() {
        let entries = artifacts.list(&folder, None, usize::MAX).await?.entries;
        let has_file =
            |name: &&str| entries.iter().any(|it| it.path.rsplit('/').next() == Some(name));
        if let Some(missing_file) =
            REQUIRED_FILES.iter().find(|name| folder == root && !has_file(name))
        {
            let uri = sanitize_for_message(uri);
            return Err(MlflowError::invalid(format!(
                "`{uri}` has no file {missing_file}: expected what MLflow's log_model writes"
            )));
        }

        for entry in entries {
            let destination = target_dir.join(entry.path[root.len()..].trim_start_matches('/'));
            match entry.bytes {
                Some(_) => download_file(&artifacts, &entry.path, &destination).await?,
                None => std::fs::create_dir(destination)
                    .map(|()| folders.push(entry.path))
                    .map_err(local_io_error)?,
            }
        }
    }
    Ok(())
}

async fn download_file(artifacts: &ArtifactStore, path: &str, destination: &Path) -> Result<()> {
    let file = artifacts.open(path).await?;
    let mut output = std::fs::File::create(destination).map_err(local_io_error)?;
    let mut chunks = file.read(0..file.bytes).map_err(ArtifactError::from);
    while let Some(chunk) = chunks.try_next().await? {
        output.write_all(&chunk).map_err(local_io_error)?;
    }
    Ok(())
}

/// Reports a local I/O error, such as a full disk, as temporary.
fn local_io_error(error: std::io::Error) -> MlflowError {
    MlflowError::new(ErrorCode::TemporarilyUnavailable, format!("cannot copy its files: {error}"))
}
