//! The models of learners in the files of other software.

use std::fs::{self, File};
use std::io::{self, BufWriter, Write};
use std::path::Path;

use learners::{METHODS, Method, Saved};

use crate::descriptor::ModelDescriptor;
use crate::error::AlgorithmError;

fn method(algorithm: &str) -> Option<&'static dyn Method> {
    METHODS.iter().copied().find(|method| method.schema().name == algorithm)
}

/// Writes the files in which other software reads a learner's model, and returns their names. Most models have none.
///
/// # Errors
/// If the model is damaged, or a file cannot be written.
pub fn write_exports(
    descriptor: &ModelDescriptor,
    weights: &[u8],
    folder: &Path,
) -> Result<Vec<&'static str>, AlgorithmError> {
    let Some(method) = method(&descriptor.algorithm) else { return Ok(Vec::new()) };
    let model = method.load(&Saved::new(&descriptor.read(&descriptor.algorithm)?, weights)?)?;
    for name in model.exports() {
        let written = File::create(folder.join(name)).and_then(|file| {
            let mut output = BufWriter::with_capacity(1 << 20, file);
            model.export(name, &mut output)?;
            output.flush()
        });
        written.map_err(|error| unwritable(name, &error))?;
    }
    Ok(model.exports())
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
        // In a folder from an archive, a link could stand there. It must not be followed.
        let path = folder.join(name);
        fs::remove_file(&path).ok();
        let written = File::create_new(path).and_then(|mut file| file.write_all(bytes));
        written.map_err(|error| unwritable(name, &error))?;
    }
    Ok(())
}

/// Adds `model.safetensors` and `model.json` to a folder that has a model of other software, such as fastText's
/// `model.bin`. Returns whether the algorithm has found one.
///
/// # Errors
/// If the model cannot be converted.
pub fn import_learned(algorithm: &str, folder: &Path) -> Result<bool, AlgorithmError> {
    let found = method(algorithm).map(|method| method.import(folder)).transpose()?;
    let Some(model) = found.flatten() else { return Ok(false) };
    write_model(&ModelDescriptor::new(algorithm, &model.parameters), &model.weights(), folder)?;
    Ok(true)
}

fn unwritable(name: &str, error: &io::Error) -> AlgorithmError {
    AlgorithmError::foreign(name, format!("cannot be written: {error}"))
}
