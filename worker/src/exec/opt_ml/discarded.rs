//! Lists the files that a SageMaker job wrote to its private overlays (see `scratch.rs`), for its
//! log. These files are deleted with the job but may be results. Caches, packages and the job's
//! temporary files are skipped.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use super::OPT_ML;
use super::scratch::{REQUEST_PATHS_FILE, read_entries};
use crate::exec::namespace::upper_dir;
use crate::paths::summarize_paths;

const PACKAGE_FOLDERS: [&str; 3] = ["__pycache__", "site-packages", "dist-packages"];

/// Returns a warning that names the possible results in a job's `overlays_dir`, if there are any.
pub(super) fn warning(overlays_dir: &Path) -> Option<String> {
    let names = summarize_paths(&find_written_files(overlays_dir))?;
    Some(format!(
        "warning: data that this job wrote to {names} is discarded with it, as on SageMaker; \
         results belong in {OPT_ML}, on a mounted disk, or in a folder specified in the request"
    ))
}

/// Returns the paths that the job wrote, as the job saw them.
fn find_written_files(overlays_dir: &Path) -> BTreeSet<PathBuf> {
    let list_file = overlays_dir.join(REQUEST_PATHS_FILE);
    let is_small_file =
        list_file.symlink_metadata().is_ok_and(|it| it.is_file() && it.len() < 1 << 20);
    let json = is_small_file.then(|| fs::read(list_file).ok()).flatten().unwrap_or_default();
    let request_paths: Vec<PathBuf> = serde_json::from_slice(&json).unwrap_or_default();

    let mut files = BTreeSet::new();
    for overlay_dir in read_entries(overlays_dir).map(|it| it.path()) {
        let upper_dir = upper_dir(&overlay_dir);
        // The symlink `temporary` or `path` names the folder that the overlay covered.
        if let Ok(folder) = fs::read_link(overlay_dir.join("temporary")) {
            // In a temporary folder, list only files under a path that the request names, or in a
            // subfolder that also exists on the host. Such a subfolder may be a user's project.
            let may_be_result = |path: &PathBuf| {
                path.iter().next().is_some_and(|top_level| folder.join(top_level).is_dir())
                    || request_paths.iter().any(|request_path| {
                        !folder.starts_with(request_path)
                            && folder.join(path).starts_with(request_path)
                    })
            };
            let paths = list_files(&upper_dir).into_iter().filter(may_be_result);
            files.extend(paths.map(|path| folder.join(path)));
        } else if let Ok(folder) = fs::read_link(overlay_dir.join("path")) {
            files.extend(list_files(&upper_dir).iter().map(|path| folder.join(path)));

            // `own` is the private folder used where no overlay was possible. Skip its unchanged
            // copies of host files, and the empty files that served as mount points.
            let private_dir = overlay_dir.join("own");
            let changed_files = list_files(&private_dir)
                .into_iter()
                .filter(|path| differs_from_host(&private_dir.join(path), &folder.join(path)));
            files.extend(changed_files.map(|path| folder.join(path)));
        }
    }
    files
}

fn differs_from_host(private_file: &Path, host_file: &Path) -> bool {
    let length = |file: &Path| file.metadata().map_or(0, |it| it.len());
    length(private_file) > 0
        && (length(private_file) != length(host_file)
            || fs::read(private_file).ok() != fs::read(host_file).ok())
}

/// Returns the relative paths of all regular files, skipping hidden folders and packages.
fn list_files(root: &Path) -> Vec<PathBuf> {
    let mut files = Vec::new();
    let mut folders = vec![PathBuf::new()];
    while let Some(folder) = folders.pop() {
        for entry in read_entries(&root.join(&folder)) {
            let Ok(file_type) = entry.file_type() else { continue };
            let name = entry.file_name();
            let is_skipped = name.as_encoded_bytes().starts_with(b".")
                || PACKAGE_FOLDERS.iter().any(|it| name == *it);

            if file_type.is_file() {
                files.push(folder.join(name));
            } else if file_type.is_dir() && !is_skipped {
                folders.push(folder.join(name));
            }
        }
    }
    files
}
