//! The provenance of a run: its source code, Python packages and data.
//!
//! The submitting client records the [`Origin`]. The worker that runs the first process
//! detects the [`Provenance`].

use std::collections::BTreeMap;

pub use api_job::origin::{GitState, Origin, OriginalRun};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::spec::buckets::SourceId;
use crate::tracking::Dataset;

/// Python package versions, keyed by package name. A version that no package index offers is
/// written `VERSION # REMARK`.
pub type PackageVersions = BTreeMap<String, String>;
/// Package lists, keyed by digest.
pub type PackageLists = BTreeMap<String, PackageVersions>;

/// The code and environment that a run used, as detected by the worker of its first process.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Provenance {
    /// The version of the worker's binary.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub version: Option<String>,
    /// The git state of the working folder, if a program runs directly in the user's folder instead
    /// of an uploaded copy.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub git: Option<Box<GitState>>,
    /// A copy of the code in that folder.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub code: Option<SourceId>,
    /// A digest of the file names and contents in that copy, or in the uploaded folder.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub source_digest: Option<String>,
    /// The Python packages.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub packages: Option<PackageListRef>,
    /// The id of the image: the SHA-256 hash of its configuration.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub image: Option<String>,
}

impl Provenance {
    /// Returns whether nothing is known.
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Returns one sentence for each way in which a rerun differs from the original.
    pub fn changes_since(&self, original: &OriginalRun, datasets: &[Dataset]) -> Vec<String> {
        let packages_digest = self.packages.as_ref().map(|packages_digest| &packages_digest.digest);
        let comparisons = [
            (
                "the Python packages differ from those",
                original.packages.as_ref().zip(packages_digest),
            ),
            ("the image differs from that", original.image.as_ref().zip(self.image.as_ref())),
        ];

        let differences =
            comparisons.into_iter().filter(|(_, digests)| digests.is_some_and(|(a, b)| a != b));
        let environment_changes =
            differences.map(|(description, _)| format!("{description} of `{}`", original.run));

        datasets
            .iter()
            .filter_map(|dataset| dataset.change_since(original))
            .chain(environment_changes)
            .collect()
    }

    /// Merges in the fields that `newer` has set.
    pub fn update(&mut self, newer: Self) {
        let older = std::mem::take(self);
        // Take `git` and `code` from the same side. A code copy from before a restart would not
        // match the newer commit.
        let source = if newer.git.is_some() || newer.code.is_some() { &newer } else { &older };
        *self = Self {
            git: source.git.clone(),
            code: source.code.clone(),
            source_digest: newer.source_digest.clone().or(source.source_digest.clone()),
            version: newer.version.or(older.version),
            packages: newer.packages.or(older.packages),
            image: newer.image.or(older.image),
        };
    }
}

/// A reference to a package list in the store.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PackageListRef {
    /// The hash of the list.
    pub digest: String,
    /// The number of packages.
    pub count: usize,
}

/// The information that a data channel's digest covers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum DigestCoverage {
    /// The names and all bytes of the files.
    #[serde(rename = "content")]
    Content,
    /// The file names, sizes and modification times, because the files are too large or too many to
    /// hash.
    #[serde(rename = "names, sizes and times")]
    Times,
    /// The names, sizes and entity tags of the objects on an S3 server.
    #[serde(rename = "names, sizes and ETags")]
    EntityTags,
    /// There is no digest: the data could not be read, or the run ended first.
    #[serde(rename = "nothing")]
    Nothing,
}

/// The digest of a data channel.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DataDigest {
    /// 32 hexadecimal digits; MLflow allows 36.
    pub digest: String,
    /// The information that the digest covers.
    pub coverage: DigestCoverage,
    /// The number of files.
    pub files: u64,
    /// The total size of the files.
    pub bytes: u64,
}

impl Dataset {
    /// Describes a data channel the way MLflow clients describe a dataset.
    pub fn from_channel(name: &str, uri: &str, data_digest: Option<DataDigest>) -> Self {
        let profile = match &data_digest {
            Some(summary) => {
                json!({ "files": summary.files, "bytes": summary.bytes, "digest_of": summary.coverage })
            }
            None => json!({ "digest_of": DigestCoverage::Nothing }),
        };

        Self {
            name: name.to_owned(),
            digest: data_digest.map(|data_digest| data_digest.digest).unwrap_or_default(),
            source_type: crate::spec::buckets::StorageService::from_uri(uri)
                .map_or("local", |service| service.scheme().trim_end_matches("://"))
                .to_owned(),
            source: json!({ "uri": uri }).to_string(),
            schema: None,
            profile: Some(profile.to_string()),
            tags: BTreeMap::from([("mlflow.data.context".to_owned(), name.to_owned())]),
        }
    }

    /// Returns a message if this dataset differs from the original run's, or cannot be compared
    /// with it.
    pub fn change_since(&self, original: &OriginalRun) -> Option<String> {
        let run = &original.run;
        let name = &self.name;
        let digest = &self.digest;
        let previous_digest =
            original.data.get(name).filter(|it| *it != digest || it.is_empty())?;

        let caveat = match self.digest_coverage()? {
            DigestCoverage::Content | DigestCoverage::Nothing => "",
            DigestCoverage::Times | DigestCoverage::EntityTags => {
                "; an identical copy, for example after a restore, can also have a different digest"
            }
        };

        Some(match digest.is_empty() || previous_digest.is_empty() {
            true => {
                format!(
                    "the data of channel `{name}` could not be compared with the data of `{run}`"
                )
            }
            false => format!(
                "the data of channel `{name}` have changed since `{run}`: the digest was {previous_digest:.12}, and is now {digest:.12}{caveat}"
            ),
        })
    }

    /// Returns the dataset's URI, extracted from its JSON source.
    pub fn uri(&self) -> String {
        let source: Value = serde_json::from_str(&self.source).unwrap_or_default();
        source["uri"].as_str().or(source["url"].as_str()).unwrap_or(&self.source).to_owned()
    }

    /// Returns a field of the dataset's profile, or `null`.
    pub fn profile_field(&self, name: &str) -> Value {
        let profile = self.profile.as_deref().and_then(|text| serde_json::from_str(text).ok());
        profile.and_then(|profile: Value| profile.get(name).cloned()).unwrap_or_default()
    }

    /// Returns what the digest covers. Returns `None` for a dataset that a program logged itself,
    /// as opposed to an input channel.
    pub fn digest_coverage(&self) -> Option<DigestCoverage> {
        serde_json::from_value(self.profile_field("digest_of")).ok()
    }
}
