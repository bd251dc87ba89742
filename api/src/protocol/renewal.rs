//! Renewing and retiring the cluster's token and its signing keys.

use serde::{Deserialize, Serialize};

use crate::ids::Secret;

/// The kind of secret that a renewal request is about.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum SecretKind {
    /// The cluster token, which coordinators and administrators present.
    Token,
    /// The key from which user keys and job credentials are derived.
    SigningKey,
}

impl SecretKind {
    /// Returns the CLI subcommand, which is also the name in the audit log.
    pub fn subcommand_name(self) -> &'static str {
        match self {
            Self::Token => "token",
            Self::SigningKey => "signing-key",
        }
    }

    /// Returns the name to use in a sentence.
    pub fn display_name(self) -> &'static str {
        match self {
            Self::Token => "token",
            Self::SigningKey => "signing key",
        }
    }
}

/// The action that a renewal request takes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum RenewalAction {
    /// Only lists the secrets.
    List,
    /// Creates a new secret. Previous ones are still accepted.
    Renew,
    /// Stops accepting previous secrets, unless something depends on them.
    Retire,
    /// Stops accepting previous secrets, even if something depends on them.
    #[serde(rename = "retire-anyway")]
    ForceRetire,
}

/// The lifecycle state of a token or signing key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum SecretState {
    /// In active use.
    Current,
    /// Superseded, but still accepted.
    Accepted,
    /// No longer accepted.
    Retired,
}

/// A token or a signing key, without its secret.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NumberedSecret {
    /// The version number, starting at 0.
    pub number: usize,
    /// The lifecycle state.
    pub state: SecretState,
    /// When this version came into use. `None` if it has been used since the cluster was created.
    pub since_ms: Option<u64>,
    /// Everything that stops working when this version is retired, such as "key key-19b of ann".
    /// Empty for the current version.
    pub needed_by: Vec<String>,
}

/// The response to every renewal action.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct RenewalResponse {
    /// All versions, oldest first.
    #[serde(rename = "all")]
    pub versions: Vec<NumberedSecret>,
    /// The new token, if the request created one.
    pub token: Option<Secret>,
    /// A new cluster uses one secret as both its token and its signing key. This is true if that
    /// secret is retired for one use, but still accepted for the other.
    pub is_half_retired: bool,
}
