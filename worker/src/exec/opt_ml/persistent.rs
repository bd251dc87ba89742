//! Selects the host folders where a SageMaker job's writes persist: mounted disks, data folders,
//! and folders named in the request. `scratch.rs` puts private overlays on the rest.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use nix::unistd::{AccessFlags, access};
use serde_json::Value;

use super::OPT_ML;
use crate::exec::namespace::mounts_in;

/// The folders that package managers change. They stay private, so that a job's installations do
/// not affect the host.
const SOFTWARE_DIRS: [&str; 13] = [
    "/",
    "/bin",
    "/boot",
    "/etc",
    "/lib",
    "/lib32",
    "/lib64",
    "/opt",
    "/sbin",
    "/usr",
    "/usr/local",
    "/var",
    "/var/lib",
];
/// JSON pointers to the request fields whose values are passed to the user's program.
const PROGRAM_INPUTS: [&str; 4] =
    ["/Environment", "/HyperParameters", "/AlgorithmSpecification", "/AppSpecification"];

/// Returns whether writes to `folder` may reach the host. `private_dirs` holds the temporary and
/// home folders.
fn may_persist(folder: &Path, private_dirs: &BTreeSet<PathBuf>) -> bool {
    !private_dirs.contains(folder)
        && !folder.starts_with(OPT_ML)
        && !SOFTWARE_DIRS.iter().any(|it| folder == Path::new(it))
}

/// Returns the mounted disks, and folders such as `/srv`, `/data` and `/opt/results`.
pub(super) fn host_folders(private_dirs: &BTreeSet<PathBuf>) -> Vec<PathBuf> {
    let subfolders = |folder: &str| {
        let entries = fs::read_dir(folder).into_iter().flatten().flatten();
        entries
            .filter(|it| it.file_type().is_ok_and(|file_type| file_type.is_dir()))
            .map(|it| it.path())
    };

    let mut folders = mounts_in(Path::new("/"));
    // A folder that contains `bin` is treated as installed software rather than data.
    folders.retain(|mount_point| {
        !is_system_dir(mount_point) || mount_point.is_dir() && !mount_point.join("bin").exists()
    });
    folders.extend(subfolders("/"));
    folders.extend(subfolders("/opt").filter(|folder| !folder.join("bin").exists()));
    folders.retain(|folder| may_persist(folder, private_dirs));
    folders
}

/// Returns the writable Python environments on `PATH` that are inside `host_folders` but outside
/// `cluster_dirs`.
pub(super) fn python_environments(
    host_folders: &[PathBuf],
    cluster_dirs: &[PathBuf],
) -> Vec<PathBuf> {
    let is_inside_any =
        |root: &Path, folders: &[PathBuf]| folders.iter().any(|it| root.starts_with(it));
    let path = std::env::var_os("PATH").unwrap_or_default();
    std::env::split_paths(&path)
        .filter_map(|bin_dir| bin_dir.parent()?.canonicalize().ok())
        .filter(|root| ["pyvenv.cfg", "conda-meta"].iter().any(|it| root.join(it).exists()))
        .filter(|root| is_inside_any(root, host_folders) && !is_inside_any(root, cluster_dirs))
        .filter(|root| access(root, AccessFlags::W_OK).is_ok())
        .collect()
}

fn is_system_dir(folder: &Path) -> bool {
    ["/usr", "/etc", "/proc", "/sys"].iter().any(|it| folder.starts_with(it))
}

/// Returns the environment variables, hyperparameters and arguments that are absolute paths.
pub(super) fn paths_in_request(request: &Value) -> Vec<&Path> {
    let mut paths = Vec::new();
    for input in PROGRAM_INPUTS.iter().filter_map(|pointer| request.pointer(pointer)) {
        collect_paths(input, &mut paths);
    }
    paths
}

/// Returns the nearest existing host folder for each of [`paths_in_request`].
pub(super) fn folders_in_request(
    request: &Value,
    private_dirs: &BTreeSet<PathBuf>,
) -> BTreeSet<PathBuf> {
    let is_executable = |path: &Path| path.is_file() && access(path, AccessFlags::X_OK).is_ok();
    paths_in_request(request)
        .into_iter()
        .filter(|path| !is_executable(path))
        .filter_map(|path| path.ancestors().find(|it| it.is_dir())?.canonicalize().ok())
        .filter(|folder| {
            may_persist(folder, private_dirs)
                && !is_system_dir(folder)
                && folder != Path::new("/dev")
        })
        .collect()
}

fn collect_paths<'a>(value: &'a Value, paths: &mut Vec<&'a Path>) {
    match value {
        Value::String(text) => {
            // The SDK writes hyperparameters as JSON.
            let text = text.trim_matches('"');
            let option = text.split_once('=').filter(|(name, _)| name.starts_with('-'));
            let text = option.map_or(text, |(_, value)| value);
            let path = Path::new(text.strip_prefix("file://").unwrap_or(text));
            paths.extend(path.is_absolute().then_some(path));
        }
        Value::Array(items) => items.iter().for_each(|it| collect_paths(it, paths)),
        Value::Object(fields) => fields.values().for_each(|it| collect_paths(it, paths)),
        _ => {}
    }
}
