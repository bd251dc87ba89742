//! Data that other runs read, too: the outputs of steps, models, and objects of buckets. What a process changes in them
//! changes only for itself.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use nix::unistd::{AccessFlags, access};
use serde::{Deserialize, Serialize};

use super::start::copy_over;
use super::{ExecError, file_error, namespace};

/// Without an overlay, data are copied up to so many bytes and files.
const COPIED_MAX: (u64, u64) = (4 << 30, 100_000);
/// The same for data that the process cannot change anyway.
const COPIED_READ_ONLY_MAX: (u64, u64) = (64 << 20, 2_000);

/// The stored data of one process.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct StoredData {
    /// The channels among them.
    pub(crate) channels: BTreeSet<String>,
    /// Folders with outputs of steps that its arguments or variables name.
    pub(crate) named: Vec<PathBuf>,
    /// For what it changes.
    pub(crate) changes: PathBuf,
}

impl StoredData {
    /// Mounts an overlay on each folder, so that its path stays. Without one, a channel gets the path of a copy.
    pub(super) fn protect(
        &self,
        channels: &mut BTreeMap<String, PathBuf>,
    ) -> Result<(), ExecError> {
        let own = channels.iter_mut().filter(|(name, _)| self.channels.contains(*name));
        let mut named = self.named.clone();
        let mut all: Vec<(bool, &mut PathBuf)> = own.map(|(_, path)| (true, path)).collect();
        all.extend(named.iter_mut().filter(|path| path.exists()).map(|path| (false, path)));
        // A folder comes before what is in it.
        all.sort_by_cached_key(|(_, path)| folder_of(path).to_owned());
        let mut covered: Vec<PathBuf> = Vec::new();
        for (number, (is_channel, path)) in all.into_iter().enumerate() {
            let (folder, changes) =
                (folder_of(path).to_owned(), self.changes.join(number.to_string()));
            // The outputs of a pipeline may be beside the folder of the cluster, which must stay as it is.
            if covered.iter().any(|above| folder.starts_with(above)) || changes.starts_with(&*path)
            {
                continue;
            }
            // The programs of a project see it read-only.
            let is_writable = access(&folder, AccessFlags::W_OK).is_ok();
            let overlay = || namespace::overlay(&folder, &changes, &folder);
            let can_cover = is_writable && !changes.starts_with(&folder);
            let error = match can_cover.then(|| namespace::ensure().and_then(|()| overlay())) {
                Some(Ok(())) => {
                    covered.push(folder);
                    continue;
                }
                failed => failed.and_then(Result::err),
            };
            let mut room = if is_writable { COPIED_MAX } else { COPIED_READ_ONLY_MAX };
            let shown = path.display().to_string();
            let outcome = if is_channel && fits(path, &mut room) {
                *path = copy(path, &changes.join("copy")).map_err(file_error(path))?;
                "is copied for this run"
            } else if !is_writable
                || namespace::ensure().and_then(|()| namespace::protect(path)).is_ok()
            {
                "is read-only"
            } else {
                "is not protected: other runs see what this one changes there"
            };
            if let Some(error) = error {
                eprintln!("cluster: this host allows no overlay ({error}), so `{shown}` {outcome}");
            }
        }
        Ok(())
    }

    /// Whether a process has written to one of its overlays. `changes`: as in its [`StoredData`].
    pub(crate) fn was_changed(changes: &Path) -> bool {
        let entries = |folder: &Path| fs::read_dir(folder).into_iter().flatten().flatten();
        entries(changes).any(|one| entries(&namespace::upper(&one.path())).next().is_some())
    }
}

fn folder_of(path: &Path) -> &Path {
    path.parent().filter(|_| !path.is_dir()).unwrap_or(path)
}

/// Takes the bytes and files at a path from `room`.
fn fits(path: &Path, room: &mut (u64, u64)) -> bool {
    let Ok(found) = path.symlink_metadata() else { return false };
    let Some(left) = room.0.checked_sub(found.len()).zip(room.1.checked_sub(1)) else {
        return false;
    };
    *room = left;
    !found.is_dir()
        || fs::read_dir(path).is_ok_and(|all| all.flatten().all(|entry| fits(&entry.path(), room)))
}

/// Returns the path of the copy, which has the same name.
fn copy(from: &Path, folder: &Path) -> io::Result<PathBuf> {
    let to = folder.join(from.file_name().unwrap_or_default());
    fs::create_dir_all(folder)?;
    if from.is_dir() { copy_over(from, &to) } else { fs::copy(from, &to).map(drop) }?;
    Ok(to)
}
