//! The section `[tls]` of cluster.toml.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

/// Certificates. Without them, the program listens on loopback addresses only.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct TlsSection {
    /// Certificate of the cluster's authority, as PEM file; empty: no TLS.
    pub ca: PathBuf,
    /// Certificate of this host, as PEM file.
    pub certificate: PathBuf,
    /// Private key of this host, as PEM file.
    pub key: PathBuf,
}

impl TlsSection {
    /// Whether certificates are configured.
    pub fn is_enabled(&self) -> bool {
        !self.ca.as_os_str().is_empty()
    }

    /// A key that is set and one that is not, if only some of them are set.
    pub fn half(&self) -> Option<(&'static str, &'static str)> {
        let keys =
            [("tls.ca", &self.ca), ("tls.certificate", &self.certificate), ("tls.key", &self.key)];
        let find = |empty| keys.iter().find(|(_, path)| path.as_os_str().is_empty() == empty);
        Some((find(false)?.0, find(true)?.0))
    }
}
