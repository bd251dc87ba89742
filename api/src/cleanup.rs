//! A project's cleanup rules for old runs and models that nothing refers to.

mod error;

use serde::{Deserialize, Serialize};

pub use self::error::CleanupRuleError;
use crate::display::truncate;
use crate::units::TimeSpan;

/// No rule touches a record with this tag.
pub const KEEP_TAG: &str = "keep";
/// The tag that names the storage class to which a record's files were moved.
pub const STORAGE_CLASS_TAG: &str = "storage-class";
/// Objects in these classes must be restored before they can be read.
const OFFLINE_CLASSES: [&str; 2] = ["GLACIER", "DEEP_ARCHIVE"];

/// A project's cleanup rules. A rule that is `None` is disabled.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct CleanupRules {
    /// Runs (training jobs and users' own programs) are deleted this long after they end.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub delete_runs_after: Option<TimeSpan>,
    /// Model versions are deleted this long after they were last created, changed or served.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub delete_models_after: Option<TimeSpan>,
    /// The files of runs and models move to `storage_class` after this time.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub move_after: Option<TimeSpan>,
    /// An S3 storage class.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub storage_class: Option<String>,
}

impl CleanupRules {
    /// Returns whether all rules are disabled.
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Returns the youngest age at which any rule applies.
    pub fn min_age(&self) -> Option<TimeSpan> {
        [self.delete_runs_after, self.delete_models_after, self.move_after]
            .into_iter()
            .flatten()
            .min()
    }

    /// Validates the rules for a cluster whose store is at `store_uri`.
    pub fn check(&self, store_uri: &str) -> Result<(), CleanupRuleError> {
        if let Some(time) = self.min_age().filter(|time| *time < TimeSpan::seconds(1)) {
            return Err(CleanupRuleError::TimeTooShort { time });
        }

        let class = match (self.move_after, self.storage_class.as_deref()) {
            (None, None) => return Ok(()),
            (Some(_), Some(class)) => class,
            _ => return Err(CleanupRuleError::IncompleteMove),
        };

        let is_allowed = |byte: u8| byte.is_ascii_uppercase() || byte == b'_';
        if !(1..=64).contains(&class.len()) || !class.bytes().all(is_allowed) {
            let truncated_class = truncate(class, 64);
            return Err(CleanupRuleError::InvalidStorageClass { class: truncated_class });
        }
        if OFFLINE_CLASSES.contains(&class) {
            return Err(CleanupRuleError::OfflineStorageClass { class: class.to_owned() });
        }

        match store_uri.starts_with("s3://") {
            true => Ok(()),
            false if crate::spec::buckets::is_object_uri(store_uri) => {
                Err(CleanupRuleError::StoreNotS3)
            }
            false => Err(CleanupRuleError::StoreIsFolder),
        }
    }
}

/// A record that is old enough for a rule.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CleanupCandidate {
    /// The record's project.
    pub project: String,
    /// The record's type, such as `job`.
    pub kind: String,
    /// The record's id.
    pub id: String,
    /// When the record ended, or was last used.
    pub unused_since_ms: u64,
    /// The storage class to which the files move. `None` if the record is deleted instead.
    pub storage_class: Option<String>,
    /// A record that refers to this one, and so protects it from cleanup.
    pub kept_by: Option<String>,
}
