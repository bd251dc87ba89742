//! Which captured requests an execution of a monitor gets.
//!
//! A window consists of files, not of times: a file that arrives late belongs to the next window. The list of the files that
//! were seen never changes. The leader commits the key of a new one only when their window has been checked.

use std::collections::{BTreeMap, BTreeSet};

use api::ids::Name;
use api::spec::buckets::Selection;
use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use crate::kinds::alarm::Metric;
use crate::kinds::task::TaskType;

/// Finds the files and the keys that the command of an analysis needs.
pub static GATHER: TaskType<Gather, Gathered> = TaskType::light("gather the inputs");
/// The channel with the requests of a window.
pub const DATA: &str = "data";
/// The channel with their labels.
pub const LABELS: &str = "labels";
/// Files lie in folders by the hour.
pub const HOUR_MS: u64 = 3_600_000;
/// Replicas write what they have captured within this time.
pub const SETTLE_MS: u64 = 6_000;

/// The files of one execution.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Window {
    /// Whose execution it is.
    pub monitor: Name,
    /// When it was due.
    pub time_ms: u64,
    /// The beginning of the time that it stands for.
    pub start_ms: u64,
    /// Its end.
    pub end_ms: u64,
    /// Where the requests are.
    pub source: Source,
    /// The folder with the years of their labels.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(serialize_with = "api::spec::address::read")]
    pub labels: Option<String>,
    /// Which of the files it gets.
    pub selects: Selects,
    /// The folder in a bucket for the manifests that list them.
    #[serde(serialize_with = "api::spec::address::written")]
    pub manifests: String,
    /// The metric that gets the number of its violations. Its other numbers differ from it only by their names.
    pub metric: Metric,
}

/// Where captured requests are.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Source {
    /// `s3://BUCKET/PREFIX`.
    #[serde(serialize_with = "api::spec::address::read")]
    pub uri: String,
    /// The folders below it that contain years, such as `ENDPOINT/VARIANT`.
    #[serde(serialize_with = "api::spec::address::subfolder")]
    pub folders: BTreeSet<String>,
    /// Whether the files are manifests, which batch transforms leave.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_batch: bool,
}

/// Which files a window has.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub enum Selects {
    /// Those of the hours between its start and its end, and all labels since its start.
    Hours,
    /// Those that no earlier window had. With labels, this holds for the labels.
    New {
        /// Where the last window has ended.
        cursor: Cursor,
        /// The folder in the store for the lists of files that were seen.
        #[serde(serialize_with = "api::spec::address::subfolder")]
        folder: String,
        /// The request of a label is searched so far back.
        labels_within_ms: u64,
    },
}

/// What earlier windows had.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Cursor {
    /// When the last of them ended.
    pub time_ms: u64,
    /// All files of the hours before this one.
    pub hour_ms: u64,
    /// The key in the store of the list of later ones.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub seen: Option<String>,
}

/// What a command needs from outside the leader.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Gather {
    /// Its files.
    pub window: Option<Window>,
    /// The cluster's mark, if the window leaves out what other clusters have captured.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mark: Option<String>,
    /// The user in whose name it calls its model.
    pub user: Option<String>,
    /// The command also runs without that user's keys.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub are_keys_optional: bool,
    /// The addresses in `s3://` of its channels that select by no rule, by their names. They must exist.
    #[serde(serialize_with = "api::spec::address::read")]
    pub channels: BTreeMap<String, String>,
    /// Where it publishes its results.
    #[serde(serialize_with = "api::spec::address::written")]
    pub output: Option<String>,
}

/// What is added to the command.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Gathered {
    /// The number of files that are new, or that belong to its hours.
    pub files: u64,
    /// The addresses of manifests, by the names of the channels.
    pub channels: BTreeMap<String, (String, Selection)>,
    /// What the window lacks.
    pub lacks: Option<String>,
    /// Where the next window begins.
    pub cursor: Option<Cursor>,
    /// Encrypted variables.
    pub secrets: BTreeMap<String, String>,
}

/// `yyyy/mm/dd/hh` in UTC.
pub fn hour_folder(time_ms: u64) -> String {
    let time = i64::try_from(time_ms).ok().and_then(|it| Timestamp::from_millisecond(it).ok());
    time.unwrap_or(Timestamp::MAX).strftime("%Y/%m/%d/%H").to_string()
}
