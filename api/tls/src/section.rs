//! The `[tls]` section of cluster.toml.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

/// Certificates. Without them, Cohort listens on loopback addresses only.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct TlsSection {
    /// The cluster's CA certificate, as a PEM file. If empty, TLS is disabled.
    pub ca: PathBuf,
    /// Certificate of this host, as PEM file.
    pub certificate: PathBuf,
    /// Private key of this host, as PEM file.
    pub key: PathBuf,
}

impl TlsSection {
    /// Returns whether certificates are configured.
    pub fn is_enabled(&self) -> bool {
        !self.ca.as_os_str().is_empty()
    }

    /// If the section is incomplete, returns the names of two settings: one that is set, and one
    /// that is missing.
    pub fn find_missing_key(&self) -> Option<(&'static str, &'static str)> {
        let keys =
            [("tls.ca", &self.ca), ("tls.certificate", &self.certificate), ("tls.key", &self.key)];
        let find_key =
            |is_empty| keys.iter().find(|(_, path)| path.as_os_str().is_empty() == is_empty);
        let &(present_key, _) = find_key(false)?;
        let &(missing_key, _) = find_key(true)?;
        Some((present_key, missing_key))
    }
}
