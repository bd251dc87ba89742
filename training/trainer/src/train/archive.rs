//! `model.tar.gz` of a job that publishes its model. A rank packs it, so that no coordinator has to load a model.

use std::fs;

use checkpoint::{SaveError, Saver};
use store::keys::{MODEL_ARCHIVE, MODEL_DESCRIPTOR, MODEL_WEIGHTS};
use store::{StoreError, copy_file_to_store, retry};

use crate::channels::scratch;
use crate::error::TrainError;

/// Adds the archive to the folder `key` of a model. `json`: its descriptor.
pub(super) fn write(saver: &Saver, key: &str, json: &[u8]) -> Result<(), TrainError> {
    let ((store, runtime), scratch) = (saver.access(), scratch());
    let failed = |error| SaveError::from(StoreError::host(&scratch, &error));
    let folder = fs::create_dir_all(&scratch).and_then(|()| tempfile::tempdir_in(&scratch));
    let folder = folder.map_err(failed)?;
    let (files, archive) = (folder.path().join("files"), folder.path().join(MODEL_ARCHIVE));
    let weights = format!("{key}/{MODEL_WEIGHTS}");
    let weights =
        runtime.block_on(retry(store.patience, || store.get(&weights))).map_err(SaveError::from)?;
    fs::create_dir(&files).map_err(failed)?;
    fs::write(files.join(MODEL_WEIGHTS), &weights).map_err(failed)?;
    fs::write(files.join(MODEL_DESCRIPTOR), json).map_err(failed)?;
    let descriptor = serde_json::from_slice(json).map_err(|error| failed(error.into()))?;
    algorithms::write_exports(&descriptor, &weights, &files)?;
    store::archive::pack(&files, &archive).map_err(failed)?;
    let key = format!("{key}/{MODEL_ARCHIVE}");
    let sent = runtime.block_on(copy_file_to_store(store, &key, &archive, &|_| ()));
    Ok(sent.map_err(SaveError::from)?)
}
