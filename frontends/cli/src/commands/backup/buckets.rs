//! What the objects of a folder do not tell about its buckets: empty folders, and the times of the files. The attributes of an
//! object belong to its time, and triggers take an object with another time for a new one.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io;
use std::path::{Component, Path};
use std::time::SystemTime;

use serde::{Deserialize, Serialize};

use super::folder::Sum;
use crate::error::{Context, Result};
use crate::output;

/// By the keys in the store.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct Details {
    empty: Vec<String>,
    modified: BTreeMap<String, SystemTime>,
}

impl Details {
    /// Those of the objects that were copied from the store in `root`.
    pub(super) fn find(root: &Path, copied: &BTreeMap<String, Sum>) -> Result<Self> {
        let (mut details, mut open) = (Self::default(), vec!["buckets".to_owned()]);
        while let Some(key) = open.pop() {
            let path = root.join(&key);
            let mut visit = || -> io::Result<()> {
                let found = path.symlink_metadata()?;
                if found.is_dir() {
                    let before = open.len();
                    for entry in path.read_dir()? {
                        open.push(format!("{key}/{}", entry?.file_name().to_string_lossy()));
                    }
                    details.empty.extend((open.len() == before).then(|| key.clone()));
                } else if copied.contains_key(&key) {
                    details.modified.insert(key.clone(), path.metadata()?.modified()?);
                } else if key.rsplit_once('#').is_some_and(|(_, end)| end.parse::<u64>().is_ok()) {
                    let key = output::cell(&key);
                    eprintln!(
                        "warning: `{key}` is not in the backup: it has the name of an unfinished file"
                    );
                }
                Ok(())
            };
            match visit() {
                // It was deleted meanwhile.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                visited => visited.or_usage(format!("cannot read `{}`", path.display()))?,
            }
        }
        Ok(details)
    }

    /// Gives them to the store in `root`, except to the objects that it has `kept`.
    pub(super) fn restore(&self, root: &Path, kept: &BTreeSet<String>) -> Result<()> {
        let is_inside =
            |key: &str| Path::new(key).components().all(|it| matches!(it, Component::Normal(_)));
        for key in self.empty.iter().filter(|key| is_inside(key)) {
            fs::create_dir_all(root.join(key)).or_usage(format!("cannot create `{key}`"))?;
        }
        for (key, time) in
            self.modified.iter().filter(|(key, _)| is_inside(key) && !kept.contains(*key))
        {
            let set = File::open(root.join(key)).and_then(|file| file.set_modified(*time));
            set.or_usage(format!("cannot set the time of `{key}`"))?;
        }
        Ok(())
    }
}
