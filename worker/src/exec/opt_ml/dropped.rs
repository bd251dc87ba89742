//! The files that a SageMaker job has written to covered folders (`scratch.rs`). They do not reach the host, but may be results.
//! So the worker keeps them for a week, except caches, packages and the job's own temporary files.

use std::collections::BTreeMap;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use nix::sys::statvfs::statvfs;
use nix::unistd::geteuid;

use super::OPT_ML;
use super::scratch::{NAMED_PATHS, entries};
use crate::exec::container::delete_changes;
use crate::exec::namespace::upper;
use crate::paths::first_names;

const KEPT_FOR: Duration = Duration::from_secs(7 * 24 * 3600);
const PACKAGE_FOLDERS: [&str; 3] = ["__pycache__", "site-packages", "dist-packages"];

/// Moves these files from the `covers` of a job to the folder `kept`. Returns a line for its log.
pub(super) fn keep(covers: &Path, kept: &Path) -> Option<String> {
    let owner = covers.symlink_metadata().ok()?.uid();
    prune(kept.parent()?);
    let files = written_files(covers);
    let names = first_names(files.keys())?;

    // The worker must not move files for a project's user, who could name others with links, and has a disk limit.
    let saved = match (owner == geteuid().as_raw()).then(|| move_all(&files, kept)) {
        Some(Ok(())) => {
            format!("; the worker keeps the files for up to a week in `{}`", kept.display())
        }
        Some(Err(error)) => {
            format!("; the worker cannot keep all of them in `{}`: {error}", kept.display())
        }
        None => String::new(),
    };
    Some(format!(
        "what this job has written to {names} ends with it, as on SageMaker{saved}; results belong in {OPT_ML}, on a \
         mounted disk, or in a folder that the request names"
    ))
}

fn move_all(files: &BTreeMap<PathBuf, PathBuf>, kept: &Path) -> io::Result<()> {
    for (seen, source) in files {
        let target = kept.join(seen.strip_prefix("/").unwrap_or(seen));
        fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(target.parent().unwrap_or(kept))?;
        fs::rename(source, target)?;
    }
    Ok(())
}

/// Deletes the files of earlier jobs after a week, and the oldest ones while less than a tenth of the disk is free.
fn prune(all_kept: &Path) {
    let dated =
        entries(all_kept).filter_map(|it| Some((it.metadata().ok()?.modified().ok()?, it.path())));
    let mut dated = Vec::from_iter(dated);
    dated.sort();
    for (time, folder) in dated {
        let is_full =
            statvfs(all_kept).is_ok_and(|disk| disk.blocks_available() < disk.blocks() / 10);
        if is_full || time.elapsed().is_ok_and(|age| age > KEPT_FOR) {
            let _ = delete_changes(&folder);
        }
    }
}

/// Where each file is, by the path at which the job has seen it.
fn written_files(covers: &Path) -> BTreeMap<PathBuf, PathBuf> {
    let list = covers.join(NAMED_PATHS);
    let is_plain = list.symlink_metadata().is_ok_and(|it| it.is_file() && it.len() < 1 << 20);
    let json = is_plain.then(|| fs::read(list).ok()).flatten().unwrap_or_default();
    let named: Vec<PathBuf> = serde_json::from_slice(&json).unwrap_or_default();

    let mut files = BTreeMap::new();
    for cover in entries(covers).map(|it| it.path()) {
        let written = upper(&cover);
        if let Ok(folder) = fs::read_link(cover.join("temporary")) {
            // A folder that the host has there may be a user's project.
            let may_be_result = |path: &PathBuf| {
                path.iter().next().is_some_and(|it| folder.join(it).is_dir())
                    || named
                        .iter()
                        .any(|it| !folder.starts_with(it) && folder.join(path).starts_with(it))
            };
            let paths = files_below(&written).into_iter().filter(may_be_result);
            files.extend(paths.map(|path| (folder.join(&path), written.join(path))));
        } else if let Ok(folder) = fs::read_link(cover.join("path")) {
            files.extend(
                files_below(&written).iter().map(|path| (folder.join(path), written.join(path))),
            );

            // `own` also has copies of the host's files, and empty files on which others were mounted.
            let own = cover.join("own");
            let rebuilt =
                files_below(&own).into_iter().map(|path| (folder.join(&path), own.join(path)));
            files.extend(rebuilt.filter(|(hosts, own)| has_other_content(own, hosts)));
        }
    }
    files
}

fn has_other_content(own: &Path, hosts: &Path) -> bool {
    let length = |file: &Path| file.metadata().map_or(0, |it| it.len());
    length(own) > 0 && (length(own) != length(hosts) || fs::read(own).ok() != fs::read(hosts).ok())
}

/// The relative paths of the regular files, without those in hidden folders and packages.
fn files_below(root: &Path) -> Vec<PathBuf> {
    let mut files = Vec::new();
    let mut folders = vec![PathBuf::new()];
    while let Some(folder) = folders.pop() {
        for entry in entries(&root.join(&folder)) {
            let Ok(kind) = entry.file_type() else { continue };
            let name = entry.file_name();
            let is_skipped = name.as_encoded_bytes().starts_with(b".")
                || PACKAGE_FOLDERS.iter().any(|it| name == *it);
            if kind.is_file() {
                files.push(folder.join(name));
            } else if kind.is_dir() && !is_skipped {
                folders.push(folder.join(name));
            }
        }
    }
    files
}
