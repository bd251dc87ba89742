//! Copies the files of a registered version from the artifacts, so that it can be served, and so that nobody can change what
//! was approved.

use std::io::Write;
use std::path::Path;

use api::Name;
use api::protocol::events::ModelFact;
use api::protocol::offload::TaskError;
use api::spec::command::{CommandSpec, PythonSpec};
use coordinator_core::kinds::model::{Files, ImportLogged, Imported};
use futures::TryStreamExt;
use history::artifacts::{ArtifactError, Artifacts};
use store::Store;

use crate::artifacts;
use crate::error::{Code, Error, Result, shown};

/// What every model of MLflow has.
const NEEDED: [&str; 2] = ["MLmodel", REQUIREMENTS];
const REQUIREMENTS: &str = "requirements.txt";
/// Selects the handlers in `python/cohort/serving/defaults.py`.
const HANDLERS: (&str, &str) = ("COHORT_IMAGE", "mlflow");

/// The handler of [`IMPORT_LOGGED`](coordinator_core::kinds::model::IMPORT_LOGGED). It blocks. `staging`: a folder with room for
/// the files.
///
/// # Errors
/// Why the model cannot be imported.
pub async fn import_logged(
    store: &Store,
    staging: &Path,
    input: ImportLogged,
) -> Result<Imported, TaskError> {
    import(store, staging, input).await.map_err(of_task)
}

/// Writes the files of the model at an address to a new folder.
///
/// # Errors
/// If they are no model, or cannot be copied.
pub async fn download_logged(store: &Store, uri: &str, to: &Path) -> Result<(), TaskError> {
    download(store, uri, to).await.map_err(of_task)
}

/// The program that serves such files.
pub fn logged_program(name: Name) -> CommandSpec {
    CommandSpec {
        sagemaker: true,
        python: Some(PythonSpec { requirements: REQUIREMENTS.into(), is_fresh: false }),
        environment: [(HANDLERS.0.to_owned(), HANDLERS.1.to_owned())].into(),
        ..CommandSpec::new(name, Vec::new())
    }
}

fn of_task(error: Error) -> TaskError {
    TaskError {
        is_temporary: error.code == Code::TemporarilyUnavailable,
        message: error.message,
        code: None,
    }
}

async fn import(
    store: &Store,
    staging: &Path,
    ImportLogged { name, uri, key }: ImportLogged,
) -> Result<Imported> {
    std::fs::create_dir_all(staging).map_err(of_host)?;
    let copy = tempfile::tempdir_in(staging).map_err(of_host)?;
    download(store, &uri, copy.path()).await?;
    let fact = store::import_model(store, copy.path(), key).await.map_err(ArtifactError::from)?;
    let (fingerprint, program) = (fact.sha256.clone(), Some(logged_program(name).into()));
    let fact = ModelFact { program, ..fact };
    Ok(Imported { files: Files { algorithm: String::new(), fact }, fingerprint })
}

async fn download(store: &Store, uri: &str, copy: &Path) -> Result<()> {
    let (artifacts, root) = artifacts::at(store, uri)?;
    std::fs::create_dir_all(copy).map_err(of_host)?;
    let mut folders = vec![root.clone()];
    while let Some(folder) = folders.pop() {
        let entries = artifacts.list(&folder, None, usize::MAX).await?.entries;
        let has = |name: &&str| entries.iter().any(|it| it.path.rsplit('/').next() == Some(name));
        if let Some(absent) = NEEDED.iter().find(|name| folder == root && !has(name)) {
            let uri = shown(uri);
            return Err(Error::invalid(format!(
                "`{uri}` has no file {absent}: expected what MLflow's log_model writes"
            )));
        }
        for entry in entries {
            let to = copy.join(entry.path[root.len()..].trim_start_matches('/'));
            match entry.bytes {
                Some(_) => fetch(&artifacts, &entry.path, &to).await?,
                None => {
                    std::fs::create_dir(to).map(|()| folders.push(entry.path)).map_err(of_host)?
                }
            }
        }
    }
    Ok(())
}

async fn fetch(artifacts: &Artifacts, path: &str, to: &Path) -> Result<()> {
    let (file, mut copy) =
        (artifacts.open(path).await?, std::fs::File::create(to).map_err(of_host)?);
    let mut pieces = file.read(0..file.bytes).map_err(ArtifactError::from);
    while let Some(piece) = pieces.try_next().await? {
        copy.write_all(&piece).map_err(of_host)?;
    }
    Ok(())
}

/// The disk of this host can be full, for example.
fn of_host(error: std::io::Error) -> Error {
    Error::new(Code::TemporarilyUnavailable, format!("cannot copy its files: {error}"))
}
