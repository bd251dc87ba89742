//! Selects the *window* of captured requests that a monitor execution checks.
//!
//! A window is a set of files rather than a time range, so a file that arrives late belongs to the
//! next window. The files already seen are listed in the object store, and each such list is
//! immutable. The leader commits the store key of a new list only after its window has been
//! checked.

use std::collections::{BTreeMap, BTreeSet};

use api::ids::Name;
use api::spec::buckets::ObjectSelection;
use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use crate::kinds::alarm::Metric;
use crate::kinds::task::TaskType;

/// Finds the files and the access keys that an analysis program needs.
pub static GATHER_INPUTS: TaskType<GatherRequest, GatheredInputs> =
    TaskType::light("gather the inputs");
/// The input channel (a named input of the program) with the requests of a window.
pub const DATA_CHANNEL: &str = "data";
/// The input channel with the ground truth labels of those requests.
pub const LABELS_CHANNEL: &str = "labels";
/// One hour, the period by which captured files are grouped into folders.
pub const HOUR_MS: u64 = 3_600_000;
/// Replicas write what they have captured within this time.
pub const CAPTURE_FLUSH_MS: u64 = 6_000;

/// The files of one execution.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CaptureWindow {
    /// The monitor that the execution belongs to.
    pub monitor: Name,
    /// When the execution was due.
    pub time_ms: u64,
    /// The start of the period that the window represents.
    pub start_ms: u64,
    /// The end of that period.
    pub end_ms: u64,
    /// Where the requests are.
    pub source: CaptureSource,
    /// The folder with the requests' labels, which has a subfolder per year.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(serialize_with = "api::spec::address::read")]
    pub labels: Option<String>,
    /// How the window's files are selected.
    #[serde(rename = "selects")]
    pub selection: FileSelection,
    /// The bucket folder for the manifests that list the files.
    #[serde(serialize_with = "api::spec::address::written")]
    pub manifests: String,
    /// The metric that receives the violation count. The execution's other metrics differ from it
    /// only in name.
    pub metric: Metric,
}

/// Where captured requests are.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct CaptureSource {
    /// The root folder, as `s3://BUCKET/PREFIX`.
    #[serde(serialize_with = "api::spec::address::read")]
    pub uri: String,
    /// The subfolders that contain per-year folders, such as `ENDPOINT/VARIANT`.
    #[serde(serialize_with = "api::spec::address::subfolder")]
    pub folders: BTreeSet<String>,
    /// Whether the files are manifests written by batch transforms.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_batch: bool,
}

/// How a window's files are selected.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub enum FileSelection {
    /// The files of the hours between the window's start and end, and all labels since its start.
    Hours,
    /// The files that no earlier window had. If there are labels, this applies to the label files.
    New {
        /// Where the last window has ended.
        cursor: WindowCursor,
        /// The folder in the store for the lists of files that were seen.
        #[serde(serialize_with = "api::spec::address::subfolder")]
        folder: String,
        /// How far back to search for the request that a label belongs to.
        labels_within_ms: u64,
    },
}

/// Tracks the files that earlier windows have covered.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct WindowCursor {
    /// When the last window ended.
    pub time_ms: u64,
    /// All files from before this hour are covered.
    pub hour_ms: u64,
    /// The store key of the list of later files that are also covered.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "seen")]
    pub seen_list_key: Option<String>,
}

/// The input of [`GATHER_INPUTS`]: everything a command needs from outside the leader.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct GatherRequest {
    /// The window whose files to find.
    pub window: Option<CaptureWindow>,
    /// The marker that identifies this cluster's captured files, if the window excludes those of
    /// other clusters.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "mark")]
    pub cluster_marker: Option<String>,
    /// The user on whose behalf the command calls its model.
    pub user: Option<String>,
    /// Whether the command can run without that user's keys.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub are_keys_optional: bool,
    /// The `s3://` URIs of the channels without a selection rule, keyed by channel name. They must
    /// exist.
    #[serde(serialize_with = "api::spec::address::read")]
    pub channels: BTreeMap<String, String>,
    /// Where the command publishes its results.
    #[serde(serialize_with = "api::spec::address::written")]
    pub output: Option<String>,
}

/// The gathered inputs to add to the command.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct GatheredInputs {
    /// Number of files in the window.
    pub files: u64,
    /// The manifest URI and selection of each channel.
    pub channels: BTreeMap<String, (String, ObjectSelection)>,
    /// Explains the missing data, if the window has too little to check.
    #[serde(rename = "lacks")]
    pub missing_data_reason: Option<String>,
    /// Where the next window begins.
    pub cursor: Option<WindowCursor>,
    /// Encrypted variables.
    pub secrets: BTreeMap<String, String>,
}

/// Returns the folder for a time, as `yyyy/mm/dd/hh` in UTC.
pub fn hour_folder(time_ms: u64) -> String {
    let time = i64::try_from(time_ms).ok().and_then(|it| Timestamp::from_millisecond(it).ok());
    time.unwrap_or(Timestamp::MAX).strftime("%Y/%m/%d/%H").to_string()
}
