//! Invitations, with which new hosts join a cluster until they expire.

use std::fmt;
use std::str::FromStr;

use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use serde::{Deserialize, Serialize};

use crate::address::Address;
use crate::config::ClusterConfig;
use crate::ids::Secret;

/// The name with which the time of expiry is encrypted.
pub const EXPIRY: &str = "invitation";

/// What a new host needs to reach the coordinators. Its text is one word. It must be kept secret: until it expires,
/// whoever has it can join. While roles are off, that yields the cluster's token.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Invitation {
    /// The coordinators.
    pub coordinators: Vec<Address>,
    /// If the cluster has certificates: that of its authority, one that expires with the invitation, and its key.
    pub tls: Option<[Secret; 3]>,
    /// When it expires, in milliseconds since the Unix epoch.
    pub expires_ms: u64,
    /// The same, encrypted with the cluster's token. If its uses are counted, a space and the id of its record follow.
    pub pass: Secret,
}

/// What a new host gets for a valid invitation.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct WorkerSettings {
    /// The cluster's token. Empty: the worker has an identity, and uses its own key.
    pub token: Secret,
    /// The JSON of its own certificate and key, encrypted with the pass of the invitation.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sealed_tls: Option<String>,
    /// The contents of the coordinator's files `tls.ca`, `tls.certificate` and `tls.key`, if it gets the token.
    pub tls: Option<[Secret; 3]>,
    /// The settings of the coordinator.
    pub config: ClusterConfig,
}

/// A text that is no invitation.
#[derive(Debug, thiserror::Error)]
#[error(
    "the invitation is invalid or incomplete: copy everything that `cluster invite` has printed"
)]
pub struct InvitationError;

impl fmt::Display for Invitation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let json = serde_json::to_vec(self).map_err(|_| fmt::Error)?;
        f.write_str(&BASE64_URL_SAFE_NO_PAD.encode(json))
    }
}

impl FromStr for Invitation {
    type Err = InvitationError;

    fn from_str(text: &str) -> Result<Self, InvitationError> {
        let json = BASE64_URL_SAFE_NO_PAD.decode(text.trim()).map_err(|_| InvitationError)?;
        serde_json::from_slice(&json).map_err(|_| InvitationError)
    }
}
