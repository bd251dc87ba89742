//! Lines about the files of a command, which wait until the log of one of its processes takes them.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};

use api::Name;
use store::{Entry, Store, Tree};

use super::lock;

/// More lines would hide the output of the program.
const NOTES_MAX: usize = 1_000;
/// So many trees of others are searched for files with the same names.
const COMPARED_MAX: usize = 16;

/// Each line is written once, however often the files are saved.
#[derive(Clone, Default)]
pub(crate) struct Notes(Arc<Mutex<Lines>>);

#[derive(Default)]
struct Lines {
    known: BTreeSet<String>,
    waiting: Vec<String>,
}

impl Notes {
    pub(crate) fn add(&self, text: String) {
        let mut lines = lock(&self.0);
        let text = match lines.known.len() < NOTES_MAX || lines.known.contains(&text) {
            true => text,
            false => format!("more files have such problems; only {NOTES_MAX} are named"),
        };
        if lines.known.insert(text.clone()) {
            lines.waiting.push(format!("cluster: {}", text.replace('\n', "\\n")));
        }
    }

    /// Names the files of `own` that another host or instance has written, too. Of two that end together, at least one
    /// finds the tree of the other. The trees are in `folder`, with the keys `key_of`, and all began as `base`.
    pub(crate) async fn add_conflicts(
        &self,
        store: &Store,
        folder: &str,
        key_of: &(dyn Fn(&Name) -> String + Sync),
        writer: &Name,
        base: &Tree,
        own: &Tree,
    ) {
        let own = own.since(base);
        if own.files().next().is_none() {
            return;
        }
        // The files are saved even if this fails.
        let objects = store.list(folder).await.unwrap_or_default();
        let others = objects.iter().filter_map(|object| {
            let stem = object.key.rsplit('/').next()?.strip_suffix(".json")?;
            let names = [Some(stem), stem.strip_prefix("files-")].into_iter().flatten();
            let mut names = names.filter_map(|name| name.parse::<Name>().ok());
            names.find(|name| name != writer && key_of(name) == object.key)
        });
        for name in others.take(COMPARED_MAX).collect::<Vec<_>>() {
            let other = Tree::read(store, &key_of(&name)).await.unwrap_or_default().since(base);
            for (path, file) in own.files() {
                if let Some(Entry::File(other)) = other.entries.get(path)
                    && other.hash() != file.hash()
                {
                    self.add(format!(
                        "{name} has saved another `{path}`, and only one is kept: give them different names"
                    ));
                }
            }
        }
    }

    /// The lines that are not in a log yet.
    pub(crate) fn take(&self) -> Vec<String> {
        std::mem::take(&mut lock(&self.0).waiting)
    }
}
