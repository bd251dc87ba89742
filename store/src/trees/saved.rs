//! What the processes of a command have saved, see `worker/src/tasks/saved_files.rs`. Each host writes a tree of its own. The
//! first host of the next generation merges these trees into the *base* with which all of its hosts begin.

use std::collections::{BTreeMap, BTreeSet};

use api::spec::buckets::SAVED_CHECKPOINTS;
use api::spec::command::SourceId;
use api::{Generation, Name};
use futures::{FutureExt, StreamExt, TryStreamExt, stream};

use crate::store::ObjectInfo;
use crate::{Entry, Store, StoreError, Tree, keys};

/// The file in which a processing job can say something at its end.
pub const EXIT_MESSAGE: &str = "message";

/// Files that are copied at the same time.
const COPIES_AT_ONCE: usize = 8;

impl Tree {
    /// Copies these saved files to another command, as if its `generation` had saved them.
    ///
    /// # Errors
    /// Those of the store, and if a file is damaged.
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
            if let Entry::File(file) = entry {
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
        stream::iter(copies).buffer_unordered(COPIES_AT_ONCE).boxed().try_collect::<()>().await?;

        self.write(store, &keys::files_base(command, generation)).await
    }

    /// What a command has saved until now.
    ///
    /// # Errors
    /// Those of the store.
    pub async fn of_saved(store: &Store, command: &Name) -> Result<Self, StoreError> {
        loop {
            let trees = store.list(&keys::files_trees(command)).await?;
            if let Some(tree) = newest(store, command, &trees, Generation(u64::MAX)).await? {
                return Ok(tree);
            }
        }
    }

    /// The tree with which a generation begins. The first host that asks writes it, so that it is the same for all, and so
    /// that hosts of earlier generations notice that they are superseded. `checkpoints`: what it finds if nothing was saved
    /// before.
    ///
    /// # Errors
    /// Those of the store.
    pub async fn at_start(
        store: &Store,
        command: &Name,
        generation: Generation,
        checkpoints: Option<&SourceId>,
    ) -> Result<Self, StoreError> {
        let own = keys::files_base(command, generation);
        loop {
            let trees = store.list(&keys::files_trees(command)).await?;
            if trees.iter().any(|tree| tree.key == own) {
                return Self::read(store, &own).await;
            }
            if trees.is_empty() && generation == Generation(1) && checkpoints.is_none() {
                return Ok(Self::default());
            }
            let Some(mut merged) = newest(store, command, &trees, generation).await? else {
                continue;
            };
            if let Some(id) = checkpoints.filter(|_| merged.entries.is_empty()) {
                let given = Self::of_source(store, id).await?.entries.into_iter();
                let inside =
                    given.map(|(path, entry)| (format!("{SAVED_CHECKPOINTS}/{path}"), entry));
                merged.entries.extend(inside.chain([(SAVED_CHECKPOINTS.into(), Entry::Folder)]));
            }
            return match merged.create(store, &own).await? {
                true => Ok(merged),
                false => Self::read(store, &own).await,
            };
        }
    }
}

/// What the last generation before `end` has saved. `None`: another host is just deleting these trees, and has written a
/// newer one.
async fn newest(
    store: &Store,
    command: &Name,
    trees: &[ObjectInfo],
    end: Generation,
) -> Result<Option<Tree>, StoreError> {
    let of = |key: &str| keys::parse_files(command, key);
    let former = trees.iter().filter_map(|tree| of(&tree.key)).filter(|known| *known < end).max();
    let (mut base, mut hosts) = (Tree::default(), Vec::new());
    for tree in trees.iter().filter(|tree| former.is_some() && of(&tree.key) == former) {
        let is_base = former.is_some_and(|former| tree.key == keys::files_base(command, former));
        match Tree::read(store, &tree.key).await {
            Err(error) if error.is_not_found() => return Ok(None),
            read if is_base => base = read?,
            read => hosts.push(read?),
        }
    }
    Ok(Some(merge(&base, &hosts)))
}

/// What the hosts of a generation saved together. `base`: what all of them began with.
///
/// If several hosts have changed a file, the newest version is kept. One that a host has deleted is gone unless another
/// has written it.
fn merge(base: &Tree, hosts: &[Tree]) -> Tree {
    let all = hosts.iter().chain([base]).flat_map(|tree| tree.entries.keys());
    let mut merged = BTreeMap::new();
    for path in all.collect::<BTreeSet<&String>>() {
        let before = base.entries.get(path);
        let now = || hosts.iter().map(|host| host.entries.get(path));
        let changed = || {
            now().filter(|now| match (now, before) {
                (Some(now), Some(before)) => !now.is_like(before),
                _ => *now != before,
            })
        };
        let written = changed().flatten().max_by_key(|entry| match entry {
            Entry::File(file) => file.modified_ns,
            Entry::Link { .. } | Entry::Folder => 0,
        });
        // A host may have stored it anew, because source folders are deleted after some time.
        let unchanged = now().flatten().find(|now| Some(*now) != before).or(before);
        let entry = written.or(unchanged.filter(|_| changed().next().is_none()));
        merged.extend(entry.map(|entry| (path.clone(), entry.clone())));
    }
    // One host may have deleted a folder into which another has written.
    let parents = merged
        .keys()
        .flat_map(|path| path.match_indices('/').map(|(end, _)| path[..end].to_owned()));
    for parent in parents.collect::<BTreeSet<String>>() {
        merged.insert(parent, Entry::Folder);
    }
    Tree { entries: merged }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::StoredFile;

    /// "a=1 b=2": files with the time of their last change, which is also their content.
    fn tree(text: &str) -> Tree {
        let entries = text.split_whitespace().map(|word| {
            let (path, time) = word.split_once('=').expect("a pair");
            let modified_ns = time.parse().expect("a number");
            let key = time.to_owned();
            let file = StoredFile { key, bytes: 1, modified_ns, mode: 0o644 };
            (path.to_owned(), Entry::File(file))
        });
        Tree { entries: entries.collect() }
    }

    #[test]
    fn hosts_save_a_folder_together() {
        let table: [(&str, &[&str], &str); 7] = [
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
        for (base, hosts, expected) in table {
            let hosts: Vec<Tree> = hosts.iter().map(|host| tree(host)).collect();
            assert_eq!(merge(&tree(base), &hosts), tree(expected), "from `{base}`");
        }
    }

    #[test]
    fn a_folder_stays_while_a_host_has_a_file_in_it() {
        let mut base = tree("x/a=1");
        base.entries.insert("x".into(), Entry::Folder);
        let mut other = tree("x/a=1 x/b=2");
        other.entries.insert("x".into(), Entry::Folder);
        let merged = merge(&base, &[Tree::default(), other]);
        assert_eq!(merged.entries.keys().collect::<Vec<_>>(), ["x", "x/b"]);
    }
}
