//! Converts models from the `learners` crate to and from other frameworks' file formats.

use std::fs::{self, File};
use std::io::{self, BufWriter, Write};
use std::path::Path;

use learners::{BUILTIN_ALGORITHMS, LearningAlgorithm, SavedModel};

use crate::descriptor::ModelDescriptor;
use crate::error::AlgorithmError;
use crate::weights::WeightFile;

fn find_learner(algorithm: &str) -> Option<&'static dyn LearningAlgorithm> {
    BUILTIN_ALGORITHMS.iter().copied().find(|learner| learner.schema().name == algorithm)
}

/// Writes a learner's model in other frameworks' formats and returns the file names. Most models
/// have no such formats.
///
/// # Errors
/// If the model is damaged, or a file cannot be written.
pub fn write_exports(
    descriptor: &ModelDescriptor,
    weights: &WeightFile,
    folder: &Path,
) -> Result<Vec<&'static str>, AlgorithmError> {
    let Some(learner) = find_learner(&descriptor.algorithm) else { return Ok(Vec::new()) };
    let model = learner.load(&SavedModel::new(
        &descriptor.parse_parameters(&descriptor.algorithm)?,
        weights.single_file()?,
    )?)?;

    for name in model.export_file_names() {
        let result = File::create(folder.join(name)).and_then(|file| {
            let mut output = BufWriter::with_capacity(1 << 20, file);
            model.export(name, &mut output)?;
            output.flush()
        });
        result.map_err(|error| write_error(name, &error))?;
    }
    Ok(model.export_file_names())
}

/// Writes `model.safetensors` and `model.json` into a folder.
///
/// # Errors
/// If a file cannot be written.
pub fn write_model(
    descriptor: &ModelDescriptor,
    weights: &[u8],
    folder: &Path,
) -> Result<(), AlgorithmError> {
    let json = serde_json::to_vec_pretty(descriptor).expect("plain numbers and text");
    for (name, bytes) in [("model.safetensors", weights), ("model.json", &json)] {
        // A folder unpacked from an archive could have a symlink at this path, which must not be
        // followed.
        let path = folder.join(name);
        fs::remove_file(&path).ok();
        let result = File::create_new(path).and_then(|mut file| file.write_all(bytes));
        result.map_err(|error| write_error(name, &error))?;
    }
    Ok(())
}

/// Adds `model.safetensors` and `model.json` to a folder that holds an external model, such as
/// fastText's `model.bin`. Returns whether such a model was found.
///
/// # Errors
/// If the model cannot be converted.
pub fn import_learner_model(algorithm: &str, folder: &Path) -> Result<bool, AlgorithmError> {
    let imported_model =
        find_learner(algorithm).map(|learner| learner.import(folder)).transpose()?;
    let Some(model) = imported_model.flatten() else { return Ok(false) };
    write_model(
        &ModelDescriptor::new(algorithm, &model.parameters),
        &model.to_safetensors(),
        folder,
    )?;
    Ok(true)
}

fn write_error(name: &str, error: &io::Error) -> AlgorithmError {
    AlgorithmError::model_file(name, format!("cannot be written: {error}"))
}
