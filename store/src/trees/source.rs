//! Stores the source code folders that users submit with their commands.
//!
//! ```text
//! source/WEEK/content/HASH              file contents, shared by all commands of that week
//! source/WEEK/folders/HASH.json         a folder's listing, as a `Tree`
//! source/WEEK/PREFIX/content/HASH       one project's contents, if roles are enabled
//! source/WEEK/folders/PREFIXHASH.json   one project's folder (see `api/src/spec/prefix.rs`)
//! ```
//!
//! Sources are deleted a week at a time, which avoids tracking which files are still needed.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::SystemTime;

use api::spec::command::SourceId;

use crate::error::StoreError;
use crate::keys;
use crate::store::Store;
use crate::trees::tree::FileTree;

/// Attempts to upload files that change while they are being read.
const MAX_UPLOAD_ATTEMPTS: u32 = 5;
const WEEK_SECONDS: u64 = 7 * 24 * 3600;

fn current_week() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().map_or(0, |since| since.as_secs() / WEEK_SECONDS)
}

fn folder_key(id: &SourceId) -> String {
    format!("{}/folders/{}.json", keys::source(id.week), id.digest)
}

/// Returns the key prefixes needed to read a source folder.
pub fn source_read_prefixes(id: &SourceId) -> [String; 2] {
    let prefix = api::spec::prefix::split(&id.digest).0;
    [folder_key(id), keys::source_content(id.week, prefix) + "/"]
}

/// Returns the key prefixes needed to save a source folder now, for the project with this `prefix`.
pub fn source_write_prefixes(prefix: &str) -> [String; 2] {
    let week = current_week();
    [format!("{}/folders/{prefix}", keys::source(week)), keys::source_content(week, prefix) + "/"]
}

/// Uploads a folder, skipping files that the store already has. `on_start` receives the files to
/// upload and their sizes. `on_progress` receives the size of each uploaded file.
///
/// # Errors
/// Fails on a store error, or if a file cannot be read.
pub async fn save_source(
    store: &Store,
    root: &Path,
    mut tree: FileTree,
    on_start: impl FnOnce(&[(&str, u64)]),
    on_progress: &mut (dyn FnMut(u64) + Send),
) -> Result<SourceId, StoreError> {
    let week = current_week();
    let content_prefix = keys::source_content(week, &store.project_prefix);
    let objects = store.list(&content_prefix).await?;
    let mut existing_keys: BTreeSet<String> =
        objects.into_iter().map(|object| object.key).collect();

    tree.compute_keys(root, &content_prefix).await?;
    let new_files = tree.files().filter(|(_, file)| !existing_keys.contains(&file.key));
    on_start(&new_files.map(|(path, file)| (path.as_str(), file.bytes)).collect::<Vec<_>>());

    let mut last_changed_path = String::new();
    for _ in 0..MAX_UPLOAD_ATTEMPTS {
        let changed_paths =
            tree.upload(store, root, |key| existing_keys.contains(key), on_progress).await?;
        if changed_paths.is_empty() {
            let id =
                SourceId { week, digest: format!("{}{}", store.project_prefix, tree.digest()) };
            tree.write(store, &folder_key(&id)).await?;
            return Ok(id);
        }

        for path in changed_paths {
            last_changed_path.clone_from(&path);
            tree.entries.remove(&path);
            tree.add_path(root, &root.join(&path))?;
        }
        // Only the changed files have no key yet. All others have been uploaded.
        existing_keys.extend(tree.files().map(|(_, file)| file.key.clone()));
        tree.compute_keys(root, &content_prefix).await?;
    }

    let problem = "it changed during the upload; add it to .clusterignore".to_owned();
    Err(StoreError::Host { path: root.join(last_changed_path).display().to_string(), problem })
}

impl FileTree {
    /// Loads the file tree of a source folder.
    ///
    /// # Errors
    /// Fails if the store cannot be read.
    pub async fn load_source(store: &Store, id: &SourceId) -> Result<Self, StoreError> {
        Self::read(store, &folder_key(id)).await
    }
}

/// Downloads a source folder into `folder`, leaving other files there in place.
///
/// # Errors
/// Fails on a store error, or if a file cannot be written.
pub async fn restore_source(store: &Store, id: &SourceId, folder: &Path) -> Result<(), StoreError> {
    FileTree::load_source(store, id).await?.restore(store, folder, true).await
}

/// Deletes sources from before last week, except `weeks_in_use`.
///
/// # Errors
/// Fails on a store error.
pub async fn delete_old_sources(
    store: &Store,
    weeks_in_use: &BTreeSet<u64>,
) -> Result<(), StoreError> {
    let oldest_retained_week = current_week().saturating_sub(1);
    let should_keep = move |key: &str| {
        keys::parse_source_week(key)
            .is_none_or(|week| week >= oldest_retained_week || weeks_in_use.contains(&week))
    };
    store.delete_prefix(keys::SOURCES_FOLDER, should_keep).await.map(drop)
}

/// Returns the three largest top-level folders or files, with their sizes.
pub fn largest_folders(files: &[(&str, u64)]) -> Vec<(String, u64)> {
    let mut sizes = std::collections::BTreeMap::new();
    for (path, bytes) in files {
        let top_level_name =
            path.split_once('/').map_or((*path).to_owned(), |(folder, _)| format!("{folder}/"));
        *sizes.entry(top_level_name).or_insert(0) += bytes;
    }

    let mut sizes: Vec<(String, u64)> = sizes.into_iter().collect();
    sizes.sort_by_key(|(_, bytes)| std::cmp::Reverse(*bytes));
    sizes.truncate(3);
    sizes
}

#[cfg(test)]
mod tests {
    use super::*;

    fn block_on<T>(work: impl Future<Output = Result<T, StoreError>>) -> T {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        runtime.expect("a runtime").block_on(work).expect("no error")
    }

    #[test]
    fn only_changed_files_are_uploaded() {
        let folder = tempfile::tempdir().expect("a folder");
        let uri = format!("file://{}", folder.path().join("store").display());
        let store = Store::open(&Default::default(), &uri).expect("opens");
        let source_folder = folder.path().join("here");
        std::fs::create_dir_all(source_folder.join("data")).expect("created");
        let write = |name: &str, text: &str| {
            std::fs::write(source_folder.join(name), text).expect("written")
        };
        write("train.py", "print(1)");
        write("data/a", "123");

        let upload = || {
            let mut reported_sizes = Vec::new();
            let tree = FileTree::scan_folder(&source_folder).expect("read");
            let on_start = |files: &[(&str, u64)]| reported_sizes = largest_folders(files);
            let id = block_on(save_source(&store, &source_folder, tree, on_start, &mut |_| ()));
            (id, reported_sizes)
        };

        let (first, reported_sizes) = upload();
        assert_eq!(reported_sizes, [("train.py".to_owned(), 8), ("data/".to_owned(), 3)]);

        write("train.py", "print(22)");
        let (second, reported_sizes) = upload();
        assert_eq!(reported_sizes, [("train.py".to_owned(), 9)]);

        let restore_folder = folder.path().join("there");
        for (id, text) in [(first, "print(1)"), (second, "print(22)")] {
            block_on(restore_source(&store, &id, &restore_folder));
            assert_eq!(
                std::fs::read_to_string(restore_folder.join("train.py")).expect("read"),
                text
            );
            std::fs::write(restore_folder.join("written"), "stays").expect("written");
        }
        assert!(restore_folder.join("written").exists());

        block_on(delete_old_sources(&store, &BTreeSet::new()));
        assert!(!block_on(store.list(keys::SOURCES_FOLDER)).is_empty());
    }

    #[test]
    fn old_weeks_are_deleted_unless_they_are_needed() {
        let folder = tempfile::tempdir().expect("a folder");
        let uri = format!("file://{}", folder.path().display());
        let store = Store::open(&Default::default(), &uri).expect("opens");
        for week in [1, 2, current_week() - 1, current_week()] {
            block_on(store.put(&format!("{}/content/a", keys::source(week)), "a".into()));
        }

        block_on(delete_old_sources(&store, &BTreeSet::from([2])));
        let objects = block_on(store.list(keys::SOURCES_FOLDER));
        let remaining_weeks: Vec<_> =
            objects.iter().filter_map(|object| keys::parse_source_week(&object.key)).collect();
        assert_eq!(remaining_weeks, [2, current_week() - 1, current_week()]);
    }
}
