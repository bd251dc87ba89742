//! The addresses of objects, which objects a command reads from buckets, and which of its results are published there.

use std::collections::BTreeMap;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use crate::ids::Name;

/// The folder with the checkpoints, among what a command saves.
pub const SAVED_CHECKPOINTS: &str = "checkpoints";
/// The folder with its other output.
pub const SAVED_OUTPUT: &str = "output";
/// The folder with the model of a job of SageMaker, which may be stopped before it ends.
pub const SAVED_MODEL: &str = "model";

/// A service that keeps objects in buckets. A bucket of S3 is named `data`, and any other with its scheme: `gs://data`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Service {
    /// AWS, a server with its API, or the cluster itself.
    S3,
    /// Google Cloud Storage.
    Google,
    /// Azure Blob Storage, whose buckets are called containers.
    Azure,
}

impl Service {
    /// How its addresses begin.
    pub fn scheme(self) -> &'static str {
        match self {
            Self::S3 => "s3://",
            Self::Google => "gs://",
            Self::Azure => "az://",
        }
    }

    /// That of an address.
    pub fn of(uri: &str) -> Option<Self> {
        [Self::S3, Self::Google, Self::Azure].into_iter().find(|it| uri.starts_with(it.scheme()))
    }
}

/// Whether an address is in a bucket of any service.
pub fn is_object(uri: &str) -> bool {
    Service::of(uri).is_some()
}

/// Whether an address, or the name of a bucket, belongs to Google or Azure.
pub fn is_outside_s3(uri: &str) -> bool {
    Service::of(uri).is_some_and(|service| service != Service::S3)
}

/// An address in a bucket without its scheme: `bucket/key`.
pub fn object_path(uri: &str) -> Option<&str> {
    uri.strip_prefix(Service::of(uri)?.scheme())
}

/// The name of the bucket in an address, and the key as it is written. Neither is checked.
pub fn bucket_and_key(uri: &str) -> Option<(&str, &str)> {
    let path = object_path(uri)?;
    let (bucket, key) = path.split_once('/').unwrap_or((path, ""));
    let with_scheme = &uri[..uri.len() - path.len() + bucket.len()];
    Some((if is_outside_s3(uri) { with_scheme } else { bucket }, key))
}

/// The address of a bucket, without a slash at the end.
pub fn bucket_uri(bucket: &str) -> String {
    let scheme = if is_outside_s3(bucket) { "" } else { Service::S3.scheme() };
    format!("{scheme}{bucket}")
}

/// Which objects the address of a channel means. Without one, it means the object or folder with exactly that name.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Selection {
    /// How the address is read.
    pub rule: Rule,
    /// The folder that contains the buckets; absent: they are on the S3 server of `[store.s3]`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub buckets: Option<PathBuf>,
}

/// How an address selects objects.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Rule {
    /// All whose keys begin with it.
    Prefix,
    /// Those that the object at the address lists: `[{"prefix": "s3://bucket/folder/"}, "key", …]`.
    Manifest,
    /// Only the one with this key.
    Object,
    /// The augmented manifest at the address, with the files that it names: see [`Gathered`]. It also applies to `file://`. A
    /// folder, and a manifest that names no file, are read as without a rule.
    Augmented,
}

/// An attribute of an augmented manifest whose name ends with this is the address of a file.
pub const REFERENCE_SUFFIX: &str = "-ref";

/// The attributes of a manifest that a content type names: `application/jsonlines;attributes=source-ref,label`.
pub fn attributes(content_type: &str) -> Vec<&str> {
    let named = content_type.split(';').find_map(|it| it.trim().strip_prefix("attributes="));
    named.into_iter().flat_map(|names| names.split(',')).map(str::trim).collect()
}

/// The index of a folder with an augmented manifest and its files. `python/cohort/gathered.py` reads it, too.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Gathered {
    /// The name of the manifest in the folder.
    pub manifest: String,
    /// By their addresses as the manifest writes them.
    pub files: BTreeMap<String, GatheredFile>,
}

impl Gathered {
    /// Its name in the folder.
    pub const FILE: &str = ".gathered.json";
}

/// A file that a manifest names.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GatheredFile {
    /// Its absolute address.
    pub uri: String,
    /// Its path in the folder; absent: there is no such file.
    pub path: Option<String>,
}

/// A folder that a command saves, and where it is published.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Output {
    /// Its path among what the command saves.
    pub folder: String,
    /// The address of the archive, or of the folder for its files.
    pub uri: String,
    /// In which form it is written.
    pub form: Form,
    /// When it is written.
    pub when: When,
}

/// What becomes of a folder in a bucket.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Form {
    /// One `.tar.gz`.
    Archive,
    /// An object for each file. Other objects there stay.
    Objects,
    /// The same, and what the command deletes is deleted there, too. This is for the folder with its checkpoints.
    Mirror,
}

/// When a folder is published.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum When {
    /// From time to time while the command runs, and at its end.
    Continuously,
    /// At its end, unless the folder is empty.
    AtEnd,
    /// At its end, unless it has failed. An empty folder becomes an empty archive.
    UnlessFailed,
}

/// A copy of a folder in the store.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SourceId {
    /// The week in which it was made, counted from the Unix epoch.
    pub week: u64,
    /// The hash of the list of its files.
    pub digest: String,
}

/// The input of the task that publishes the results of a job or command.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Publication {
    /// The id of the job or command.
    pub command: Name,
    /// Those that are due.
    pub outputs: Vec<Output>,
    /// Whether the command has ended.
    pub is_last: bool,
    /// What its mirror contained at the beginning.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub checkpoints: Option<SourceId>,
    /// The key of the model of a job. Its ranks have packed it already.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub model: Option<String>,
    /// Whether roles are on, so that other users than the leader's read the files.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_shared: bool,
}

/// How the last publication of a command has ended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Published {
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
    fn an_address_is_its_bucket_and_its_key() {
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
