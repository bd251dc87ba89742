//! A setting that a user has asked for, and that has no effect. `api/src/ignored.rs` says how such
//! settings reach the user.

use std::fmt;

use serde::{Deserialize, Serialize};

/// A request member, or a setting of a file, that was accepted but has no effect.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct IgnoredSetting {
    /// The setting's path, such as `OutputDataConfig.KmsKeyId` or `parallel.tensor`.
    pub name: String,
    /// Why it has no effect, or what happens instead.
    pub reason: String,
    /// Whether the setting was meant to protect data, as an encryption key or a private network is.
    #[serde(default)]
    pub protection: bool,
}

impl IgnoredSetting {
    /// Creates the report for a setting that protects nothing.
    pub fn new(name: impl Into<String>, reason: impl Into<String>) -> Self {
        Self { name: name.into(), reason: reason.into(), protection: false }
    }

    /// Creates the report for a protection that is not given.
    pub fn protection(name: impl Into<String>, reason: impl Into<String>) -> Self {
        Self { protection: true, ..Self::new(name, reason) }
    }
}

impl fmt::Display for IgnoredSetting {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "`{}` has no effect: {}", self.name, self.reason)
    }
}
