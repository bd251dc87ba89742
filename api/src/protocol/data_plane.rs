//! Settings for the connections between a job's ranks. A worker reads them from its cluster.toml
//! and sends them to its ranks. They contain the paths of the TLS files, but never a key itself.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use crate::config::{ClusterConfig, TlsSection};

/// How a rank connects to the other ranks. Except for the address and the paths, these settings
/// must be the same on all workers of a job. The ranks compare their settings when they connect.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct DataPlane {
    /// Address to listen on.
    pub address: IpAddr,
    /// Number of data connections to each other rank.
    pub streams: u32,
    /// Whether ranks on one host exchange data through shared memory.
    pub shared_memory: bool,
    /// The certificates. `None` if traffic is not encrypted.
    pub tls: Option<TlsSection>,
}

impl DataPlane {
    /// Returns a worker's data plane settings. If there are certificates, ranks use them even on
    /// loopback, so that all workers follow the same rule.
    pub fn from_config(config: &ClusterConfig) -> Self {
        let worker = &config.worker;
        let encrypts = config.tls.is_enabled() && !worker.plaintext_data;
        Self {
            address: worker.data_ip(),
            streams: worker.data_streams,
            shared_memory: worker.shared_memory,
            tls: encrypts.then(|| config.tls.clone()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranks_encrypt_if_there_are_certificates_unless_the_user_turns_it_off() {
        let mut config = ClusterConfig::default();
        assert_eq!(DataPlane::from_config(&config).tls, None);

        config.tls.ca = "ca.pem".into();
        assert_eq!(
            DataPlane::from_config(&config).tls,
            Some(config.tls.clone()),
            "on loopback, too"
        );

        config.worker.data_address = Some(IpAddr::from([10, 0, 0, 1]));
        assert_eq!(DataPlane::from_config(&config).tls, Some(config.tls.clone()));

        config.worker.plaintext_data = true;
        assert_eq!(DataPlane::from_config(&config).tls, None);
    }
}
