//! Keeps a job's own `tokenizer.json` with its checkpoints, so that the job can continue after the
//! file has changed or its disk is lost.

use std::fs;
use std::path::Path;

use api::JobSpec;
use api::schema::HyperparameterValue;
use checkpoint::SaveError;
use store::{Store, StoreError, keys, with_retries};
use tempfile::TempDir;
use tokio::runtime::Runtime;

use super::store_files::stream_runtime;
use crate::error::TrainError;

/// A local copy of the tokenizer that the store keeps for a job.
pub(crate) struct KeptTokenizer {
    /// The job, with the copy as its tokenizer.
    pub(crate) spec: JobSpec,
    _folder: TempDir,
}

impl KeptTokenizer {
    /// Downloads the job's tokenizer, if the store has one. The name in `spec` is the job's id.
    pub(crate) fn fetch(spec: &JobSpec, store: &Store) -> Result<Option<Self>, TrainError> {
        if spec.tokenizer_path().is_none() {
            return Ok(None);
        }

        let key = keys::tokenizer(&spec.name);
        let json = match runtime()?.block_on(with_retries(|| store.get(&key))) {
            Err(error) if error.is_not_found() => return Ok(None),
            result => result.map_err(SaveError::from)?,
        };

        let scratch = store::scratch_dir();
        let folder = write_copy(&scratch, &json)
            .map_err(|error| SaveError::from(StoreError::from_local_io(&scratch, &error)))?;
        let path = folder.path().join("tokenizer.json").display().to_string();
        let mut spec = spec.clone();
        spec.hyperparameters.insert("tokenizer".into(), HyperparameterValue::Text(path));
        Ok(Some(Self { spec, _folder: folder }))
    }

    /// Stores `json` as the job's tokenizer, unless the job takes its tokenizer from a base model.
    pub(crate) fn keep(spec: &JobSpec, store: &Store, json: &str) -> Result<(), TrainError> {
        if spec.tokenizer_path().is_some() {
            let key = keys::tokenizer(&spec.name);
            let upload = with_retries(|| store.put(&key, json.to_owned().into()));
            runtime()?.block_on(upload).map_err(SaveError::from)?;
        }
        Ok(())
    }
}

fn runtime() -> Result<&'static Runtime, TrainError> {
    stream_runtime().map_err(|error| TrainError::Fetch(error.to_string()))
}

fn write_copy(scratch: &Path, json: &[u8]) -> std::io::Result<TempDir> {
    fs::create_dir_all(scratch)?;
    let folder = tempfile::tempdir_in(scratch)?;
    fs::write(folder.path().join("tokenizer.json"), json)?;
    Ok(folder)
}

#[cfg(test)]
mod tests {
    use api::config::StoreSection;

    use super::*;

    #[test]
    fn a_job_reads_its_kept_tokenizer_instead_of_the_original_path() {
        let folder = tempfile::tempdir().expect("a folder");
        let uri = format!("file://{}", folder.path().display());
        let store = Store::open(&StoreSection::default(), &uri).expect("opens");
        let text = "name = 'gpt'\nalgorithm = 'transformer'\nstop.max_steps = 1\n\
                    hyperparameters.tokenizer = 'tokenizer.json'\n";
        let spec = JobSpec::parse(text, "job.toml", Path::new("/lost"), &[]).expect("a job");
        assert_eq!(spec.tokenizer_path(), Some(Path::new("/lost/tokenizer.json")));
        assert!(KeptTokenizer::fetch(&spec, &store).expect("answered").is_none());

        KeptTokenizer::keep(&spec, &store, "{}").expect("stored");
        let kept = KeptTokenizer::fetch(&spec, &store).expect("answered").expect("kept");
        let path = kept.spec.tokenizer_path().expect("a path");
        assert_eq!(fs::read_to_string(path).expect("read"), "{}");

        // A later job may get the same id, so the tokenizer must be deleted with this one.
        let key = keys::tokenizer(&spec.name);
        let deleted_folders = keys::non_model_folders(&spec.name);
        assert!(deleted_folders.iter().any(|folder| key.starts_with(&format!("{folder}/"))));
    }
}
