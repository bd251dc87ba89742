//! The part of JumpStart's catalogue by which the SDK finds LightGBM and CatBoost. It reads these files from a folder
//! instead of a bucket of AWS.

use std::collections::BTreeMap;
use std::{fs, io};

use flate2::write::GzEncoder;
use python::Library;
use serde_json::{Value, json};

use crate::buckets::{Buckets, path_of};
use crate::instances;

/// The variables that name the folder.
pub const FOLDER_VARIABLES: [&str; 2] = [
    "AWS_JUMPSTART_MANIFEST_LOCAL_ROOT_DIR_OVERRIDE",
    "AWS_JUMPSTART_SPECS_LOCAL_ROOT_DIR_OVERRIDE",
];
/// The variable with the bucket of the scripts and models, and its value.
pub const BUCKET_VARIABLE: (&str, &str) = ("AWS_JUMPSTART_CONTENT_BUCKET_OVERRIDE", "cohort");
/// Stands for the scripts and the pretrained model, which programs pass on.
pub(crate) const ARCHIVE: &str = "s3://cohort/built-in/sourcedir.tar.gz";
const VERSION: &str = "2.0.0";

/// The files of the folder by their names.
pub fn files() -> Vec<(String, Value)> {
    let (mut files, mut manifest) = (Vec::new(), Vec::new());
    for library in ["lightgbm", "catboost"].into_iter().filter_map(Library::named) {
        for problem in ["classification", "regression"] {
            let id = format!("{}-{problem}-model", library.schema.name);
            let file = format!("{id}.json");
            manifest.push(
                json!({ "model_id": id, "version": VERSION, "min_version": "2.0.0", "spec_key": file }),
            );
            files.push((file, specification(library, &id, problem)));
        }
    }
    files.push(("models_manifest.json".into(), manifest.into()));
    files
}

fn specification(Library { schema, .. }: &Library, id: &str, problem: &str) -> Value {
    let image =
        json!({ "properties": { "image_uri": format!("built-in/{}:{problem}", schema.name) } });
    let families = instances::names().filter_map(|name| name.split('.').nth(1));
    let variants = json!({ "variants": BTreeMap::from_iter(families.map(|name| (name, &image))) });
    let defaults = schema.hyperparameters.iter().map(|it| (it, it.default.to_string()));
    let defaults = defaults.filter(|(it, default)| !it.ignored && !default.is_empty());
    let hyperparameters = defaults.map(
        |(it, default)| json!({ "name": it.name, "type": "text", "default": default, "scope": "algorithm" }),
    );
    let key = crate::buckets::split(ARCHIVE).unwrap_or_default().1;
    json!({
        "model_id": id,
        "version": VERSION,
        "min_sdk_version": "2.0.0",
        "resource_name_base": id,
        "training_supported": true,
        "hyperparameters": Vec::from_iter(hyperparameters),
        "training_artifact_key": key,
        "training_script_key": key,
        "hosting_artifact_key": key,
        "hosting_script_key": key,
        "training_instance_type_variants": variants,
        "hosting_instance_type_variants": variants,
        "default_training_instance_type": instances::COMMON,
        "default_inference_instance_type": instances::COMMON,
    })
}

/// Writes [`ARCHIVE`], which the SDK adds to a model before it deploys it.
pub(crate) fn provide(buckets: &Buckets) -> io::Result<()> {
    let Buckets::Folder(folder) = buckets else { return Ok(()) };
    let Some(path) = path_of(folder, ARCHIVE).filter(|path| !path.exists()) else { return Ok(()) };
    let parent = path.with_file_name("");
    fs::create_dir_all(&parent)?;
    let file = tempfile::NamedTempFile::new_in(folder)?;
    let mut archive = tar::Builder::new(GzEncoder::new(file, flate2::Compression::fast()));
    let text = "# The built-in algorithm does the work.\n";
    for name in ["inference.py", "transfer_learning.py"] {
        let mut header = tar::Header::new_gnu();
        header.set_size(text.len() as u64);
        header.set_mode(0o644);
        archive.append_data(&mut header, name, text.as_bytes())?;
    }
    archive.into_inner()?.finish()?.persist(path)?;
    Ok(())
}
