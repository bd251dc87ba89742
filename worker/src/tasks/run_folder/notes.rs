//! Buffers messages about a command's files until one of its processes logs them.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};

use api::Name;
use store::{FileTree, Store, TreeEntry};

use super::lock;

/// More lines would hide the output of the program.
const MAX_NOTES: usize = 1_000;
/// The limit on other writers' trees that are checked for conflicting files.
const MAX_COMPARED_TREES: usize = 16;

/// A queue of log messages. Each is logged once, however often the files are saved.
#[derive(Clone, Default)]
pub(crate) struct LogNotes(Arc<Mutex<NoteState>>);

#[derive(Default)]
struct NoteState {
    seen: BTreeSet<String>,
    pending: Vec<String>,
    last_forwarded: String,
}

impl LogNotes {
    pub(crate) fn add(&self, text: String) {
        let mut state = lock(&self.0);
        let text = match state.seen.len() < MAX_NOTES || state.seen.contains(&text) {
            true => text,
            false => format!("more files have such problems; only {MAX_NOTES} are listed"),
        };
        if state.seen.insert(text.clone()) {
            state.pending.push(format!("cluster: {}", text.replace('\n', "\\n")));
        }
    }

    /// Queues a line from a helper process. It does not count towards [`MAX_NOTES`]. An immediate
    /// repetition is dropped, because the kernel retries a failed read.
    pub(crate) fn forward(&self, line: String) {
        let mut state = lock(&self.0);
        if state.last_forwarded != line {
            state.pending.push(format!("cluster: {line}"));
            state.last_forwarded = line;
        }
    }

    /// Warns about files in `current` that another host or instance also wrote. Each writer stores
    /// its tree (file manifest) before this check, so of two simultaneous writers, at least one
    /// sees the conflict.
    ///
    /// The trees are stored in `folder`, under the keys that `key_of` returns. All writers started
    /// from `base`.
    pub(crate) async fn add_conflicts(
        &self,
        store: &Store,
        folder: &str,
        key_of: &(dyn Fn(&Name) -> String + Sync),
        writer: &Name,
        base: &FileTree,
        current: &FileTree,
    ) {
        let changes = current.changes_since(base);
        if changes.files().next().is_none() {
            return;
        }

        // The files are saved even if this fails.
        let objects = store.list(folder).await.unwrap_or_default();
        let other_writers = objects.iter().filter_map(|object| {
            let stem = object.key.rsplit('/').next()?.strip_suffix(".json")?;
            let names = [Some(stem), stem.strip_prefix("files-")].into_iter().flatten();
            let mut names = names.filter_map(|name| name.parse::<Name>().ok());
            names.find(|name| name != writer && key_of(name) == object.key)
        });

        for name in other_writers.take(MAX_COMPARED_TREES).collect::<Vec<_>>() {
            let other =
                FileTree::read(store, &key_of(&name)).await.unwrap_or_default().changes_since(base);
            for (path, file) in changes.files() {
                if let Some(TreeEntry::File(other)) = other.entries.get(path)
                    && other.hash() != file.hash()
                {
                    self.add(format!(
                        "{name} has saved another `{path}`: one keeps the name, and unless it is a checkpoint, \
                         the other gets the suffix `.conflict-HASH`"
                    ));
                }
            }
        }
    }

    /// Removes and returns the messages not yet logged.
    pub(crate) fn take(&self) -> Vec<String> {
        std::mem::take(&mut lock(&self.0).pending)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn forwarded_lines_are_logged_after_the_limit_on_notes() {
        let notes = LogNotes::default();
        (0..2 * MAX_NOTES).for_each(|number| notes.add(number.to_string()));
        assert_eq!(notes.take().len(), MAX_NOTES + 1);

        for line in ["a", "a", "b"] {
            notes.forward(line.into());
        }
        assert_eq!(notes.take(), ["cluster: a", "cluster: b"]);
    }
}
