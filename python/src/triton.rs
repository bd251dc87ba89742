//! Detects a Triton model repository and the packages it needs. The Python code in
//! `cohort/serving/triton` serves it.

use std::ffi::OsStr;
use std::fs;
use std::path::{Path, PathBuf};

/// The name of AWS's Triton image. Setting `COHORT_IMAGE` to this name selects Triton's protocol.
pub const IMAGE: &str = "sagemaker-tritonserver";
/// The environment variable with the image's full name. A host that can pull the image with podman
/// or docker runs the real image.
pub const REPLACED_IMAGE_VARIABLE: &str = "COHORT_REPLACED_IMAGE";
const CONFIG_FILE: &str = "config.pbtxt";
const MODEL_FILES: [&str; 2] = ["model.onnx", "model.pt"];

fn list_directory(folder: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    fs::read_dir(folder).into_iter().flatten().flatten().map(|it| it.path())
}

/// Returns text in which to search for the backends that the models use: their configurations, and
/// the names of the standard model files in their version folders. `folder` is a repository or a
/// single model.
fn collect_backend_hints(folder: &Path) -> String {
    let mut hints = String::new();
    for model in list_directory(folder).chain([folder.to_owned()]) {
        // Skip symlinks, which could point to any file on this host.
        if model.join(CONFIG_FILE).symlink_metadata().is_ok_and(|it| it.is_file()) {
            hints +=
                &String::from_utf8_lossy(&fs::read(model.join(CONFIG_FILE)).unwrap_or_default());
        }

        let is_number = |it: &OsStr| it.to_string_lossy().parse::<u64>().is_ok();
        for version in list_directory(&model).filter(|it| it.file_name().is_some_and(is_number)) {
            hints.extend(MODEL_FILES.into_iter().filter(|name| version.join(name).exists()));
        }
    }
    hints
}

/// Returns whether a folder is a Triton repository or one of its models. Checkpoints such as
/// `steps/100/model.pt` do not count.
pub fn is_repository(folder: &Path) -> bool {
    !collect_backend_hints(folder).replace("model.pt", "").is_empty()
}

/// Returns a repository's requirements. With `None`, returns those of all backends, because a
/// multi-model endpoint loads its models later.
pub fn requirements(folder: Option<&Path>) -> String {
    let hints = folder.map(collect_backend_hints);
    // A line that ends in `# for A or B` is needed only if the hints contain one of those keywords.
    let is_needed = |line: &&str| match (line.split_once("# for "), &hints) {
        (Some((_, keywords)), Some(hints)) => {
            keywords.split(" or ").any(|keyword| hints.contains(keyword))
        }
        _ => true,
    };
    let all_requirements = crate::file("serving/triton/requirements.txt").unwrap_or_default();
    Vec::from_iter(all_requirements.lines().filter(is_needed)).join("\n")
}
