//! Keeps a finished program from running again if its command was stopped or restarted while its results waited for the store.
//!
//! The saved files then get these entries, which the next generation finds on any host and deletes with its first save:
//!
//! ```text
//! .finished/g1/ranks/0-of-2    an empty folder for each process that has run to its end
//! .finished/g1/model           what CLUSTER_MODEL_DIR contained
//! .finished/incomplete         replaces these if a restarted worker could not upload everything
//! ```

use std::path::Path;

use api::{Generation, Rank};
use store::{Entry, Tree};

const FOLDER: &str = ".finished";
const INCOMPLETE: &str = ".finished/incomplete";

/// A process that has run to its end, without having been asked to stop.
#[derive(Clone, Copy)]
pub(crate) struct FinishedRank {
    pub(crate) generation: Generation,
    pub(crate) rank: Rank,
    pub(crate) world_size: u32,
}

impl FinishedRank {
    pub(super) fn entry(&self) -> String {
        format!("{FOLDER}/{}/ranks/{}-of-{}", self.generation, self.rank.0, self.world_size)
    }
}

pub(super) fn model_entry(generation: Generation) -> String {
    format!("{FOLDER}/{generation}/model")
}

/// Leaves only the program's own files.
pub(crate) fn remove_entries(saved: &mut Tree) {
    saved.entries.retain(|path, _| !Path::new(path).starts_with(FOLDER));
}

/// Whether a process had run to its end when these files were listed.
pub(crate) fn has_entries(saved: &Tree) -> bool {
    saved.entries.contains_key(FOLDER)
}

/// Records that the results of a finished program cannot be used.
pub(crate) fn mark_incomplete(saved: &mut Tree) {
    if has_entries(saved) {
        remove_entries(saved);
        saved.entries.extend([FOLDER, INCOMPLETE].map(|path| (path.to_owned(), Entry::Folder)));
    }
}

/// Why the program runs again although some or all of its processes had finished.
pub(crate) fn reason_to_run_again(saved: &Tree) -> Option<&'static str> {
    if !has_entries(saved) || model(saved).is_some() {
        return None;
    }
    Some(match saved.entries.contains_key(INCOMPLETE) {
        true => {
            "a restarted worker could not upload all results, such as a link that leads out of their \
             folder, and keeps them in its folder `unclaimed`"
        }
        false => "only some of its processes were recorded as finished before the stop or restart",
    })
}

/// The model, which may be empty, if all processes of a generation have finished.
pub(crate) fn model(saved: &Tree) -> Option<Tree> {
    let all = saved.folder(FOLDER);
    let is_complete = |generation: &Tree| {
        let ranks = generation.folder("ranks").entries;
        let count = ranks.len();
        count > 0 && (0..count).all(|rank| ranks.contains_key(&format!("{rank}-of-{count}")))
    };
    let names = all.entries.keys().filter(|path| !path.contains('/'));
    let generation = names.map(|name| all.folder(name)).find(is_complete)?;
    Some(generation.folder("model"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_program_has_finished_only_if_all_ranks_of_one_generation_have() {
        // Every subset of three ranks in two generations.
        for subset in 0..64_u32 {
            let mut saved = Tree::default();
            for bit in (0..6_u32).filter(|bit| subset & (1 << bit) != 0) {
                let generation = Generation(u64::from(1 + bit / 3));
                let entry = FinishedRank { generation, rank: Rank(bit % 3), world_size: 3 }.entry();
                for folder in Path::new(&entry).ancestors() {
                    saved.entries.insert(folder.display().to_string(), Entry::Folder);
                }
            }
            assert_eq!(model(&saved).is_some(), subset % 8 == 7 || subset / 8 == 7, "{subset:06b}");
            let is_partial = subset != 0 && model(&saved).is_none();
            assert_eq!(reason_to_run_again(&saved).is_some(), is_partial, "{subset:06b}");
        }
    }
}
