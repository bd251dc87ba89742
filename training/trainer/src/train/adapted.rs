//! The model of a job with frozen weights: the file that it started from, with the tensors that it has trained.

use std::fs::{self, File};
use std::io::{BufWriter, Write};

use api::Generation;
use api::protocol::events::ModelFact;
use checkpoint::{SaveError, Saver};
use store::keys::{self, MODEL_WEIGHTS};
use store::{StoreError, import_weights};

use crate::channels::scratch;
use crate::error::TrainError;
use crate::recovery::held::Held;

/// Stores the model of a generation. Returns its key, hash and size, as [`Saver::put_model`] does.
pub(super) fn write(
    (held, generation): (&Held, Generation),
    saver: &Saver,
    values: Vec<Vec<f32>>,
    json: &[u8],
) -> Result<(String, String, u64), TrainError> {
    let ((store, runtime), scratch) = (saver.access(), scratch());
    let failed = |error| SaveError::from(StoreError::host(&scratch, &error));
    let folder = fs::create_dir_all(&scratch).and_then(|()| tempfile::tempdir_in(&scratch));
    let folder = folder.map_err(failed)?;
    let path = folder.path().join(MODEL_WEIGHTS);
    let mut file = BufWriter::new(File::create(&path).map_err(failed)?);
    held.problem().write_over_base(&held.table, values, &mut file)?;
    file.flush().map_err(failed)?;
    let name = &held.spec.name;
    let key = Some(keys::model(name, generation));
    let sent = import_weights(store, name, key, json.to_vec().into(), &path, &|_| ());
    let ModelFact { key, sha256, bytes, .. } = runtime.block_on(sent).map_err(SaveError::from)?;
    Ok((key, sha256, bytes))
}
