//! Protects data shared between runs (step outputs, models and bucket objects), so that a process's
//! changes are visible only to itself.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use nix::unistd::{AccessFlags, access};
use serde::{Deserialize, Serialize};

use super::rerun::RerunFolders;
use super::start::copy_over;
use super::{ExecError, file_error, namespace};

/// Without an overlay, data is copied up to this limit of (bytes, files).
const COPY_LIMIT: (u64, u64) = (4 << 30, 100_000);
/// The copy limit for data that is read-only for the process anyway.
const READ_ONLY_COPY_LIMIT: (u64, u64) = (64 << 20, 2_000);

/// The shared data that one process reads from the cluster's store.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct StoredData {
    /// The names of the input channels (named datasets) that hold shared data.
    pub(crate) channels: BTreeSet<String>,
    /// Step output folders that the process's arguments or variables refer to.
    #[serde(rename = "named")]
    pub(crate) referenced_dirs: Vec<PathBuf>,
    /// Holds the process's private changes.
    #[serde(rename = "changes")]
    pub(crate) changes_dir: PathBuf,
    /// Set for a rerun in a copy of its code, which shares the user's other files.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) rerun: Option<RerunFolders>,
}

impl StoredData {
    /// Mounts an overlay on each folder, leaving its path unchanged. If that is not possible,
    /// redirects the channel to a copy.
    pub(super) fn protect(
        &self,
        channels: &mut BTreeMap<String, PathBuf>,
    ) -> Result<(), ExecError> {
        if let Some(rerun) = &self.rerun {
            rerun.enter().map_err(file_error(&rerun.user_folder))?;
        }

        let stored_channels = channels.iter_mut().filter(|(name, _)| self.channels.contains(*name));
        let mut referenced_dirs = self.referenced_dirs.clone();
        // Each target is (is a channel, path).
        let mut targets: Vec<(bool, &mut PathBuf)> =
            stored_channels.map(|(_, path)| (true, path)).collect();
        targets.extend(
            referenced_dirs.iter_mut().filter(|path| path.exists()).map(|path| (false, path)),
        );
        // Sort parents before their children.
        targets.sort_by_cached_key(|(_, path)| folder_of(path).to_owned());

        let mut overlaid_dirs: Vec<PathBuf> = Vec::new();
        for (number, (is_channel, path)) in targets.into_iter().enumerate() {
            let folder = folder_of(path).to_owned();
            let changes_dir = self.changes_dir.join(number.to_string());
            // Skip folders that an overlay already covers. Also skip a folder that contains the
            // changes folder, which happens when pipeline outputs sit next to the cluster's folder.
            if overlaid_dirs.iter().any(|ancestor| folder.starts_with(ancestor))
                || changes_dir.starts_with(&*path)
            {
                continue;
            }

            // For a process that runs in a project, the folder is already read-only.
            let is_writable = access(&folder, AccessFlags::W_OK).is_ok();
            let overlay = || namespace::overlay(&folder, &changes_dir, &folder);
            let can_overlay = is_writable && !changes_dir.starts_with(&folder);
            let error =
                match can_overlay.then(|| namespace::ensure_entered().and_then(|()| overlay())) {
                    Some(Ok(())) => {
                        overlaid_dirs.push(folder);
                        continue;
                    }
                    failure => failure.and_then(Result::err),
                };

            let mut budget = if is_writable { COPY_LIMIT } else { READ_ONLY_COPY_LIMIT };
            let display_path = path.display().to_string();
            let outcome = if is_channel && fits_in_budget(path, &mut budget) {
                *path = copy_into(path, &changes_dir.join("copy")).map_err(file_error(path))?;
                "is copied for this run"
            } else if !is_writable
                || namespace::ensure_entered()
                    .and_then(|()| namespace::make_read_only(path))
                    .is_ok()
            {
                "is read-only"
            } else {
                "is not protected: other runs see what this one changes there"
            };

            if let Some(error) = error {
                eprintln!(
                    "cluster: this host does not allow overlay mounts ({error}), so `{display_path}` {outcome}"
                );
            }
        }
        Ok(())
    }

    /// Returns whether a process wrote to any overlay under the `changes_dir` of its
    /// [`StoredData`].
    pub(crate) fn was_changed(changes_dir: &Path) -> bool {
        let entries = |folder: &Path| fs::read_dir(folder).into_iter().flatten().flatten();
        entries(changes_dir)
            .any(|entry| entries(&namespace::upper_dir(&entry.path())).next().is_some())
    }
}

fn folder_of(path: &Path) -> &Path {
    path.parent().filter(|_| !path.is_dir()).unwrap_or(path)
}

/// Subtracts the bytes and files under `path` from `budget`. Returns false if they exceed it.
fn fits_in_budget(path: &Path, budget: &mut (u64, u64)) -> bool {
    let Ok(metadata) = path.symlink_metadata() else { return false };
    let Some(remaining) = budget.0.checked_sub(metadata.len()).zip(budget.1.checked_sub(1)) else {
        return false;
    };
    *budget = remaining;
    !metadata.is_dir()
        || fs::read_dir(path).is_ok_and(|entries| {
            entries.flatten().all(|entry| fits_in_budget(&entry.path(), budget))
        })
}

/// Copies a file or folder into `folder` under the same name, and returns the new path.
fn copy_into(from: &Path, folder: &Path) -> io::Result<PathBuf> {
    let to = folder.join(from.file_name().unwrap_or_default());
    fs::create_dir_all(folder)?;
    if from.is_dir() { copy_over(from, &to) } else { fs::copy(from, &to).map(drop) }?;
    Ok(to)
}
