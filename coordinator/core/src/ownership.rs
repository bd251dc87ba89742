//! Keeps apart the objects of clusters that share a store.
//!
//! - An id that is a plain name, such as `digits`, is used only after the cluster has claimed it in the store.
//! - Every other key that two clusters could both choose contains the cluster's *tag*, as in `digits-3fa9c1d2-57`. So a
//!   numbered id needs no request, and jobs can be submitted while the store is down.
//! - The store's first cluster has an empty tag, and thus the keys of earlier releases.

use api::ids::Name;
use api::spec::prefix;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::records::Records;
use crate::transaction::{RecordKey, Write};

const ID: &str = "store";
/// A tag is the beginning of the cluster's random mark.
const TAG_DIGITS: usize = 8;
/// Longest [`Name`].
const ID_BYTES_MAX: usize = 63;

/// The place of this cluster among the users of its store. A backup has this record, so a restored cluster inherits it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ownership {
    /// The cluster's mark.
    pub mark: String,
    /// The store that was asked. Empty: it did not answer, and the next leader asks again.
    pub store_uri: String,
    /// Whether this cluster has used the store first.
    pub is_first: bool,
    /// Whether the store has objects of an earlier release, whose owner is not known.
    pub has_unowned_objects: bool,
    /// Where the file system of the store was mounted, if the store is a folder.
    pub mount_point: Option<String>,
}

impl Ownership {
    /// The kind of the one record.
    pub const KIND: &str = "ownership";

    /// Reads the record. `None`: no leader of this release has written it yet.
    pub fn of(records: &Records) -> Option<Self> {
        serde_json::from_slice(&records.get_live(Self::KIND, ID)?.json).ok()
    }

    /// Sets the record.
    pub fn write(&self) -> Write {
        let json = json!(self).to_string().into_bytes();
        Write::Put { key: RecordKey::new(Self::KIND, ID), json }
    }

    /// The tag in this cluster's keys.
    pub fn tag(&self) -> &str {
        if self.is_first { "" } else { tag_of_mark(&self.mark) }
    }

    /// Whether this cluster may delete an object below the folder of one of its records. Only the pipeline cache and
    /// imported models have folders that the records of several clusters can name.
    pub fn may_delete(&self, key: &str) -> bool {
        match key.split('/').collect::<Vec<_>>()[..] {
            ["pipelines", _, "cache", "clusters", tag, ..] => tag == tag_of_mark(&self.mark),
            ["pipelines", _, "cache", ..] => self.is_first,
            ["imported", folder, ..] if !folder.contains('-') => {
                self.is_first || has_tag(key, tag_of_mark(&self.mark))
            }
            _ => true,
        }
    }
}

/// The tag of the cluster with this mark, which is also its name in messages.
pub fn tag_of_mark(mark: &str) -> &str {
    mark.get(..TAG_DIGITS).unwrap_or(mark)
}

/// The tag in the keys of the cluster with these records.
pub fn cluster_tag(records: &Records) -> String {
    Ownership::of(records).map(|ownership| ownership.tag().to_owned()).unwrap_or_default()
}

/// An id that no other cluster on the store can choose.
pub(crate) fn numbered_id(records: &Records, name: &Name, number: u64) -> Name {
    match cluster_tag(records).as_str() {
        "" => name.numbered(number),
        tag => with_suffix(name, &format!("-{tag}-{number}")),
    }
}

/// The id of an adopted run. Its files are copied before it has a record, so the zero sets it apart from numbered ids.
pub fn adopted_id(name: &Name, mark: &str, number: u64) -> Name {
    with_suffix(name, &format!("-{}-0{number}", tag_of_mark(mark)))
}

fn with_suffix(name: &Name, suffix: &str) -> Name {
    let length = ID_BYTES_MAX.saturating_sub(suffix.len()).min(name.as_str().len());
    let start = name.as_str()[..length].trim_end_matches('-');
    format!("{start}{suffix}").parse().expect("marks are hexadecimal, and the length fits")
}

/// The subfolder of this cluster in the cache of every pipeline, with a slash.
pub(crate) fn cache_subfolder(records: &Records) -> String {
    match cluster_tag(records).as_str() {
        "" => String::new(),
        tag => format!("clusters/{tag}/"),
    }
}

/// Whether the cluster with this tag has chosen a key. A tag elsewhere in the key may be part of a user's name.
pub fn has_tag(key: &str, tag: &str) -> bool {
    match key.split('/').collect::<Vec<_>>()[..] {
        ["jobs", id, ..] | ["runs", _, id, ..] | ["pipelines", _, "runs", id, ..] => {
            let mut words = id.rsplit('-');
            let is_numbered = words.next().is_some_and(|word| word.parse::<u64>().is_ok());
            is_numbered && words.next() == Some(tag)
        }
        ["pipelines", _, "cache", "clusters", found, ..] => found == tag,
        ["imported", folder, ..] => {
            !folder.contains('-') && prefix::split(folder).1.starts_with(tag)
        }
        _ => false,
    }
}
