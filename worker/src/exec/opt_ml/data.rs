//! Provides the data channels in `/opt/ml`. SageMaker copies them to each instance. Cohort copies
//! small channels and mounts large ones, so that a job starts immediately and needs no extra disk
//! space.

use std::collections::BTreeSet;
use std::fs::{self, File, Metadata};
use std::io;
use std::path::{Path, PathBuf};

use super::mounts::OverlayMount;
use crate::exec::channels::{FileOrder, MAX_COPIED_BYTES, MAX_COPIED_FILES};

/// The search for symlinks gives up if none of the first this many files is a symlink. Datasets
/// made of symlinks (git-annex, the Hugging Face cache) reveal a symlink well before that.
const MAX_FILES_BEFORE_SYMLINK: usize = 10_000;

/// An input channel as provided to one process.
pub(super) struct DataChannel<'a> {
    /// A file or a folder.
    pub(super) source: &'a Path,
    /// The folder where the process sees the data.
    pub(super) destination: PathBuf,
    /// Holds this process's private files for the channel.
    pub(super) changes_dir: PathBuf,
    pub(super) order: FileOrder,
    /// Whether to copy a folder of any size if it has symlinks to files outside it.
    pub(super) copies_escaping_links: bool,
}

/// Files and folders, by their relative paths. Links are followed.
type Entries = Vec<(PathBuf, Metadata)>;

impl DataChannel<'_> {
    /// Returns the folder that contains the data.
    fn root(&self) -> &Path {
        self.source.parent().filter(|_| !self.source.is_dir()).unwrap_or(self.source)
    }

    /// Lists the channel recursively in sorted order. Fails if it has more than `limit` entries.
    fn list_entries(&self, limit: usize) -> io::Result<Entries> {
        let root = self.root();
        let mut entries = Entries::new();
        let mut pending = vec![self.source.to_owned()];
        while let Some(path) = pending.pop() {
            let add_path_to_error = |error: io::Error| {
                io::Error::new(error.kind(), format!("`{}`: {error}", path.display()))
            };
            let metadata = fs::metadata(&path).map_err(add_path_to_error)?;
            if metadata.is_dir() {
                let children = store::nfs::read_dir(&path).map_err(add_path_to_error)?.take(limit);
                let children = children.map(|entry| entry.map(|entry| entry.path()));
                pending.extend(children.collect::<io::Result<BTreeSet<_>>>()?.into_iter().rev());
            }

            entries.push((path.strip_prefix(root).unwrap_or(&path).to_owned(), metadata));
            if entries.len() + pending.len() > limit {
                return Err(io::Error::other("too many files"));
            }
        }
        Ok(entries)
    }

    /// Splits entries into this process's shard and the rest.
    fn split_by_shard(&self, mut entries: Entries) -> (Entries, Entries) {
        if self.order.shard.is_none() {
            return (entries, Entries::new());
        }

        entries.retain(|(_, metadata)| !metadata.is_dir());
        let own_positions = BTreeSet::from_iter(self.order.positions(entries.len(), 0));
        let mut positions = 0..;
        entries.into_iter().partition(|_| {
            positions.next().is_some_and(|position| own_positions.contains(&position))
        })
    }

    /// Returns the paths of all files, including those of other shards, in sorted order.
    pub(super) fn list_files(&self) -> io::Result<Vec<PathBuf>> {
        let root = self.root();
        let entries = self.list_entries(usize::MAX)?.into_iter();
        let files = entries.filter(|(_, metadata)| !metadata.is_dir());
        Ok(files.map(|(path, _)| root.join(path)).collect())
    }

    /// Copies the data, or returns the overlay to mount instead.
    pub(super) fn copy_or_plan_mount(self, must_copy: bool) -> io::Result<Option<OverlayMount>> {
        fs::create_dir_all(&self.destination)?;
        let root = self.root();
        let is_folder = self.source.is_dir();
        let overlay_of = |source: &Path| {
            OverlayMount::new(source, self.destination.clone(), self.changes_dir.clone())
        };
        let whole_folder_overlay = || {
            let retargeted_links = find_escaping_links(root);
            if self.copies_escaping_links && !retargeted_links.is_empty() {
                let entries = self.list_entries(usize::MAX)?;
                let paths = Vec::from_iter(entries.into_iter().map(|(path, _)| path));
                return copy_entries(root, &paths, &self.destination).map(|()| None);
            }
            Ok(Some(OverlayMount { retargeted_links, ..overlay_of(root) }))
        };

        let can_mount_whole = is_folder && self.order.shard.is_none() && !must_copy;
        let (shard_entries, other_entries) =
            match self.list_entries(if can_mount_whole { MAX_COPIED_FILES } else { usize::MAX }) {
                // The folder has too many files to copy, or some are unreadable. Mount it either
                // way, since the job may not need the unreadable ones.
                Err(_) if can_mount_whole => return whole_folder_overlay(),
                entries => self.split_by_shard(entries?),
            };

        let file_sizes = shard_entries
            .iter()
            .filter(|(_, metadata)| metadata.is_file())
            .map(|(_, metadata)| metadata.len());
        let is_small =
            shard_entries.len() <= MAX_COPIED_FILES && file_sizes.sum::<u64>() <= MAX_COPIED_BYTES;
        let has_no_special_files =
            shard_entries.iter().all(|(_, metadata)| metadata.is_file() || metadata.is_dir());
        let is_readable =
            || shard_entries.iter().all(|(path, _)| File::open(root.join(path)).is_ok());
        let to_paths = |entry_list: &Entries| {
            entry_list.iter().map(|(path, _)| path.clone()).collect::<Vec<_>>()
        };
        let files = to_paths(&shard_entries);

        if must_copy || is_small && has_no_special_files && is_readable() {
            return copy_entries(root, &files, &self.destination).map(|()| None);
        }
        if can_mount_whole {
            return whole_folder_overlay();
        }
        if is_folder {
            let hidden_paths = paths_to_hide(&files, &to_paths(&other_entries));
            return Ok(Some(OverlayMount {
                hidden_paths,
                visible_files: Some(files),
                ..overlay_of(root)
            }));
        }

        // The source is a single large file. An overlay needs a folder, so hard-link the file into
        // an empty one.
        let folder = self.changes_dir.join("lower");
        fs::create_dir_all(&folder)?;
        let name = self.source.file_name().unwrap_or_default();
        match fs::hard_link(self.source.canonicalize()?, folder.join(name)) {
            Ok(()) => Ok(Some(overlay_of(&folder))),
            Err(_) => copy_entries(root, &files, &self.destination).map(|()| None),
        }
    }
}

/// Copies `paths`, which are relative to `root`, into `destination`.
pub(super) fn copy_entries(root: &Path, paths: &[PathBuf], destination: &Path) -> io::Result<()> {
    for path in paths {
        let source = root.join(path);
        let destination = destination.join(path);
        let metadata = fs::metadata(&source)?;
        if metadata.is_dir() {
            fs::create_dir_all(destination)?;
            continue;
        }

        fs::create_dir_all(destination.parent().unwrap_or(&destination))?;
        // The file may already exist if the folder is also an output.
        let _ = fs::remove_file(&destination);
        fs::copy(source, &destination)?;
        // Dataset caches depend on the modification time.
        let _ = File::open(destination).and_then(|file| file.set_modified(metadata.modified()?));
    }
    Ok(())
}

/// Returns the files of other shards. A folder that holds only such files is returned instead of
/// its contents.
fn paths_to_hide(shard_files: &[PathBuf], other_files: &[PathBuf]) -> BTreeSet<PathBuf> {
    let needed_paths: BTreeSet<&Path> =
        shard_files.iter().flat_map(|path| path.ancestors()).collect();
    let topmost_unneeded = |path: &PathBuf| {
        path.ancestors()
            .take_while(|ancestor| !needed_paths.contains(ancestor))
            .last()
            .map(Path::to_owned)
    };
    other_files.iter().filter_map(topmost_unneeded).collect()
}

/// Returns the symlinks that leave `root` through `..`, with their absolute targets. Such links
/// would break when the folder is mounted elsewhere.
fn find_escaping_links(root: &Path) -> Vec<(PathBuf, PathBuf)> {
    let Ok(root) = root.canonicalize() else { return Vec::new() };

    let mut links = Vec::new();
    let mut pending = vec![root.clone()];
    let mut remaining_files = MAX_FILES_BEFORE_SYMLINK;
    while let Some(folder) = pending.pop() {
        for entry in fs::read_dir(folder).into_iter().flatten().flatten() {
            let (path, Ok(file_type)) = (entry.path(), entry.file_type()) else { continue };
            remaining_files = if file_type.is_symlink() { usize::MAX } else { remaining_files - 1 };
            if remaining_files == 0 {
                return links;
            } else if file_type.is_dir() {
                pending.push(path);
            } else if file_type.is_symlink()
                && fs::read_link(&path).is_ok_and(|target| target.starts_with(".."))
                && let Ok(target) = path.canonicalize()
                && !target.starts_with(&root)
                && let Ok(link) = path.strip_prefix(&root)
            {
                links.push((link.to_owned(), target));
            }
        }
    }
    links
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shard_hides_files_and_folders_of_other_shards() {
        let paths = |text: &str| text.split(' ').map(PathBuf::from).collect::<Vec<_>>();
        let hidden_paths = paths_to_hide(&paths("a/1 c"), &paths("a/2 a/x/3 b/4 b/5 d"));
        assert_eq!(Vec::from_iter(hidden_paths), paths("a/2 a/x b d"));
    }
}
