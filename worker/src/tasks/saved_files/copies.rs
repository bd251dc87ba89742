//! Saves files that a program rewrites faster than they can be uploaded, by uploading a local copy.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use store::{FileLocator, FileTree, StoredFile, TreeEntry};
use tempfile::TempDir;

use super::{SETTLE_TIME, SavedFiles};
use crate::host::procfs::OpenFiles;
use crate::tasks::run_folder::{FileLocations, run_blocking};

/// Attempts at a copy in one save.
const COPY_ATTEMPTS: u32 = 3;
/// A warning is logged after this many consecutive saves fail to copy a file.
const FAILURES_BEFORE_WARNING: u32 = 5;

impl SavedFiles {
    /// Points the listing at local copies of the files that changed during an earlier upload.
    /// Returns the folder with the copies.
    pub(super) async fn copy_rewritten(
        &mut self,
        tree: &mut FileTree,
        locations: &mut FileLocations,
    ) -> Option<TempDir> {
        self.unstable_files.retain(|name, _| {
            match (tree.entries.get(name), self.stored.entries.get(name)) {
                (Some(TreeEntry::File(file)), Some(TreeEntry::File(stored))) => {
                    !file.has_same_size_and_mtime(stored)
                }
                (entry, _) => matches!(entry, Some(TreeEntry::File(_))),
            }
        });
        if self.unstable_files.is_empty() {
            return None;
        }
        let folder =
            tempfile::Builder::new().prefix(".copies").tempdir_in(&self.layout.root).ok()?;

        for (index, (name, failure_count)) in self.unstable_files.iter_mut().enumerate() {
            let original = locations.locate(name);
            let copy = folder.path().join(index.to_string());
            let target = copy.clone();
            match run_blocking(move || copy_complete(&original, &target)).await {
                Ok(file) => {
                    *failure_count = 0;
                    tree.entries.insert(name.clone(), TreeEntry::File(file));
                    locations.set(name.clone(), copy);
                }
                Err(error) => {
                    *failure_count += 1;
                    if *failure_count == FAILURES_BEFORE_WARNING {
                        self.notes.add(format!("the newest `{name}` is not saved yet: {error}"));
                    }
                }
            }
        }
        Some(folder)
    }
}

/// Copies a version of the file that no process was writing.
fn copy_complete(original: &Path, copy: &Path) -> io::Result<StoredFile> {
    for _ in 0..COPY_ATTEMPTS {
        // An open file stays as it is if the program renames a new one over it.
        let mut source = File::open(original)?;
        let initial_metadata = source.metadata()?;
        // After this pause, any write changes the modification time.
        std::thread::sleep(SETTLE_TIME);

        let mut target = File::create(copy)?;
        io::copy(&mut source, &mut target)?;
        let is_open = OpenFiles::collect(|_, _| true)
            .rewritten
            .contains(&(initial_metadata.dev(), initial_metadata.ino()));

        let file = StoredFile::from_metadata(&initial_metadata);
        if !is_open && file.has_same_size_and_mtime(&StoredFile::from_metadata(&source.metadata()?))
        {
            target.set_modified(file.modified())?;
            return Ok(file);
        }
    }
    fs::remove_file(copy)?;
    Err(io::Error::other(
        "it changes too often to be copied; write it under another name, then rename it",
    ))
}
