//! The host's folders in which the files of a SageMaker job persist: mounted disks, data folders, and those that its request
//! names. `scratch.rs` covers the others.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use nix::unistd::{AccessFlags, access};
use serde_json::Value;

use super::OPT_ML;
use crate::exec::namespace::mounts_in;

/// The folders that package managers change. A job that installs something must not install it for the host.
const SOFTWARE: [&str; 13] = [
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
/// The members of a request whose values reach the program.
const PROGRAM_INPUTS: [&str; 4] =
    ["/Environment", "/HyperParameters", "/AlgorithmSpecification", "/AppSpecification"];

/// `private`: the temporary folders and the home.
fn may_persist(folder: &Path, private: &BTreeSet<PathBuf>) -> bool {
    !private.contains(folder)
        && !folder.starts_with(OPT_ML)
        && !SOFTWARE.iter().any(|it| folder == Path::new(it))
}

/// The mounted disks, and folders such as `/srv`, `/data` and `/opt/results`.
pub(super) fn host_folders(private: &BTreeSet<PathBuf>) -> Vec<PathBuf> {
    let subfolders = |folder: &str| {
        let entries = fs::read_dir(folder).into_iter().flatten().flatten();
        entries.filter(|it| it.file_type().is_ok_and(|kind| kind.is_dir())).map(|it| it.path())
    };
    let mut folders = mounts_in(Path::new("/"));
    folders.retain(|disk| !is_system(disk) || disk.is_dir() && !disk.join("bin").exists());
    folders.extend(subfolders("/"));
    folders.extend(subfolders("/opt").filter(|folder| !folder.join("bin").exists()));
    folders.retain(|folder| may_persist(folder, private));
    folders
}

/// The writable Python environments on the `PATH` that lie in `host_folders`, but not in the cluster's `own` folders.
pub(super) fn python_environments(host_folders: &[PathBuf], own: &[PathBuf]) -> Vec<PathBuf> {
    let is_in = |root: &Path, folders: &[PathBuf]| folders.iter().any(|it| root.starts_with(it));
    let path = std::env::var_os("PATH").unwrap_or_default();
    std::env::split_paths(&path)
        .filter_map(|programs| programs.parent()?.canonicalize().ok())
        .filter(|root| ["pyvenv.cfg", "conda-meta"].iter().any(|it| root.join(it).exists()))
        .filter(|root| is_in(root, host_folders) && !is_in(root, own))
        .filter(|root| access(root, AccessFlags::W_OK).is_ok())
        .collect()
}

fn is_system(folder: &Path) -> bool {
    ["/usr", "/etc", "/proc", "/sys"].iter().any(|it| folder.starts_with(it))
}

/// The variables, hyperparameters and arguments that are absolute paths.
pub(super) fn named_paths(request: &Value) -> Vec<&Path> {
    let mut paths = Vec::new();
    for input in PROGRAM_INPUTS.iter().filter_map(|pointer| request.pointer(pointer)) {
        collect_paths(input, &mut paths);
    }
    paths
}

/// For each of the [`named_paths`], the nearest folder that the host has.
pub(super) fn named_folders(request: &Value, private: &BTreeSet<PathBuf>) -> BTreeSet<PathBuf> {
    let is_program = |path: &Path| path.is_file() && access(path, AccessFlags::X_OK).is_ok();
    named_paths(request)
        .into_iter()
        .filter(|path| !is_program(path))
        .filter_map(|path| path.ancestors().find(|it| it.is_dir())?.canonicalize().ok())
        .filter(|folder| {
            may_persist(folder, private) && !is_system(folder) && folder != Path::new("/dev")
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
        Value::Array(all) => all.iter().for_each(|it| collect_paths(it, paths)),
        Value::Object(members) => members.values().for_each(|it| collect_paths(it, paths)),
        _ => {}
    }
}
