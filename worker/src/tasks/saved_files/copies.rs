//! Saves files that a program rewrites faster than they can be uploaded, by uploading a local copy.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use store::{Entry, Locate, StoredFile, Tree};
use tempfile::TempDir;

use super::{SETTLED, SavedFiles};
use crate::host::procfs::OpenFiles;
use crate::tasks::run_folder::{Places, blocking};

/// Attempts at a copy in one save.
const COPY_ATTEMPTS: u32 = 3;
/// The log names a file that so many saves in a row have missed.
const MISSES_WORTH_TELLING: u32 = 5;

impl SavedFiles {
    /// Replaces the files that have changed during an earlier upload by copies, in the listing. Returns the folder with
    /// the copies.
    pub(super) async fn copy_rewritten(
        &mut self,
        tree: &mut Tree,
        places: &mut Places,
    ) -> Option<TempDir> {
        self.rewritten.retain(|name, _| {
            match (tree.entries.get(name), self.last.entries.get(name)) {
                (Some(Entry::File(file)), Some(Entry::File(stored))) => !file.is_same(stored),
                (entry, _) => matches!(entry, Some(Entry::File(_))),
            }
        });
        if self.rewritten.is_empty() {
            return None;
        }
        let folder =
            tempfile::Builder::new().prefix(".copies").tempdir_in(&self.layout.root).ok()?;

        for (index, (name, misses)) in self.rewritten.iter_mut().enumerate() {
            let original = places.locate(name);
            let copy = folder.path().join(index.to_string());
            let target = copy.clone();
            match blocking(move || copy_complete(&original, &target)).await {
                Ok(file) => {
                    *misses = 0;
                    tree.entries.insert(name.clone(), Entry::File(file));
                    places.set(name.clone(), copy);
                }
                Err(error) => {
                    *misses += 1;
                    if *misses == MISSES_WORTH_TELLING {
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
        let before = source.metadata()?;
        // Any write after this pause changes its time.
        std::thread::sleep(SETTLED);

        let mut target = File::create(copy)?;
        io::copy(&mut source, &mut target)?;
        let is_open = OpenFiles::of(|_, _| true).rewritten.contains(&(before.dev(), before.ino()));

        let file = StoredFile::of(&before);
        if !is_open && file.is_same(&StoredFile::of(&source.metadata()?)) {
            target.set_modified(file.modified())?;
            return Ok(file);
        }
    }
    fs::remove_file(copy)?;
    Err(io::Error::other(
        "it changes too often to be copied; write it under another name, then rename it",
    ))
}
