//! Adds the other files of the user's folder to a rerun's copy of the code.
//!
//! Most get a link, and the worker keeps a write to a link private to the process. The rerun writes
//! the files that its original wrote, and all of those have changed since the original was
//! submitted. Such newer files are copied, so that the processes on a host share them.

use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::time::SystemTime;
use std::{fs, io};

use store::secrets::may_be_secret;

/// Files that mark a build cache, a virtual environment or a cluster's folder.
const TOOL_FOLDER_MARKERS: [&str; 4] =
    ["CACHEDIR.TAG", "pyvenv.cfg", "cluster.lock", "records.lock"];

/// The folder in which the original ran.
pub(super) struct UserFolder<'a> {
    pub(super) root: &'a Path,
    /// When the original was submitted.
    pub(super) cutoff: SystemTime,
    /// The store's resolved path, if it is a folder. It must not be copied into itself.
    pub(super) store_folder: Option<PathBuf>,
}

impl UserFolder<'_> {
    /// Adds links in `copy` to the entries that it lacks, except for newer files. Returns the
    /// relative paths of those, for [`Self::copy_files`].
    pub(super) fn link_older_files(&self, copy: &Path) -> io::Result<Vec<PathBuf>> {
        let mut newer_files = Vec::new();
        let mut subfolders = vec![PathBuf::new()];
        while let Some(subfolder) = subfolders.pop() {
            for entry in self.root.join(&subfolder).read_dir().into_iter().flatten().flatten() {
                let name = subfolder.join(entry.file_name());
                let (path, link) = (entry.path(), copy.join(&name));
                if entry.file_name() == "__pycache__" || link.is_file() {
                    continue;
                }

                if link.is_dir() {
                    subfolders.push(name);
                } else if !self.has_newer_file(&path) {
                    symlink(&path, &link)?;
                } else if path.is_dir() {
                    fs::create_dir(&link)?;
                    subfolders.push(name);
                } else {
                    newer_files.push(name);
                }
            }
        }
        newer_files.sort();
        Ok(newer_files)
    }

    /// Returns the total size of the files with these relative paths.
    pub(super) fn total_bytes(&self, names: &[PathBuf]) -> u64 {
        let sizes = names.iter().filter_map(|name| self.root.join(name).metadata().ok());
        sizes.map(|metadata| metadata.len()).sum()
    }

    /// Copies files into `copy`. They keep their modification times, by which a program may choose
    /// among them.
    pub(super) fn copy_files(&self, names: &[PathBuf], copy: &Path) -> io::Result<()> {
        for name in names {
            let mut source = match fs::File::open(self.root.join(name)) {
                // Another run has deleted the file since it was listed.
                Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                source => source?,
            };
            let metadata = source.metadata()?;
            let mut destination = fs::File::create_new(copy.join(name))?;
            io::copy(&mut source, &mut destination)?;
            destination.set_permissions(metadata.permissions())?;
            destination.set_modified(metadata.modified()?)?;
        }
        Ok(())
    }

    /// Returns whether `path` is or contains a file that changed after the cutoff. Hidden entries,
    /// tools' folders and links to folders are not examined. Likely secrets do not count, because
    /// copies go to the store.
    fn has_newer_file(&self, path: &Path) -> bool {
        if path.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(b".")) {
            return false;
        }
        let Ok(metadata) = path.metadata() else { return false };
        if !metadata.is_dir() {
            return metadata.is_file()
                && metadata.modified().is_ok_and(|time| time > self.cutoff)
                && !may_be_secret(self.root, path);
        }

        let is_store = path.canonicalize().is_ok_and(|it| Some(it) == self.store_folder);
        if is_tool_folder(path) || is_store || path.is_symlink() {
            return false;
        }
        let mut entries = path.read_dir().into_iter().flatten().flatten();
        entries.any(|entry| self.has_newer_file(&entry.path()))
    }
}

pub(super) fn is_tool_folder(path: &Path) -> bool {
    TOOL_FOLDER_MARKERS.iter().any(|marker| path.join(marker).exists())
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn a_rerun_reads_all_files_and_cannot_overwrite_newer_ones() -> io::Result<()> {
        let (root, copy) = (tempfile::tempdir()?, tempfile::tempdir()?);
        let (root, copy) = (root.path(), copy.path());
        let time = |seconds: u64| SystemTime::UNIX_EPOCH + Duration::from_secs(seconds);
        fs::create_dir(root.join("data"))?;
        fs::create_dir(root.join("store"))?;
        let files = [
            ("data/old.csv", 1),
            ("data/new.csv", 3),
            ("result.csv", 3),
            ("secrets.yaml", 3),
            ("store/object.csv", 3),
        ];
        for (name, seconds) in files {
            fs::write(root.join(name), "mine")?;
            fs::File::options().write(true).open(root.join(name))?.set_modified(time(seconds))?;
        }

        let store_folder = Some(root.join("store").canonicalize()?);
        let folder = UserFolder { root, cutoff: time(2), store_folder };
        let newer_files = folder.link_older_files(copy)?;
        assert_eq!(newer_files, ["data/new.csv", "result.csv"].map(PathBuf::from));
        assert_eq!(folder.total_bytes(&newer_files), 8);
        folder.copy_files(&newer_files, copy)?;

        for (name, seconds) in files {
            assert_eq!(fs::read_to_string(copy.join(name))?, "mine");
            assert_eq!(copy.join(name).metadata()?.modified()?, time(seconds));
        }
        for name in &newer_files {
            fs::write(copy.join(name), "rerun")?;
            assert_eq!(fs::read_to_string(root.join(name))?, "mine");
        }
        Ok(())
    }
}
