//! Invitations: expiring tokens that let new hosts join a cluster.

use std::fmt;
use std::str::FromStr;

use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use serde::{Deserialize, Serialize};

use crate::address::Address;
use crate::config::ClusterConfig;
use crate::ids::Secret;

/// The label used when encrypting an invitation's expiry time.
pub const EXPIRY_ENCRYPTION_LABEL: &str = "invitation";

/// Everything a new host needs to reach the coordinators, encoded as one Base64 string.
///
/// An invitation must be kept secret, because anyone who has it can join until it expires. While
/// access roles are disabled, a joining host also receives the cluster token.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Invitation {
    /// The coordinators' addresses.
    pub coordinators: Vec<Address>,
    /// If the cluster uses TLS: the CA certificate, a certificate that expires with the invitation,
    /// and its key.
    pub tls: Option<[Secret; 3]>,
    /// When the invitation expires, in milliseconds since the Unix epoch.
    pub expires_ms: u64,
    /// The expiry time, encrypted with the cluster token. If the invitation has a limited number of
    /// uses, a space and the id of its record are appended.
    #[serde(rename = "pass")]
    pub join_token: Secret,
}

/// The credentials and settings that a new host receives for a valid invitation.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct WorkerSettings {
    /// The cluster token. Empty if the worker has its own identity and key.
    pub token: Secret,
    /// The JSON of the worker's own certificate and key, encrypted with the invitation's
    /// `join_token`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "sealed_tls")]
    pub encrypted_tls: Option<String>,
    /// The contents of the coordinator's `tls.ca`, `tls.certificate` and `tls.key` files, if the
    /// worker gets the token.
    pub tls: Option<[Secret; 3]>,
    /// The settings of the coordinator.
    pub config: ClusterConfig,
}

/// A string that is not a valid invitation.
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
