//! Object URIs, the rules that select a command's input objects, and the outputs that the command
//! publishes to buckets. A *command* is a workload that runs a user's own program on the cluster.

use std::collections::BTreeMap;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use crate::ids::Name;

/// The checkpoint folder within a command's saved files.
pub const SAVED_CHECKPOINTS: &str = "checkpoints";
/// The folder for a command's other output.
pub const SAVED_OUTPUT: &str = "output";
/// The model folder of a SageMaker job, which may be stopped before it finishes.
pub const SAVED_MODEL: &str = "model";

/// An object storage service.
///
/// In Cohort, the name of an S3 bucket has no scheme (`data`). The name of any other bucket
/// includes its scheme (`gs://data`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StorageService {
    /// AWS S3, an S3-compatible server, or the cluster itself.
    S3,
    /// Google Cloud Storage.
    Google,
    /// Azure Blob Storage, whose buckets are called containers.
    Azure,
}

impl StorageService {
    /// Returns the service's URI scheme, including `://`.
    pub fn scheme(self) -> &'static str {
        match self {
            Self::S3 => "s3://",
            Self::Google => "gs://",
            Self::Azure => "az://",
        }
    }

    /// Returns the service that a URI's scheme refers to.
    pub fn from_uri(uri: &str) -> Option<Self> {
        [Self::S3, Self::Google, Self::Azure].into_iter().find(|it| uri.starts_with(it.scheme()))
    }
}

/// Returns whether a URI points into a bucket of any service.
pub fn is_object_uri(uri: &str) -> bool {
    StorageService::from_uri(uri).is_some()
}

/// Returns whether a URI or bucket name belongs to Google or Azure.
pub fn is_outside_s3(uri: &str) -> bool {
    StorageService::from_uri(uri).is_some_and(|service| service != StorageService::S3)
}

/// Returns an object URI without its scheme: `bucket/key`.
pub fn object_path(uri: &str) -> Option<&str> {
    uri.strip_prefix(StorageService::from_uri(uri)?.scheme())
}

/// Splits a URI into its bucket name and verbatim key. Neither is validated.
pub fn bucket_and_key(uri: &str) -> Option<(&str, &str)> {
    let path = object_path(uri)?;
    let (bucket, key) = path.split_once('/').unwrap_or((path, ""));
    let bucket_with_scheme = &uri[..uri.len() - path.len() + bucket.len()];
    Some((if is_outside_s3(uri) { bucket_with_scheme } else { bucket }, key))
}

/// Returns a bucket's URI, without a trailing slash.
pub fn bucket_uri(bucket: &str) -> String {
    let scheme = if is_outside_s3(bucket) { "" } else { StorageService::S3.scheme() };
    format!("{scheme}{bucket}")
}

/// Defines which objects the URI of a channel (a named data input) selects. If a channel has no
/// selection, its URI refers to the object or folder with exactly that name.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ObjectSelection {
    /// How the URI is interpreted.
    pub rule: SelectionRule,
    /// The folder that contains the buckets. `None` if they are on the S3 server configured in
    /// `[store.s3]`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub buckets: Option<PathBuf>,
}

/// How a URI selects objects.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum SelectionRule {
    /// All objects whose keys have this prefix.
    Prefix,
    /// The objects listed in the manifest at the URI:
    /// `[{"prefix": "s3://bucket/folder/"}, "key", …]`.
    Manifest,
    /// Only the object with exactly this key.
    Object,
    /// The augmented manifest at the URI, plus the files it references: see [`ManifestIndex`]. This
    /// rule also applies to `file://` URIs. It has no effect on a folder, or on a manifest that
    /// references no files.
    Augmented,
}

/// The name suffix of augmented manifest attributes that hold a file URI.
pub const REFERENCE_SUFFIX: &str = "-ref";

/// Returns the manifest attributes listed in a content type such as
/// `application/jsonlines;attributes=source-ref,label`.
pub fn manifest_attributes(content_type: &str) -> Vec<&str> {
    let attribute_list =
        content_type.split(';').find_map(|it| it.trim().strip_prefix("attributes="));
    attribute_list.into_iter().flat_map(|names| names.split(',')).map(str::trim).collect()
}

/// The index of a folder that holds an augmented manifest (SageMaker's JSON Lines format) and the
/// files that the manifest references. `python/cohort/gathered.py` also reads this index.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ManifestIndex {
    /// The name of the manifest in the folder.
    pub manifest: String,
    /// The referenced files, keyed by their URIs as written in the manifest.
    pub files: BTreeMap<String, ManifestFile>,
}

impl ManifestIndex {
    /// The file name of the index within the folder.
    pub const FILE: &str = ".gathered.json";
}

/// A file referenced by a manifest.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ManifestFile {
    /// The file's absolute URI.
    pub uri: String,
    /// The file's path within the folder. `None` if the file does not exist.
    pub path: Option<String>,
}

/// A folder that a command saves, and where it is published.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct OutputSpec {
    /// The folder's path within the command's saved files.
    pub folder: String,
    /// The URI of the destination archive or folder.
    pub uri: String,
    /// The format in which the folder is published.
    pub form: OutputFormat,
    /// When the folder is published.
    pub when: PublishTime,
}

/// How a published folder is stored in a bucket.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum OutputFormat {
    /// One `.tar.gz`.
    Archive,
    /// One object per file. Other objects at the destination are kept.
    Objects,
    /// One object per file, and files that the command deletes are also deleted at the destination.
    /// Used for the checkpoint folder.
    Mirror,
}

/// When a folder is published.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum PublishTime {
    /// Periodically while the command runs, and when it ends.
    Continuously,
    /// When the command ends, unless the folder is empty.
    AtEnd,
    /// When the command ends, unless it failed. An empty folder becomes an empty archive.
    UnlessFailed,
}

/// Identifies a copy of a folder in the object store.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SourceId {
    /// The week in which the copy was made, counted from the Unix epoch.
    pub week: u64,
    /// The hash of the folder's file list.
    pub digest: String,
}

/// The input of the task that publishes the results of a job or command.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Publication {
    /// The id of the job or command.
    pub command: Name,
    /// The outputs that are due to be published.
    pub outputs: Vec<OutputSpec>,
    /// Whether this is the final publication, made after the command has ended.
    pub is_last: bool,
    /// The initial contents of the command's mirrored checkpoint folder.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub checkpoints: Option<SourceId>,
    /// The object key of a job's model, which the ranks have already archived.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub model: Option<String>,
    /// Whether access roles are enabled. If so, the files must be readable by OS users other than
    /// the one that runs the lead coordinator.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_shared: bool,
}

/// The outcome of a command's final publication.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PublishOutcome {
    /// Milliseconds since the Unix epoch.
    pub time_ms: u64,
    /// Why results are missing.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn uri_splits_into_bucket_and_key() {
        assert_eq!(bucket_and_key("s3://data/a//b/"), Some(("data", "a//b/")));
        assert_eq!(bucket_and_key("az://data"), Some(("az://data", "")));
        assert_eq!(bucket_and_key("file:///data/a"), None);

        let parts = ["", "/", "a", "ü", "gs:", "gs://", "s3://", "az://"];
        for scheme in ["s3://", "gs://", "az://"] {
            for (first, second) in parts.iter().flat_map(|a| parts.iter().map(move |b| (a, b))) {
                let uri = format!("{scheme}{first}{second}/key");
                let (bucket, key) = bucket_and_key(&uri).expect("an address");
                assert_eq!(format!("{}/{key}", bucket_uri(bucket)), uri);
            }
        }
    }
}
