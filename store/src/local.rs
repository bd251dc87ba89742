//! Opens a local folder as an object store, and cleans up after killed writers.
//!
//! `object_store` writes each object to a staging file `<name>#<n>`, which is never listed, and
//! then renames it. A killed writer leaves this file behind. The file is removed once the job has
//! restarted in a newer generation, or once it is too old to still have a writer.

use std::ffi::OsStr;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use api::Generation;
use object_store::ObjectStore;
use object_store::local::LocalFileSystem;

use crate::error::{StoreError, StoreLocation};

/// A staging file unchanged for this long is abandoned, since writing an object takes minutes at
/// most.
const MAX_STAGING_AGE: Duration = Duration::from_secs(3600);
/// The store has no folders deeper than this.
const MAX_FOLDER_DEPTH: usize = 8;

/// Opens a folder, creating it if necessary. Returns the store and the folder's canonical path.
pub(crate) fn open(uri: &str, path: &Path) -> Result<(Arc<dyn ObjectStore>, PathBuf), StoreError> {
    if !path.is_absolute() {
        let problem = "expected an absolute path, as in `file:///var/lib/cohort/store`".to_owned();
        return Err(StoreError::Uri { uri: uri.to_owned(), problem });
    }

    let to_store_error = |error: io::Error| match error.kind() {
        io::ErrorKind::PermissionDenied | io::ErrorKind::ReadOnlyFilesystem => StoreError::Denied {
            location: StoreLocation::Folder(path.to_owned()),
            code: error.to_string(),
        },
        io::ErrorKind::AlreadyExists | io::ErrorKind::NotADirectory => {
            let problem = "it is a file, expected a folder".to_owned();
            StoreError::Uri { uri: uri.to_owned(), problem }
        }
        _ => StoreError::from_local_io(path, &error),
    };

    std::fs::create_dir_all(path).map_err(to_store_error)?;
    let path = std::fs::canonicalize(path).map_err(to_store_error)?;
    let inner = LocalFileSystem::new_with_prefix(&path)
        .map_err(|error| StoreError::Uri { uri: uri.to_owned(), problem: error.to_string() })?
        .with_fsync(true);
    Ok((Arc::new(inner), path))
}

/// Returns whether `name` is a staging file name.
fn is_staging(name: &OsStr) -> bool {
    let Some((_, suffix)) = name.to_str().and_then(|name| name.split_once('#')) else {
        return false;
    };
    !suffix.is_empty() && suffix.bytes().all(|b| b.is_ascii_digit())
}

/// Removes staging files below `folder` that have not changed for an hour.
pub(crate) fn remove_old_staging_files(folder: &Path) {
    // Users name the objects in buckets, so a file such as `run#1` there is their data.
    let user_buckets = folder.join("buckets");
    remove_staging_files(folder, MAX_FOLDER_DEPTH, &|path| {
        if path.starts_with(&user_buckets) {
            return false;
        }

        let modified = path.metadata().and_then(|meta| meta.modified());
        modified.is_ok_and(|time| time.elapsed().is_ok_and(|age| age > MAX_STAGING_AGE))
    });
}

/// Removes the staging files of generations (launches of the job) before `generation` from the
/// job's checkpoint folders. Any process that is still writing them has been replaced.
pub fn remove_superseded_staging_files(checkpoints: &Path, generation: Generation) {
    // Search two levels: `checkpoints`, and its subfolders `STEP-gGENERATION`.
    remove_staging_files(checkpoints, 2, &|path| {
        let folder = path.parent().and_then(Path::file_name).and_then(OsStr::to_str);
        let step_and_generation = folder.and_then(|folder| folder.split_once("-g"));
        step_and_generation.is_some_and(|(_, number)| {
            number.parse().is_ok_and(|number: u64| number < generation.0)
        })
    });
}

/// Removes a folder and its staging files after its objects were deleted. A folder that contains
/// other files is kept.
pub(crate) fn remove_leftovers(folder: &Path) {
    remove_staging_files(folder, 1, &|_| true);
    // Ignore errors: the folder may hold other files, or another process may have removed it.
    let _ = std::fs::remove_dir(folder);
}

/// Recursively removes `folder` and its subfolders, except those that contain files.
pub(crate) fn prune_empty_folders(folder: &Path) {
    for entry in std::fs::read_dir(folder).into_iter().flatten().flatten() {
        if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            prune_empty_folders(&entry.path());
        }
    }
    // This fails, as intended, if the folder is not empty.
    let _ = std::fs::remove_dir(folder);
}

/// Returns the sorted names of the subfolders of `folder`, or nothing if it does not exist.
pub fn subfolders(folder: &Path) -> Result<Vec<String>, StoreError> {
    let to_store_error = |error: io::Error| StoreError::from_local_io(folder, &error);
    let entries = match std::fs::read_dir(folder) {
        Ok(entries) => entries,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        Err(error) => return Err(to_store_error(error)),
    };

    let mut names = Vec::new();
    for entry in entries {
        let entry = entry.map_err(to_store_error)?;
        // `file_type` fails if the entry was removed after it was listed.
        let is_folder = entry.file_type().is_ok_and(|kind| kind.is_dir());
        // All names in the store are UTF-8.
        names.extend(entry.file_name().into_string().ok().filter(|_| is_folder));
    }

    names.sort();
    Ok(names)
}

/// Removes stale staging files. Failures are harmless, because staging files are never listed.
fn remove_staging_files(folder: &Path, max_depth: usize, is_stale: &dyn Fn(&Path) -> bool) {
    let Ok(entries) = std::fs::read_dir(folder) else { return };
    for entry in entries.flatten() {
        let Ok(kind) = entry.file_type() else { continue };
        let path = entry.path();
        if kind.is_dir() && max_depth > 1 {
            remove_staging_files(&path, max_depth - 1, is_stale);
        } else if kind.is_file() && is_staging(&entry.file_name()) && is_stale(&path) {
            match std::fs::remove_file(&path) {
                Ok(()) => {
                    tracing::info!(path = %path.display(), "removed a file left by a killed writer")
                }
                Err(error) => tracing::warn!(path = %path.display(), %error, "cannot remove"),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::fs::File;
    use std::time::SystemTime;

    use super::*;

    #[test]
    fn a_user_object_named_like_a_staging_file_is_kept() {
        let store = tempfile::tempdir().expect("a folder");
        let bucket = store.path().join("buckets/results");
        std::fs::create_dir_all(&bucket).expect("created");
        let object = bucket.join("run#1");
        let old_time = SystemTime::now() - 2 * MAX_STAGING_AGE;
        File::create(&object).expect("created").set_modified(old_time).expect("set");

        remove_old_staging_files(store.path());

        assert!(object.exists());
    }

    #[test]
    fn only_staging_files_without_a_writer_are_removed() {
        let folder = tempfile::tempdir().expect("a folder");
        let checkpoints = folder.path().join("jobs/a/checkpoints");
        let create_file = |name: &str| {
            let path = checkpoints.join(name);
            std::fs::create_dir_all(path.parent().expect("a parent")).expect("made");
            File::create(&path).expect("made");
            path
        };
        let object = create_file("000000000001-g1/rank-00000-ab.safetensors");
        let superseded_file = create_file("000000000001-g1/rank-00000-ab.safetensors#1");
        let current_file = create_file("000000000002-g2/manifest.json#12");
        let non_staging_file = create_file("000000000001-g1/notes#draft");

        remove_superseded_staging_files(&checkpoints, Generation(2));
        assert!(object.exists() && current_file.exists() && non_staging_file.exists());
        assert!(!superseded_file.exists());

        remove_old_staging_files(folder.path());
        assert!(current_file.exists(), "just written");

        let old_time = SystemTime::now() - 2 * MAX_STAGING_AGE;
        File::options()
            .write(true)
            .open(&current_file)
            .expect("opens")
            .set_modified(old_time)
            .expect("set");
        remove_old_staging_files(folder.path());
        assert!(!current_file.exists() && object.exists());
    }
}
