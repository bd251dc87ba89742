//! Recognises `save_pretrained` models that the built-in engine does not support, and selects the
//! files that Python needs to serve them.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use algorithms::import;
use store::FileTree;

use super::{INDEX_FILE, METADATA_FILES, WEIGHTS_FILE, is_safe_relative_path};
use crate::error::{ErrorContext, Result};

/// The extensions of the files that describe a model and its tokenizer.
const METADATA_EXTENSIONS: [&str; 8] =
    [".json", ".txt", ".model", ".jinja", ".py", ".spm", ".tiktoken", ".codes"];
/// Path prefixes to skip, such as copies for other libraries, and `model.json`, which Cohort would
/// mistake for its own file.
const SKIPPED_PREFIXES: [&str; 8] = [
    ".",
    "onnx/",
    "openvino/",
    "coreml/",
    "original/",
    "checkpoint-",
    "consolidated",
    "model.json",
];

/// Returns whether a model with these files must be served by Python. Only `config.json` need be in
/// `folder`.
pub(super) fn needs_python(folder: &Path, files: &BTreeSet<String>) -> bool {
    let config = python::hub::read_json(folder, "config.json");
    let is_model = config["model_type"].is_string() || config["pretrained_cfg"].is_object();
    let has_file = |name: &str| files.contains(name);
    // `modules.json` marks a sentence-transformers model.
    let is_embedding_or_classifier = has_file("modules.json")
        || config["architectures"][0].as_str().is_some_and(|it| it.ends_with("Classification"));
    // `METADATA_FILES[0]` is tokenizer.json.
    let is_complete =
        (has_file(WEIGHTS_FILE) || has_file(INDEX_FILE)) && has_file(METADATA_FILES[0]);
    let is_built_in =
        is_complete && !is_embedding_or_classifier && import::check_config(&config).is_ok();
    is_model
        && !is_built_in
        && required_files(files).any(|name| is_weights(name) && !name.contains('/'))
}

/// Returns whether the model in a local folder must be served by Python.
pub fn folder_needs_python(folder: &Path) -> bool {
    let entries = fs::read_dir(folder).into_iter().flatten().flatten();
    needs_python(folder, &entries.filter_map(|it| it.file_name().into_string().ok()).collect())
}

fn is_weights(name: &str) -> bool {
    name.ends_with(".safetensors") || (name.contains("pytorch_model") && name.ends_with(".bin"))
}

/// Returns the files that `transformers` and `sentence-transformers` read. Pickles are included
/// only from folders without safetensors.
pub(super) fn required_files(files: &BTreeSet<String>) -> impl Iterator<Item = &str> {
    let usable_files = || {
        let names = files.iter().map(String::as_str);
        names.filter(|name| {
            is_safe_relative_path(name) && !SKIPPED_PREFIXES.iter().any(|it| name.starts_with(it))
        })
    };
    let safetensors_files = usable_files().filter(|name| name.ends_with(".safetensors"));
    let safetensors_folders =
        BTreeSet::from_iter(safetensors_files.map(|name| Path::new(name).parent()));

    usable_files().filter(move |name| match name.contains("pytorch_model") {
        true => !safetensors_folders.contains(&Path::new(name).parent()),
        false => is_weights(name) || METADATA_EXTENSIONS.iter().any(|it| name.ends_with(it)),
    })
}

/// Hard-links or copies the required files into `to`, resolving the hub cache's symbolic links.
pub fn copy_required_files(from: &Path, to: &Path) -> Result<()> {
    let files = FileTree::scan_folder(from)?.entries.into_keys().collect();
    for name in required_files(&files).filter(|name| from.join(name).is_file()) {
        let target = to.join(name);
        let result = from.join(name).canonicalize().and_then(|file| {
            fs::create_dir_all(target.with_file_name(""))?;
            fs::hard_link(&file, &target).or_else(|_| fs::copy(&file, &target).map(drop))
        });
        result.or_usage(format!("cannot copy `{name}` to `{}`", to.display()))?;
    }
    Ok(())
}
