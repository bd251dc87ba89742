//! Renewing and retiring the cluster's token and its signing keys.

use serde::{Deserialize, Serialize};

use crate::ids::Secret;

/// Which of the two a request is about.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Subject {
    /// What coordinators and administrators show.
    Token,
    /// What the keys of users and the credentials of jobs follow from.
    SigningKey,
}

impl Subject {
    /// Its command, and its name in the audit log.
    pub fn command(self) -> &'static str {
        match self {
            Self::Token => "token",
            Self::SigningKey => "signing-key",
        }
    }

    /// Its name in a sentence.
    pub fn noun(self) -> &'static str {
        match self {
            Self::Token => "token",
            Self::SigningKey => "signing key",
        }
    }
}

/// What is done.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Step {
    /// Nothing.
    List,
    /// Makes a new one. The former ones are still accepted.
    Renew,
    /// Stops accepting the former ones, unless something depends on them.
    Retire,
    /// The same, whatever depends on them.
    RetireAnyway,
}

/// Whether one is used and accepted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum State {
    /// It is used.
    Current,
    /// It is only accepted.
    Accepted,
    /// It is refused.
    Retired,
}

/// A token or a signing key, without its secret.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Numbered {
    /// The first has 0.
    pub number: usize,
    /// Its state.
    pub state: State,
    /// From when it was used; absent: from the cluster's beginning.
    pub since_ms: Option<u64>,
    /// What stops working when it is retired, such as "key key-19b of ann". The current one lists nothing.
    pub needed_by: Vec<String>,
}

/// The answer to every step.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Answer {
    /// Oldest first.
    pub all: Vec<Numbered>,
    /// The token that the request has made.
    pub token: Option<Secret>,
    /// The first token is also the first signing key, and only one of the two is retired.
    pub is_half_retired: bool,
}
