//! Identifiers and counters, each with its own type.
//!
//! A *rank* is a process of a job, a *node* is a coordinator, and a *worker* is the program that runs
//! tasks on a host.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

// Defines an integer newtype that is displayed with `$letter` as a prefix, such as `g3`.
macro_rules! counter {
    ($(#[$doc:meta])* $name:ident($inner:ty), $letter:literal) => {
        $(#[$doc])*
        #[derive(
            Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
        )]
        #[serde(transparent)]
        pub struct $name(pub $inner);

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, concat!($letter, "{}"), self.0)
            }
        }

        impl $name {
            /// Returns the next value, saturating at the maximum.
            #[must_use]
            pub fn next(self) -> Self {
                Self(self.0.saturating_add(1))
            }
        }
    };
}

/// Implements the `String` conversions that let serde read and write a type as a string.
#[macro_export]
macro_rules! impl_string_conversions {
    ($name:ty) => {
        impl TryFrom<String> for $name {
            type Error = <Self as FromStr>::Err;
            fn try_from(text: String) -> Result<Self, Self::Error> {
                text.parse()
            }
        }

        impl From<$name> for String {
            fn from(value: $name) -> Self {
                value.to_string()
            }
        }
    };
}

/// Implements `Display` for a fieldless enum, using its serde variant names.
#[macro_export]
macro_rules! impl_display_via_serde {
    ($name:ty) => {
        impl std::fmt::Display for $name {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                serde::Serialize::serialize(self, f)
            }
        }
    };
}

counter!(
    /// Identifies one set of a workload's processes. The generation increases whenever that set
    /// changes, as on a restart. All messages and files from the processes carry their generation,
    /// so that those from an older generation can be rejected.
    Generation(u64),
    "g"
);
counter!(
    /// Number of a process within a job, from 0.
    Rank(u32),
    "r"
);
counter!(
    /// Number of completed optimiser steps.
    Step(u64),
    "s"
);
counter!(
    /// The id of a coordinator. The id is never 0, and is not reused if the coordinator loses its
    /// data.
    NodeId(u64),
    "n"
);

/// The name of a job, model, endpoint or worker.
///
/// It has 1 to 63 characters of `a-z`, `0-9` and `-`, and begins and ends with a letter or digit. This
/// is a DNS label, which is also valid as a file name, an object key and a host name.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Name(String);

/// Maximum length of a name.
const MAX_NAME_BYTES: usize = 63;

/// A string that is not a valid [`Name`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "`{found}` is not a valid name: expected 1 to 63 characters of a-z, 0-9 and `-`, with a letter or \
     digit at both ends"
)]
pub struct NameError {
    found: String,
}

impl Name {
    /// Returns an id made of the name and a numeric suffix. A long name is truncated to fit.
    pub fn with_number_suffix(&self, number: u64) -> Self {
        let suffix = format!("-{number}");
        let max_prefix_len = MAX_NAME_BYTES.saturating_sub(suffix.len()).min(self.0.len());
        Self(format!("{}{suffix}", self.0[..max_prefix_len].trim_end_matches('-')))
    }

    /// Returns the name as a string slice.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl FromStr for Name {
    type Err = NameError;

    fn from_str(text: &str) -> Result<Self, NameError> {
        let is_valid_edge =
            |b: Option<&u8>| b.is_some_and(|b| b.is_ascii_lowercase() || b.is_ascii_digit());
        let bytes = text.as_bytes();
        let has_valid_chars =
            bytes.iter().all(|b| b.is_ascii_lowercase() || b.is_ascii_digit() || *b == b'-');

        if bytes.len() <= MAX_NAME_BYTES
            && has_valid_chars
            && is_valid_edge(bytes.first())
            && is_valid_edge(bytes.last())
        {
            Ok(Self(text.to_owned()))
        } else {
            Err(NameError { found: text.chars().take(80).collect() })
        }
    }
}

impl AsRef<str> for Name {
    fn as_ref(&self) -> &str {
        &self.0
    }
}

impl_string_conversions!(Name);

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// A model, with or without its version: `digits` or `digits:3`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct ModelId {
    /// The model's name.
    pub name: Name,
    /// The version, starting at 1. `None` means the newest.
    pub version: Option<u32>,
}

impl FromStr for ModelId {
    type Err = ModelIdError;

    fn from_str(text: &str) -> Result<Self, ModelIdError> {
        let (name, version) = match text.split_once(':') {
            Some((name, version)) => (name, Some(version)),
            None => (text, None),
        };

        let version = version.map(|version| version.parse().ok().filter(|version| *version > 0));
        match version {
            // A version was given, but it is not a positive integer.
            Some(None) => Err(ModelIdError::Version(text.chars().take(80).collect())),
            version => Ok(Self { name: name.parse()?, version: version.flatten() }),
        }
    }
}

/// A string that is not a valid [`ModelId`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ModelIdError {
    /// The name is not valid.
    #[error(transparent)]
    Name(#[from] NameError),
    /// The version is not valid.
    #[error(
        "`{0}` is not a valid model version: expected NAME or NAME:VERSION, such as `digits:3`"
    )]
    Version(String),
}

impl_string_conversions!(ModelId);

impl fmt::Display for ModelId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.version {
            Some(version) => write!(f, "{}:{version}", self.name),
            None => write!(f, "{}", self.name),
        }
    }
}

/// The id of a process on a worker.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct TaskId {
    /// The id of the workload.
    pub workload: Name,
    /// The generation in which the process was started.
    pub generation: Generation,
    /// The rank of a training process, or the replica index of a serving process.
    pub rank: Rank,
}

impl fmt::Display for TaskId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}/{}", self.workload, self.generation, self.rank)
    }
}

/// A secret. `Debug` shows only dots, and it must never be written to the Raft log. It can be serialised,
/// because ranks get it through their control socket.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Secret(String);

impl Secret {
    /// Wraps a secret string.
    pub fn new(text: impl Into<String>) -> Self {
        Self(text.into())
    }

    /// Returns the secret in plain text.
    pub fn reveal(&self) -> &str {
        &self.0
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret(…)")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_dns_labels() {
        for valid_name in ["a", "digits", "rust-lm-2", "0x"] {
            assert_eq!(
                valid_name.parse::<Name>().map(|n| n.to_string()).as_deref(),
                Ok(valid_name)
            );
        }

        let too_long = "a".repeat(64);
        for invalid_name in ["", "-a", "a-", "A", "a_b", "a/b", "ä", too_long.as_str()] {
            assert!(invalid_name.parse::<Name>().is_err(), "{invalid_name:?} was accepted");
        }
    }

    #[test]
    fn debug_output_hides_a_secret() {
        assert_eq!(format!("{:?}", Secret::new("hunter2")), "Secret(…)");
    }
}
