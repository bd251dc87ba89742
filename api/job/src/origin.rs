//! The provenance of a job or command (a workload that runs a user's own program), as recorded by
//! the submitting client.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::ignored::IgnoredSetting;

/// Provenance that a client adds to a spec. It has no effect on training.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Origin {
    /// The git state of the job file, or of the uploaded folder.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub git: Option<Box<GitState>>,
    /// The original run, if this is a rerun.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub repeats: Option<Box<OriginalRun>>,
    /// The settings of the request or file that have no effect.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub ignored_settings: Vec<IgnoredSetting>,
}

impl Origin {
    /// Returns whether no provenance is known.
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Returns whether this is a rerun with [`OriginalRun::uses_code_snapshot`].
    pub fn uses_code_snapshot(&self) -> bool {
        self.repeats.as_ref().is_some_and(|original| original.uses_code_snapshot)
    }
}

/// The state of a git repository.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct GitState {
    /// The commit hash. `None` if there is no commit yet.
    pub commit: Option<String>,
    /// The branch name. `None` if HEAD is detached.
    pub branch: Option<String>,
    /// The URL of the remote, without credentials.
    pub remote: Option<String>,
    /// Whether tracked files differ from the commit. `None` if git timed out.
    pub has_changes: Option<bool>,
}

/// The run that a rerun repeats. Its digests are copied here, because the original run may be
/// deleted later.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct OriginalRun {
    /// The original run's id.
    pub run: String,
    /// The data digest of each input channel that has the same URI in the rerun.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub data: BTreeMap<String, String>,
    /// The digest of the run's packages.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub packages: Option<String>,
    /// The id of the run's container image.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub image: Option<String>,
    /// Whether the rerun works in a copy of the code, although the run worked in the user's folder.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub uses_code_snapshot: bool,
}
