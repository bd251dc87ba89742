//! Builds `model.tar.gz` for a job that publishes its model. A rank does this so that no
//! coordinator has to load a model.

use std::fs;

use checkpoint::{CheckpointSaver, SaveError};
use store::keys::{MODEL_ARCHIVE, MODEL_DESCRIPTOR, MODEL_WEIGHTS};
use store::{StoreError, copy_file_to_store, retry_for};

use crate::error::TrainError;

/// Packs the model stored under `key`, and uploads the archive next to it.
pub(super) fn write(
    saver: &CheckpointSaver,
    key: &str,
    descriptor_json: &[u8],
) -> Result<(), TrainError> {
    let (store, runtime) = saver.store_and_runtime();
    let scratch = store::scratch_dir();
    let io_error = |error| SaveError::from(StoreError::from_local_io(&scratch, &error));
    let folder = fs::create_dir_all(&scratch).and_then(|()| tempfile::tempdir_in(&scratch));
    let folder = folder.map_err(io_error)?;
    let files = folder.path().join("files");
    let archive = folder.path().join(MODEL_ARCHIVE);

    let weights_key = format!("{key}/{MODEL_WEIGHTS}");
    let weights = runtime
        .block_on(retry_for(store.retry_window, || store.get(&weights_key)))
        .map_err(SaveError::from)?;
    fs::create_dir(&files).map_err(io_error)?;
    fs::write(files.join(MODEL_WEIGHTS), &weights).map_err(io_error)?;
    fs::write(files.join(MODEL_DESCRIPTOR), descriptor_json).map_err(io_error)?;
    let descriptor =
        serde_json::from_slice(descriptor_json).map_err(|error| io_error(error.into()))?;
    algorithms::write_exports(&descriptor, &weights, &files)?;

    store::archive::pack(&files, &archive).map_err(io_error)?;
    let key = format!("{key}/{MODEL_ARCHIVE}");
    let upload_result = runtime.block_on(copy_file_to_store(store, &key, &archive, &|_| ()));
    Ok(upload_result.map_err(SaveError::from)?)
}
