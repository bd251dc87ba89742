//! Writes and reads a trained model's folder: its weights and, optionally, the program as a server.

use std::collections::HashMap;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::{env, fs, io};

use burn::module::Module;
use burn::tensor::Device;
use burn_pack::{Reader, Writer};
use serde_json::json;

use crate::error::{BoxError, Error, Result};

const WEIGHTS_FILE: &str = "model.bpk";
const SERVER_MANIFEST: &str = "cohort-server.json";
const SEED_KEY: &str = "cohort-burn.seed";
/// Names the running binary even after a rebuild has replaced its file.
pub(crate) const OWN_BINARY: &str = "/proc/self/exe";
/// Set when the program is started as a model server.
pub(crate) const SERVE_VARIABLE: &str = "COHORT_SERVE";

/// Whether this program has called `serve_if_deployed`.
pub(crate) static CAN_SERVE: AtomicBool = AtomicBool::new(false);

/// Loads the model that [`crate::Run::finish`] wrote to `folder`, in inference mode.
///
/// `new_model` runs with the seed of the training run, so that random constants, which Burn does
/// not save, get the same values on the same kind of device.
///
/// # Errors
/// If `model.bpk` cannot be read, or belongs to a different module.
pub fn load_model<M: Module>(
    device: &Device,
    new_model: impl FnOnce(&Device) -> M,
    folder: impl AsRef<Path>,
) -> Result<M, Error> {
    let path = folder.as_ref().join(WEIGHTS_FILE);
    let load_error =
        |cause: String| Error::usage(format!("cannot load {}: {cause}", path.display()));

    let reader = Reader::from_file(&path).map_err(|error| load_error(error.to_string()))?;
    if let Some(seed) = reader.metadata().get(SEED_KEY).and_then(|seed| seed.parse().ok()) {
        device.seed(seed);
    }

    // The function gets an autodiff device, as it did in training.
    let model = new_model(&device.clone().autodiff()).try_load_file(&path);
    Ok(model.map_err(|error| load_error(error.to_string()))?.valid())
}

pub(crate) fn save_model(model: impl Module, seed: u64, folder: &Path) -> Result<(), BoxError> {
    let mut tensors = Reader::from_bytes(model.into_record().into_bytes()?)?.into_tensors()?;

    // IDs that follow from the tensors make equal models equal files. They include the values, so
    // that two trained models can be parts of one module without seeming to share parameters.
    let mut hasher = blake3::Hasher::new();
    for tensor in &tensors {
        hasher.update(&tensor.to_bytes()?);
    }
    let mut id_stream = hasher.finalize_xof();
    let mut new_ids = HashMap::new();
    for tensor in &mut tensors {
        let mut id = [0; 8];
        id_stream.fill(&mut id);
        tensor.param_id = Some(*new_ids.entry(tensor.param_id).or_insert(u64::from_le_bytes(id)));
    }

    fs::create_dir_all(folder)?;
    Writer::new(tensors)
        .with_metadata(SEED_KEY, &seed.to_string())
        .overwrite(true)
        .write_to_file(folder.join(WEIGHTS_FILE))?;

    if CAN_SERVE.load(Ordering::Relaxed) {
        save_server(folder)?;
    }
    Ok(())
}

fn save_server(folder: &Path) -> io::Result<()> {
    // A running server cannot be overwritten, only replaced.
    let temporary_path = folder.join(".server");
    fs::copy(OWN_BINARY, &temporary_path)?;
    fs::set_permissions(&temporary_path, fs::Permissions::from_mode(0o755))?;
    fs::rename(temporary_path, folder.join("server"))?;

    // The arguments may determine the module's shape.
    let mut command = vec!["./server".to_owned()];
    command.extend(env::args_os().skip(1).map(|argument| argument.to_string_lossy().into_owned()));
    let manifest = json!({ "command": command, "environment": { SERVE_VARIABLE: "1" } });
    fs::write(folder.join(SERVER_MANIFEST), manifest.to_string())
}
