//! The source folders of commands.
//!
//! ```text
//! source/WEEK/content/HASH          the content of files, which the commands of a week share
//! source/WEEK/folders/HASH.json     a folder, as a `Tree`
//! source/WEEK/PREFIX/content/HASH   while roles are on, those of one project: see `api/src/spec/prefix.rs`
//! source/WEEK/folders/PREFIXHASH.json
//! ```
//!
//! They are deleted by the week, so that nobody has to find out which files are still needed.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::SystemTime;

use api::spec::command::SourceId;

use crate::error::StoreError;
use crate::keys;
use crate::store::Store;
use crate::trees::tree::Tree;

/// Attempts to read files that are written meanwhile.
const ATTEMPTS_MAX: u32 = 5;
const WEEK_SECONDS: u64 = 7 * 24 * 3600;

fn this_week() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().map_or(0, |since| since.as_secs() / WEEK_SECONDS)
}

fn folder_key(id: &SourceId) -> String {
    format!("{}/folders/{}.json", keys::source(id.week), id.digest)
}

/// The beginnings of the keys that are needed to read a source folder.
pub fn keys_of_source(id: &SourceId) -> [String; 2] {
    let prefix = api::spec::prefix::split(&id.digest).0;
    [folder_key(id), keys::source_content(id.week, prefix) + "/"]
}

/// The same to save one now, for the project with this prefix.
pub fn keys_of_new_source(prefix: &str) -> [String; 2] {
    let week = this_week();
    [format!("{}/folders/{prefix}", keys::source(week)), keys::source_content(week, prefix) + "/"]
}

/// Copies a folder to the store. Files that are there already are not sent. `begin` is told the files that are sent,
/// with their sizes, and `sent` the size of each one that has arrived.
///
/// # Errors
/// Those of the store, and if a file cannot be read.
pub async fn save_source(
    store: &Store,
    root: &Path,
    mut tree: Tree,
    begin: impl FnOnce(&[(&str, u64)]),
    sent: &mut (dyn FnMut(u64) + Send),
) -> Result<SourceId, StoreError> {
    let week = this_week();
    let content = keys::source_content(week, &store.project_prefix);
    let found = store.list(&content).await?;
    let mut found: BTreeSet<String> = found.into_iter().map(|object| object.key).collect();
    tree.identify(root, &content).await?;
    let new = tree.files().filter(|(_, file)| !found.contains(&file.key));
    begin(&new.map(|(path, file)| (path.as_str(), file.bytes)).collect::<Vec<_>>());
    let mut last = String::new();
    for _ in 0..ATTEMPTS_MAX {
        let changed = tree.upload(store, root, |key| found.contains(key), sent).await?;
        if changed.is_empty() {
            let id =
                SourceId { week, digest: format!("{}{}", store.project_prefix, tree.digest()) };
            tree.write(store, &folder_key(&id)).await?;
            return Ok(id);
        }
        for path in changed {
            last.clone_from(&path);
            tree.entries.remove(&path);
            tree.add(root, &root.join(&path))?;
        }
        // Those without a key are the ones that have changed.
        found.extend(tree.files().map(|(_, file)| file.key.clone()));
        tree.identify(root, &content).await?;
    }
    let problem = "it changes while it is sent; list it in .clusterignore".to_owned();
    Err(StoreError::Host { path: root.join(last).display().to_string(), problem })
}

impl Tree {
    /// The files of a source folder.
    ///
    /// # Errors
    /// Those of the store.
    pub async fn of_source(store: &Store, id: &SourceId) -> Result<Self, StoreError> {
        Self::read(store, &folder_key(id)).await
    }
}

/// Makes `folder` contain a source folder. Other files in it stay.
///
/// # Errors
/// Those of the store, and if a file cannot be written.
pub async fn restore_source(store: &Store, id: &SourceId, folder: &Path) -> Result<(), StoreError> {
    Tree::of_source(store, id).await?.restore(store, folder, true).await
}

/// Deletes what is older than the last week, except the weeks in `needed`.
///
/// # Errors
/// Those of the store.
pub async fn delete_old_sources(store: &Store, needed: &BTreeSet<u64>) -> Result<(), StoreError> {
    let first = this_week().saturating_sub(1);
    let stays = move |key: &str| {
        keys::parse_source(key).is_none_or(|week| week >= first || needed.contains(&week))
    };
    store.delete_below(keys::SOURCES, stays).await.map(drop)
}

/// The largest folders of a list of files, at most three, with their sizes. Files at the top are named themselves.
pub fn largest(files: &[(&str, u64)]) -> Vec<(String, u64)> {
    let mut sizes = std::collections::BTreeMap::new();
    for (path, bytes) in files {
        let top =
            path.split_once('/').map_or((*path).to_owned(), |(folder, _)| format!("{folder}/"));
        *sizes.entry(top).or_insert(0) += bytes;
    }
    let mut sizes: Vec<(String, u64)> = sizes.into_iter().collect();
    sizes.sort_by_key(|(_, bytes)| std::cmp::Reverse(*bytes));
    sizes.truncate(3);
    sizes
}

#[cfg(test)]
mod tests {
    use super::*;

    fn run<T>(work: impl Future<Output = Result<T, StoreError>>) -> T {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        runtime.expect("a runtime").block_on(work).expect("no error")
    }

    #[test]
    fn only_what_changed_is_sent() {
        let folder = tempfile::tempdir().expect("a folder");
        let uri = format!("file://{}", folder.path().join("store").display());
        let store = Store::open(&Default::default(), &uri).expect("opens");
        let here = folder.path().join("here");
        std::fs::create_dir_all(here.join("data")).expect("created");
        let write =
            |name: &str, text: &str| std::fs::write(here.join(name), text).expect("written");
        write("train.py", "print(1)");
        write("data/a", "123");
        let send = || {
            let mut told = Vec::new();
            let tree = Tree::of_folder(&here).expect("read");
            let begin = |files: &[(&str, u64)]| told = largest(files);
            let id = run(save_source(&store, &here, tree, begin, &mut |_| ()));
            (id, told)
        };
        let (first, told) = send();
        assert_eq!(told, [("train.py".to_owned(), 8), ("data/".to_owned(), 3)]);
        write("train.py", "print(22)");
        let (second, told) = send();
        assert_eq!(told, [("train.py".to_owned(), 9)]);
        let there = folder.path().join("there");
        for (id, text) in [(first, "print(1)"), (second, "print(22)")] {
            run(restore_source(&store, &id, &there));
            assert_eq!(std::fs::read_to_string(there.join("train.py")).expect("read"), text);
            std::fs::write(there.join("written"), "stays").expect("written");
        }
        assert!(there.join("written").exists());
        run(delete_old_sources(&store, &BTreeSet::new()));
        assert!(!run(store.list(keys::SOURCES)).is_empty());
    }

    #[test]
    fn old_weeks_are_deleted_unless_they_are_needed() {
        let folder = tempfile::tempdir().expect("a folder");
        let uri = format!("file://{}", folder.path().display());
        let store = Store::open(&Default::default(), &uri).expect("opens");
        for week in [1, 2, this_week() - 1, this_week()] {
            run(store.put(&format!("{}/content/a", keys::source(week)), "a".into()));
        }
        run(delete_old_sources(&store, &BTreeSet::from([2])));
        let left = run(store.list(keys::SOURCES));
        let left: Vec<_> =
            left.iter().filter_map(|object| keys::parse_source(&object.key)).collect();
        assert_eq!(left, [2, this_week() - 1, this_week()]);
    }
}
