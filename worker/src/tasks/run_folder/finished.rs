//! Keeps a finished program from running again. That could happen if its workload is stopped or
//! restarted before the results reach the store.
//!
//! The markers below are added to the saved files. The next generation (restart) finds them on any
//! host, and deletes them with its first save.
//!
//! ```text
//! .finished/g1/ranks/0-of-2    an empty folder for each process that has run to its end
//! .finished/g1/model           what CLUSTER_MODEL_DIR contained
//! .finished/incomplete         replaces these if a restarted worker could not upload everything
//! ```

use std::path::Path;

use api::{Generation, Rank};
use store::{FileTree, TreeEntry};

const FINISHED_DIR: &str = ".finished";
const INCOMPLETE_MARKER: &str = ".finished/incomplete";

/// A process that ran to completion without being asked to stop.
#[derive(Clone, Copy)]
pub(crate) struct FinishedRank {
    pub(crate) generation: Generation,
    pub(crate) rank: Rank,
    pub(crate) world_size: u32,
}

impl FinishedRank {
    pub(super) fn entry(&self) -> String {
        format!("{FINISHED_DIR}/{}/ranks/{}-of-{}", self.generation, self.rank.0, self.world_size)
    }
}

pub(super) fn model_entry(generation: Generation) -> String {
    format!("{FINISHED_DIR}/{generation}/model")
}

/// Removes the completion markers, leaving only the program's own files.
pub(crate) fn remove_markers(tree: &mut FileTree) {
    tree.entries.retain(|path, _| !Path::new(path).starts_with(FINISHED_DIR));
}

/// Returns whether any process had completed when these files were listed.
pub(crate) fn has_markers(tree: &FileTree) -> bool {
    tree.entries.contains_key(FINISHED_DIR)
}

/// Records that the results of a finished program cannot be used.
pub(crate) fn mark_incomplete(tree: &mut FileTree) {
    if has_markers(tree) {
        remove_markers(tree);
        tree.entries.extend(
            [FINISHED_DIR, INCOMPLETE_MARKER].map(|path| (path.to_owned(), TreeEntry::Folder)),
        );
    }
}

/// Returns why the program must run again although some or all of its processes had finished.
pub(crate) fn reason_to_run_again(tree: &FileTree) -> Option<&'static str> {
    if !has_markers(tree) || finished_model(tree).is_some() {
        return None;
    }

    Some(match tree.entries.contains_key(INCOMPLETE_MARKER) {
        true => {
            "a restarted worker could not upload all results, such as a link that points outside \
             their folder, and keeps them in its folder `unclaimed`"
        }
        false => "only some of its processes were recorded as finished before the stop or restart",
    })
}

/// Returns the model, which may be empty, if all processes of a generation finished.
pub(crate) fn finished_model(tree: &FileTree) -> Option<FileTree> {
    let generations = tree.subtree(FINISHED_DIR);
    let is_complete = |generation: &FileTree| {
        let ranks = generation.subtree("ranks").entries;
        let count = ranks.len();
        count > 0 && (0..count).all(|rank| ranks.contains_key(&format!("{rank}-of-{count}")))
    };

    let names = generations.entries.keys().filter(|path| !path.contains('/'));
    let generation = names.map(|name| generations.subtree(name)).find(is_complete)?;
    Some(generation.subtree("model"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finished_requires_all_ranks_of_one_generation() {
        // Every subset of three ranks in two generations.
        for subset in 0..64_u32 {
            let mut tree = FileTree::default();
            for bit in (0..6_u32).filter(|bit| subset & (1 << bit) != 0) {
                let generation = Generation(u64::from(1 + bit / 3));
                let entry = FinishedRank { generation, rank: Rank(bit % 3), world_size: 3 }.entry();
                for folder in Path::new(&entry).ancestors() {
                    tree.entries.insert(folder.display().to_string(), TreeEntry::Folder);
                }
            }

            // The low three bits are the first generation's ranks, and the high three the second's.
            assert_eq!(
                finished_model(&tree).is_some(),
                subset % 8 == 7 || subset / 8 == 7,
                "{subset:06b}"
            );
            let is_partial = subset != 0 && finished_model(&tree).is_none();
            assert_eq!(reason_to_run_again(&tree).is_some(), is_partial, "{subset:06b}");
        }
    }
}
