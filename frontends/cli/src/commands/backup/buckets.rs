//! Backs up the bucket metadata of a file system store that the objects alone do not carry: empty
//! folders and modification times.
//!
//! The times matter because an object's attributes are tied to its modification time, and because
//! triggers treat an object with a different time as new.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io;
use std::path::{Component, Path};
use std::time::SystemTime;

use serde::{Deserialize, Serialize};

use super::folder::Sum;
use crate::error::{Context, Result};
use crate::output;

/// The empty folders and modification times in the buckets, identified by store key.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct Details {
    empty: Vec<String>,
    modified: BTreeMap<String, SystemTime>,
}

impl Details {
    /// Collects the metadata of the objects that were `copied` from the store in `root`.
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
                // The path was deleted during the walk.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                visited => visited.or_usage(format!("cannot read `{}`", path.display()))?,
            }
        }

        Ok(details)
    }

    /// Applies the metadata to the store in `root`, except to the `kept` objects, which it already
    /// had.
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
