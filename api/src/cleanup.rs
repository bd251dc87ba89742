//! A project's rules for old runs and models that nothing refers to.

use serde::{Deserialize, Serialize};

use crate::shown::clip;
use crate::units::Span;

/// No rule touches a record with this tag.
pub const KEEP_TAG: &str = "keep";
/// The tag that says to which storage class the files of a record were moved.
pub const CLASS_TAG: &str = "storage-class";
/// Objects in these classes must be restored before they can be read.
const OFFLINE_CLASSES: [&str; 2] = ["GLACIER", "DEEP_ARCHIVE"];

/// The rules. Each is off while it is absent.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Rules {
    /// Jobs and commands are deleted so long after their end.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub delete_runs_after: Option<Span>,
    /// Versions of models are deleted so long after they were made, changed or served.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub delete_models_after: Option<Span>,
    /// The files of both move to `storage_class` after this time.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub move_after: Option<Span>,
    /// A storage class of S3.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub storage_class: Option<String>,
}

impl Rules {
    /// Whether all are off.
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// The shortest of their times.
    pub fn shortest(&self) -> Option<Span> {
        [self.delete_runs_after, self.delete_models_after, self.move_after]
            .into_iter()
            .flatten()
            .min()
    }

    /// Checks the values, for a cluster with this store.
    pub fn check(&self, store_uri: &str) -> Result<(), String> {
        if let Some(time) = self.shortest().filter(|time| *time < Span::seconds(1)) {
            return Err(format!(
                "found a rule with the time {time}: expected one such as 90d, or `none`"
            ));
        }
        let class = match (self.move_after, self.storage_class.as_deref()) {
            (None, None) => return Ok(()),
            (Some(_), Some(class)) => class,
            _ => return Err("--move-after and --storage-class need each other".into()),
        };
        let is_legal = |byte: u8| byte.is_ascii_uppercase() || byte == b'_';
        if !(1..=64).contains(&class.len()) || !class.bytes().all(is_legal) {
            let found = clip(class, 64);
            return Err(format!(
                "found the storage class {found:?}, expected one such as STANDARD_IA"
            ));
        }
        if OFFLINE_CLASSES.contains(&class) {
            return Err(format!(
                "objects in {class} cannot be read at once: choose STANDARD_IA or GLACIER_IR"
            ));
        }
        match store_uri.starts_with("s3://") {
            true => Ok(()),
            false if crate::spec::buckets::is_object(store_uri) => {
                Err("only a store in S3 can be moved: use a lifecycle rule of the bucket".into())
            }
            false => Err("the store is a folder, which has no storage classes: only S3 has".into()),
        }
    }
}

/// A record that is old enough for a rule.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Item {
    /// Its project.
    pub project: String,
    /// Its kind.
    pub kind: String,
    /// Its id.
    pub id: String,
    /// When it ended, or was last used.
    pub unused_since_ms: u64,
    /// The class to which its files move; absent: it is deleted.
    pub storage_class: Option<String>,
    /// A record that refers to it, so that nothing happens to it.
    pub kept_by: Option<String>,
}
