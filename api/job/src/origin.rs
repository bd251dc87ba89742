//! What the client that submits a job or command knows about its source.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// What a client adds to a specification. It has no effect on the training.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Origin {
    /// Of the job file, or of the folder that was sent along.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub git: Option<Box<Git>>,
    /// The run that it repeats.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub repeats: Option<Box<Repeated>>,
}

impl Origin {
    /// Whether nothing is known.
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

/// The state of a git repository.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Git {
    /// Absent: there is no commit yet.
    pub commit: Option<String>,
    /// Absent: HEAD is detached.
    pub branch: Option<String>,
    /// The address of its remote, without credentials.
    pub remote: Option<String>,
    /// Whether tracked files differ from the commit; absent: git did not answer in time.
    pub has_changes: Option<bool>,
}

/// The original of a rerun. Its digests are copied, because it can be deleted.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Repeated {
    /// Its id.
    pub run: String,
    /// The digests of the channels whose addresses were not changed.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub data: BTreeMap<String, String>,
    /// The digest of its packages.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub packages: Option<String>,
    /// The id of its image.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub image: Option<String>,
}
