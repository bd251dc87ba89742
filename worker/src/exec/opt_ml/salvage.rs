//! Salvages the files that a SageMaker job wrote to its private overlays (see `scratch.rs`). These
//! files never reach the host but may be results, so the worker retains them for a week. Caches,
//! packages and the job's temporary files are skipped.

use std::collections::BTreeMap;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use nix::sys::statvfs::statvfs;
use nix::unistd::geteuid;

use super::OPT_ML;
use super::scratch::{REQUEST_PATHS_FILE, read_entries};
use crate::exec::container::force_remove_dir;
use crate::exec::namespace::upper_dir;
use crate::file_copy::move_file;
use crate::paths::summarize_paths;

const RETENTION: Duration = Duration::from_secs(7 * 24 * 3600);
const PACKAGE_FOLDERS: [&str; 3] = ["__pycache__", "site-packages", "dist-packages"];

/// Moves possible results from a job's `overlays_dir` to `salvage_dir`. Returns a line for the
/// job's log.
pub(super) fn salvage_files(overlays_dir: &Path, salvage_dir: &Path) -> Option<String> {
    let owner = overlays_dir.symlink_metadata().ok()?.uid();
    prune_old_files(salvage_dir.parent()?);
    let files = find_written_files(overlays_dir);
    let names = summarize_paths(files.keys())?;

    // Move the files only if the worker's user owns them. A project's user could redirect the move
    // with symlinks. That user also has a disk limit.
    let retention_note = match (owner == geteuid().as_raw()).then(|| move_all(&files, salvage_dir))
    {
        Some(Ok(())) => {
            format!("; the worker keeps the files for up to a week in `{}`", salvage_dir.display())
        }
        Some(Err(error)) => {
            format!("; the worker cannot keep all of them in `{}`: {error}", salvage_dir.display())
        }
        None => String::new(),
    };
    Some(format!(
        "data that this job wrote to {names} is discarded with it, as on \
         SageMaker{retention_note}; results belong in {OPT_ML}, on a mounted disk, or in a folder \
         specified in the request"
    ))
}

fn move_all(files: &BTreeMap<PathBuf, PathBuf>, salvage_dir: &Path) -> io::Result<()> {
    for (job_path, source) in files {
        let target = salvage_dir.join(job_path.strip_prefix("/").unwrap_or(job_path));
        fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(target.parent().unwrap_or(salvage_dir))?;
        move_file(source, &target)?;
    }
    Ok(())
}

/// Deletes the files of earlier jobs after a week, and the oldest ones while less than a tenth of the disk is free.
fn prune_old_files(salvage_root: &Path) {
    let dated_folders = read_entries(salvage_root)
        .filter_map(|entry| Some((entry.metadata().ok()?.modified().ok()?, entry.path())));
    let mut dated_folders = Vec::from_iter(dated_folders);
    dated_folders.sort();

    for (modified_at, folder) in dated_folders {
        let is_full =
            statvfs(salvage_root).is_ok_and(|disk| disk.blocks_available() < disk.blocks() / 10);
        if is_full || modified_at.elapsed().is_ok_and(|age| age > RETENTION) {
            let _ = force_remove_dir(&folder);
        }
    }
}

/// Maps each path that the job wrote to the file's actual location.
fn find_written_files(overlays_dir: &Path) -> BTreeMap<PathBuf, PathBuf> {
    let list_file = overlays_dir.join(REQUEST_PATHS_FILE);
    let is_small_file =
        list_file.symlink_metadata().is_ok_and(|it| it.is_file() && it.len() < 1 << 20);
    let json = is_small_file.then(|| fs::read(list_file).ok()).flatten().unwrap_or_default();
    let request_paths: Vec<PathBuf> = serde_json::from_slice(&json).unwrap_or_default();

    let mut files = BTreeMap::new();
    for overlay_dir in read_entries(overlays_dir).map(|it| it.path()) {
        let upper_dir = upper_dir(&overlay_dir);
        // The symlink `temporary` or `path` names the folder that the overlay covered.
        if let Ok(folder) = fs::read_link(overlay_dir.join("temporary")) {
            // In a temporary folder, keep only files under a path that the request names, or in a
            // subfolder that also exists on the host. Such a subfolder may be a user's project.
            let may_be_result = |path: &PathBuf| {
                path.iter().next().is_some_and(|top_level| folder.join(top_level).is_dir())
                    || request_paths.iter().any(|request_path| {
                        !folder.starts_with(request_path)
                            && folder.join(path).starts_with(request_path)
                    })
            };
            let paths = list_files(&upper_dir).into_iter().filter(may_be_result);
            files.extend(paths.map(|path| (folder.join(&path), upper_dir.join(path))));
        } else if let Ok(folder) = fs::read_link(overlay_dir.join("path")) {
            files.extend(
                list_files(&upper_dir).iter().map(|path| (folder.join(path), upper_dir.join(path))),
            );

            // `own` is the private folder used where no overlay was possible. Skip its unchanged
            // copies of host files, and the empty files that served as mount points.
            let private_dir = overlay_dir.join("own");
            let rebuilt_files = list_files(&private_dir)
                .into_iter()
                .map(|path| (folder.join(&path), private_dir.join(path)));
            files
                .extend(rebuilt_files.filter(|(host_file, private_file)| {
                    differs_from_host(private_file, host_file)
                }));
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
