//! Writes the model of a job with frozen weights: the base model's file, combined with the trained
//! tensors.

use std::fs::{self, File};
use std::io::{BufWriter, Write};

use api::Generation;
use api::protocol::events::ModelArtifact;
use checkpoint::{CheckpointSaver, SaveError};
use store::keys::{self, MODEL_WEIGHTS};
use store::{StoreError, import_weights};

use crate::error::TrainError;
use crate::recovery::rank_state::RankState;

/// Writes the combined model to the store. Returns its key, hash and size, as
/// [`CheckpointSaver::put_model`] does.
pub(super) fn write(
    rank_state: &RankState,
    generation: Generation,
    saver: &CheckpointSaver,
    values: Vec<Vec<f32>>,
    descriptor_json: &[u8],
) -> Result<(String, String, u64), TrainError> {
    let (store, runtime) = saver.store_and_runtime();
    let scratch = store::scratch_dir();
    let io_error = |error| SaveError::from(StoreError::from_local_io(&scratch, &error));
    let folder = fs::create_dir_all(&scratch).and_then(|()| tempfile::tempdir_in(&scratch));
    let folder = folder.map_err(io_error)?;

    let path = folder.path().join(MODEL_WEIGHTS);
    let mut file = BufWriter::new(File::create(&path).map_err(io_error)?);
    rank_state.problem().write_over_base(&rank_state.table, values, &mut file)?;
    file.flush().map_err(io_error)?;

    let name = &rank_state.spec.name;
    let key = Some(keys::model(name, generation));
    let upload = import_weights(store, name, key, descriptor_json.to_vec().into(), &path, &|_| ());
    let ModelArtifact { key, sha256, bytes, .. } =
        runtime.block_on(upload).map_err(SaveError::from)?;
    Ok((key, sha256, bytes))
}
