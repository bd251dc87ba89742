//! Builds `model.tar.gz` for a job that publishes its model. A rank does this so that no
//! coordinator has to load a model.

use std::fs;

use algorithms::{ModelDescriptor, WeightFile};
use checkpoint::{CheckpointSaver, SaveError};
use store::keys::{MODEL_ARCHIVE, MODEL_DESCRIPTOR};
use store::model_files::download_model;
use store::upload::pack_objects;
use store::{StoreError, retry_for};
use tempfile::TempDir;

use crate::error::TrainError;

/// Packs the stored model, and uploads the archive next to it. With a learner's descriptor, the
/// archive also holds the model in other frameworks' formats.
pub(super) fn write(
    saver: &CheckpointSaver,
    weight_files: &[String],
    learner_descriptor: Option<&ModelDescriptor>,
) -> Result<(), TrainError> {
    let (store, runtime) = saver.store_and_runtime();
    let exports = learner_descriptor.map(|it| export_learner(saver, it)).transpose()?;
    let exports_folder = exports.as_ref().map(TempDir::path);

    let folder = saver.model_folder();
    let file_names = [MODEL_DESCRIPTOR].into_iter().chain(weight_files.iter().map(String::as_str));
    let source_keys: Vec<String> = file_names.map(|name| format!("{folder}/{name}")).collect();
    let archive_key = format!("{folder}/{MODEL_ARCHIVE}");

    let upload = pack_objects(store, &source_keys, exports_folder, &archive_key);
    Ok(runtime.block_on(upload).map_err(SaveError::from)?)
}

/// Returns a folder with the stored model in other frameworks' formats.
fn export_learner(
    saver: &CheckpointSaver,
    descriptor: &ModelDescriptor,
) -> Result<TempDir, TrainError> {
    let (store, runtime) = saver.store_and_runtime();
    let key = saver.model_folder();
    let model = create_scratch_folder()?;
    let on_progress = |_: u64| api::progress::record_chunk();
    let download = || download_model(store, &key, None, model.path(), &on_progress);
    runtime.block_on(retry_for(store.retry_window, download)).map_err(SaveError::from)?;

    let exports = create_scratch_folder()?;
    let weights = WeightFile::open_folder(model.path())?;
    algorithms::write_exports(descriptor, &weights, exports.path())?;
    Ok(exports)
}

fn create_scratch_folder() -> Result<TempDir, SaveError> {
    let scratch = store::scratch_dir();
    let folder = fs::create_dir_all(&scratch).and_then(|()| tempfile::tempdir_in(&scratch));
    folder.map_err(|error| StoreError::from_local_io(&scratch, &error).into())
}
