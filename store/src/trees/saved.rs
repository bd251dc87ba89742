//! The files saved by a command (a workload that runs user code). See
//! `worker/src/tasks/saved_files.rs`.
//!
//! Each host writes its own file tree. When the command restarts as a new generation, the first
//! host merges these trees into the *base* that all hosts start from.

use std::collections::{BTreeMap, BTreeSet};

use api::spec::buckets::{SAVED_CHECKPOINTS, SAVED_MODEL, SAVED_OUTPUT};
use api::spec::command::SourceId;
use api::{Generation, Name};
use futures::{FutureExt, StreamExt, TryStreamExt, stream};

use super::conflicts::conflict_copy;
use crate::store::ObjectInfo;
use crate::{FileTree, Store, StoreError, TreeEntry, keys};

/// The file in which a processing job can leave an exit message.
pub const EXIT_MESSAGE_FILE: &str = "message";

/// Number of files copied concurrently.
const COPY_CONCURRENCY: usize = 8;

impl FileTree {
    /// Copies these saved files to another command, as if its `generation` had saved them.
    ///
    /// # Errors
    /// Fails on a store error or a corrupt file.
    pub async fn copy_saved(
        mut self,
        store: &Store,
        command: &Name,
        generation: Generation,
        on_progress: &(dyn Fn(u64) + Sync),
    ) -> Result<(), StoreError> {
        let folder = format!("{}/{generation}/adopted", keys::files_content(command));
        let mut originals = BTreeMap::new();
        for entry in self.entries.values_mut() {
            if let TreeEntry::File(file) = entry {
                let key = format!("{folder}/{}", file.hash());
                originals.insert(key.clone(), file.clone());
                file.key = key;
            }
        }

        let mut copies = Vec::new();
        for (key, original) in &originals {
            copies.push(
                store.copy_verified(&original.key, key, original.hash(), on_progress).boxed(),
            );
        }
        stream::iter(copies).buffer_unordered(COPY_CONCURRENCY).boxed().try_collect::<()>().await?;

        self.write(store, &keys::base_files_tree(command, generation)).await
    }

    /// Loads everything that a command has saved so far.
    ///
    /// # Errors
    /// Fails if the store cannot be read.
    pub async fn load_saved(store: &Store, command: &Name) -> Result<Self, StoreError> {
        loop {
            let trees = store.list(&keys::files_trees(command)).await?;
            if let Some(tree) = load_latest(store, command, &trees, Generation(u64::MAX)).await? {
                return Ok(tree);
            }
        }
    }

    /// Returns the tree that a generation starts from. The first host to call this writes it, so
    /// that all hosts agree and hosts of earlier generations notice that they are superseded.
    /// `checkpoints` provides initial checkpoints if nothing has been saved yet.
    ///
    /// # Errors
    /// Fails on a store error.
    pub async fn load_or_create_base(
        store: &Store,
        command: &Name,
        generation: Generation,
        checkpoints: Option<&SourceId>,
    ) -> Result<Self, StoreError> {
        let base_key = keys::base_files_tree(command, generation);
        loop {
            let trees = store.list(&keys::files_trees(command)).await?;
            if trees.iter().any(|tree| tree.key == base_key) {
                return Self::read(store, &base_key).await;
            }
            if trees.is_empty() && generation == Generation(1) && checkpoints.is_none() {
                return Ok(Self::default());
            }

            let Some(mut merged_tree) = load_latest(store, command, &trees, generation).await?
            else {
                continue;
            };
            if let Some(id) = checkpoints.filter(|_| merged_tree.entries.is_empty()) {
                let initial_entries = Self::load_source(store, id).await?.entries.into_iter();
                let checkpoint_entries = initial_entries
                    .map(|(path, entry)| (format!("{SAVED_CHECKPOINTS}/{path}"), entry));
                merged_tree.entries.extend(
                    checkpoint_entries.chain([(SAVED_CHECKPOINTS.into(), TreeEntry::Folder)]),
                );
            }

            return match merged_tree.write_if_absent(store, &base_key).await? {
                true => Ok(merged_tree),
                false => Self::read(store, &base_key).await,
            };
        }
    }
}

/// Merges the trees of the latest generation before `before_generation`. Returns `None` if a listed
/// tree has disappeared, because another host has written a newer one. The caller must then list
/// again.
async fn load_latest(
    store: &Store,
    command: &Name,
    trees: &[ObjectInfo],
    before_generation: Generation,
) -> Result<Option<FileTree>, StoreError> {
    let generation_of = |key: &str| keys::parse_files_generation(command, key);
    let latest = trees
        .iter()
        .filter_map(|tree| generation_of(&tree.key))
        .filter(|generation| *generation < before_generation)
        .max();

    let mut base = FileTree::default();
    let mut host_trees = Vec::new();
    for tree in trees.iter().filter(|tree| latest.is_some() && generation_of(&tree.key) == latest) {
        let is_base =
            latest.is_some_and(|latest| tree.key == keys::base_files_tree(command, latest));
        match FileTree::read(store, &tree.key).await {
            Err(error) if error.is_not_found() => return Ok(None),
            result if is_base => base = result?,
            result => host_trees.push(result?),
        }
    }
    Ok(Some(merge(&base, &host_trees)))
}

/// Merges the trees of a generation's hosts, which all started from `base`.
///
/// If several hosts changed a file, the newest version keeps the name. The other versions of a
/// result get a suffix. Those of a checkpoint are dropped, because a program could resume from
/// them by mistake. A file that one host deleted is dropped, unless another host wrote it.
fn merge(base: &FileTree, host_trees: &[FileTree]) -> FileTree {
    let all_paths = host_trees.iter().chain([base]).flat_map(|tree| tree.entries.keys());
    let mut merged_entries = BTreeMap::new();
    for path in all_paths.collect::<BTreeSet<&String>>() {
        let base_entry = base.entries.get(path);
        let host_entries = || host_trees.iter().map(|host| host.entries.get(path));
        let changed_entries = || {
            host_entries().filter(|host_entry| match (host_entry, base_entry) {
                (Some(host_entry), Some(original)) => !host_entry.is_equivalent(original),
                _ => *host_entry != base_entry,
            })
        };

        let newest_write = changed_entries().flatten().max_by_key(|entry| match entry {
            TreeEntry::File(file) => file.modified_ns,
            TreeEntry::Link { .. } | TreeEntry::Folder => 0,
        });
        let is_result =
            path.split_once('/').is_some_and(|(top, _)| top == SAVED_OUTPUT || top == SAVED_MODEL);
        if is_result && let Some(newest) = newest_write {
            let other_versions = changed_entries().flatten();
            merged_entries
                .extend(other_versions.filter_map(|other| conflict_copy(path, newest, other)));
        }

        // For an unchanged file, prefer a copy that a host has uploaded again. The base's copy may
        // be in an uploaded source folder, and those are eventually deleted.
        let unchanged_entry = host_entries()
            .flatten()
            .find(|host_entry| Some(*host_entry) != base_entry)
            .or(base_entry);
        let entry = newest_write.or(unchanged_entry.filter(|_| changed_entries().next().is_none()));
        merged_entries.extend(entry.map(|entry| (path.clone(), entry.clone())));
    }

    // One host may have deleted a folder into which another has written.
    let parents = merged_entries
        .keys()
        .flat_map(|path| path.match_indices('/').map(|(end, _)| path[..end].to_owned()));
    for parent in parents.collect::<BTreeSet<String>>() {
        merged_entries.insert(parent, TreeEntry::Folder);
    }
    FileTree { entries: merged_entries }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::StoredFile;

    /// Parses "a=1 b=2", where each number is both a file's modification time and its content.
    fn parse_tree(text: &str) -> FileTree {
        let entries = text.split_whitespace().map(|word| {
            let (path, time) = word.split_once('=').expect("a pair");
            let modified_ns = time.parse().expect("a number");
            let key = time.to_owned();
            let file = StoredFile { key, bytes: 1, modified_ns, mode: 0o644 };
            (path.to_owned(), TreeEntry::File(file))
        });
        FileTree { entries: entries.collect() }
    }

    #[test]
    fn merge_combines_the_changes_of_all_hosts() {
        // Each case is (base, the hosts' trees, expected result).
        let cases: [(&str, &[&str], &str); 7] = [
            ("", &["a=1"], "a=1"),
            // Each rank writes its shard.
            ("old=1", &["old=1 s0=2", "old=1 s1=3"], "old=1 s0=2 s1=3"),
            // Rank 0 deletes its old checkpoint; the other host still has it.
            ("old=1 b=1", &["b=1 new=2", "old=1 b=1"], "b=1 new=2"),
            // Both have written the same file.
            ("a=1", &["a=5", "a=4"], "a=5"),
            ("a=1", &["a=4", ""], "a=4"),
            ("a=1", &["", ""], ""),
            ("a=1", &[], "a=1"),
        ];

        for (base, host_trees, expected) in cases {
            let host_trees: Vec<FileTree> =
                host_trees.iter().map(|host| parse_tree(host)).collect();
            assert_eq!(
                merge(&parse_tree(base), &host_trees),
                parse_tree(expected),
                "from `{base}`"
            );
        }
    }

    #[test]
    fn different_results_of_one_name_are_all_kept() {
        let hosts = [
            parse_tree("output/a=1 output/same=3 checkpoints/a=1"),
            parse_tree("output/a=2 output/same=3 checkpoints/a=2"),
        ];
        let merged = merge(&FileTree::default(), &hosts);
        let files =
            Vec::from_iter(merged.files().map(|(path, file)| format!("{path}={}", file.hash())));
        assert_eq!(
            files,
            ["checkpoints/a=2", "output/a=2", "output/a.conflict-1=1", "output/same=3"]
        );
    }

    #[test]
    fn a_folder_stays_while_a_host_has_a_file_in_it() {
        let mut base = parse_tree("x/a=1");
        base.entries.insert("x".into(), TreeEntry::Folder);
        let mut other_host = parse_tree("x/a=1 x/b=2");
        other_host.entries.insert("x".into(), TreeEntry::Folder);

        let merged = merge(&base, &[FileTree::default(), other_host]);
        assert_eq!(merged.entries.keys().collect::<Vec<_>>(), ["x", "x/b"]);
    }
}
