//! Recognises a model repository of Triton, and says which packages it needs. `cohort/serving/triton` serves it.

use std::ffi::OsStr;
use std::fs;
use std::path::{Path, PathBuf};

/// The name of AWS's image. In `COHORT_IMAGE`, it selects Triton's protocol.
pub const IMAGE: &str = "sagemaker-tritonserver";
/// The variable with the full name of that image. A host whose podman or docker can get it runs the real one.
pub const REPLACED_VARIABLE: &str = "COHORT_REPLACED_IMAGE";
const CONFIG: &str = "config.pbtxt";
const FILES: [&str; 2] = ["model.onnx", "model.pt"];

fn inside(folder: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    fs::read_dir(folder).into_iter().flatten().flatten().map(|it| it.path())
}

/// The configurations of a repository's models, or of a single model, and the usual names among the files of their versions.
fn evidence(folder: &Path) -> String {
    let mut found = String::new();
    for model in inside(folder).chain([folder.to_owned()]) {
        // A link could lead to any file of this host.
        if model.join(CONFIG).symlink_metadata().is_ok_and(|it| it.is_file()) {
            found += &String::from_utf8_lossy(&fs::read(model.join(CONFIG)).unwrap_or_default());
        }
        let is_number = |it: &OsStr| it.to_string_lossy().parse::<u64>().is_ok();
        for version in inside(&model).filter(|it| it.file_name().is_some_and(is_number)) {
            found.extend(FILES.into_iter().filter(|name| version.join(name).exists()));
        }
    }
    found
}

/// Whether a folder is a repository, or one of its models. Checkpoints such as `steps/100/model.pt` are none.
pub fn is_repository(folder: &Path) -> bool {
    !evidence(folder).replace("model.pt", "").is_empty()
}

/// The list of the packages for a repository. `None`: for any, as the models of a multi-model endpoint come later.
pub fn requirements(folder: Option<&Path>) -> String {
    let found = folder.map(evidence);
    let is_needed = |line: &&str| match (line.split_once("# for "), &found) {
        (Some((_, words)), Some(found)) => words.split(" or ").any(|word| found.contains(word)),
        _ => true,
    };
    let list = crate::file("serving/triton/requirements.txt").unwrap_or_default();
    Vec::from_iter(list.lines().filter(is_needed)).join("\n")
}
