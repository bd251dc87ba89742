//! Separates the objects of clusters that share an object store.
//!
//! - An id that is a plain name, such as `digits`, is used only after the cluster has claimed it in
//!   the store.
//! - Every other key that two clusters could both choose contains the cluster's *tag*, as in
//!   `digits-3fa9c1d2-57`. Such an id needs no claim, so jobs can be submitted while the store is
//!   down.
//! - The store's first cluster has an empty tag, so its keys have the same form as in earlier
//!   releases.

use api::ids::Name;
use api::spec::prefix;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::records::Records;
use crate::transaction::{RecordKey, RecordWrite};

const RECORD_ID: &str = "store";
/// The length of a tag, which is a prefix of the cluster's random marker.
const TAG_DIGITS: usize = 8;
/// Maximum length of a [`Name`].
const MAX_ID_BYTES: usize = 63;

/// This cluster's role among the clusters that share its store. Backups include this record, so a
/// restored cluster inherits it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoreOwnership {
    /// The random string that identifies the cluster.
    #[serde(rename = "mark")]
    pub marker: String,
    /// The URI of the store whose ownership was checked. Empty if the store did not respond, in
    /// which case the next leader retries the check.
    pub store_uri: String,
    /// Whether this cluster was the first to use the store.
    #[serde(rename = "is_first")]
    pub is_first_cluster: bool,
    /// Whether the store has objects of an earlier release, whose owner is not known.
    pub has_unowned_objects: bool,
    /// Where the file system of the store was mounted, if the store is a folder.
    pub mount_point: Option<String>,
}

impl StoreOwnership {
    /// The kind of the single ownership record.
    pub const KIND: &str = "ownership";

    /// Reads the record. Returns `None` if no leader of this release has written it yet.
    pub fn from_records(records: &Records) -> Option<Self> {
        serde_json::from_slice(&records.get_live(Self::KIND, RECORD_ID)?.json).ok()
    }

    /// Returns the write that stores this record.
    pub fn to_write(&self) -> RecordWrite {
        let json = json!(self).to_string().into_bytes();
        RecordWrite::Put { key: RecordKey::new(Self::KIND, RECORD_ID), json }
    }

    /// Returns the tag in this cluster's keys.
    pub fn tag(&self) -> &str {
        if self.is_first_cluster { "" } else { tag_from_marker(&self.marker) }
    }

    /// Returns whether this cluster may delete an object in the folder of one of its records. Only
    /// pipeline cache and imported model folders can be shared between clusters.
    pub fn may_delete(&self, key: &str) -> bool {
        match key.split('/').collect::<Vec<_>>()[..] {
            ["pipelines", _, "cache", "clusters", tag, ..] => tag == tag_from_marker(&self.marker),
            ["pipelines", _, "cache", ..] => self.is_first_cluster,
            ["imported", folder, ..] if !folder.contains('-') => {
                self.is_first_cluster || has_tag(key, tag_from_marker(&self.marker))
            }
            _ => true,
        }
    }
}

/// Returns the tag for a cluster marker. Messages also use the tag as the cluster's name.
pub fn tag_from_marker(marker: &str) -> &str {
    marker.get(..TAG_DIGITS).unwrap_or(marker)
}

/// Returns the tag in this cluster's keys, or an empty string if it has none.
pub fn cluster_tag(records: &Records) -> String {
    StoreOwnership::from_records(records)
        .map(|ownership| ownership.tag().to_owned())
        .unwrap_or_default()
}

/// Returns an id that no other cluster on the store can choose.
pub(crate) fn numbered_id(records: &Records, name: &Name, number: u64) -> Name {
    match cluster_tag(records).as_str() {
        "" => name.with_number_suffix(number),
        tag => with_suffix(name, &format!("-{tag}-{number}")),
    }
}

/// Returns the id for a run adopted (taken over) from another cluster. The run's files are copied
/// before a record reserves the id, so the number gets a leading zero to avoid colliding with
/// `numbered_id`.
pub fn adopted_id(name: &Name, marker: &str, number: u64) -> Name {
    with_suffix(name, &format!("-{}-0{number}", tag_from_marker(marker)))
}

fn with_suffix(name: &Name, suffix: &str) -> Name {
    let length = MAX_ID_BYTES.saturating_sub(suffix.len()).min(name.as_str().len());
    let stem = name.as_str()[..length].trim_end_matches('-');
    format!("{stem}{suffix}").parse().expect("marks are hexadecimal, and the length fits")
}

/// Returns this cluster's subfolder in each pipeline cache, with a trailing slash.
pub(crate) fn cache_subfolder(records: &Records) -> String {
    match cluster_tag(records).as_str() {
        "" => String::new(),
        tag => format!("clusters/{tag}/"),
    }
}

/// Returns whether `key` was chosen by the cluster with this tag. Only fixed positions count,
/// because a user-chosen name could contain the tag too.
pub fn has_tag(key: &str, tag: &str) -> bool {
    match key.split('/').collect::<Vec<_>>()[..] {
        ["jobs", id, ..] | ["runs", _, id, ..] | ["pipelines", _, "runs", id, ..] => {
            let mut words = id.rsplit('-');
            let is_numbered = words.next().is_some_and(|word| word.parse::<u64>().is_ok());
            is_numbered && words.next() == Some(tag)
        }
        ["pipelines", _, "cache", "clusters", key_tag, ..] => key_tag == tag,
        ["imported", folder, ..] => {
            !folder.contains('-') && prefix::split(folder).1.starts_with(tag)
        }
        _ => false,
    }
}
