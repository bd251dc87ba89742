//! Options for the connections of a group.

use std::sync::Arc;

use crate::tcp::tls::TlsMaterial;

/// Limit on the data connections to one peer.
pub(crate) const MAX_STREAMS: usize = api_job::MAX_STREAMS as usize;

/// Options for connections. All ranks must use the same number of streams; they compare it when the
/// group forms.
#[derive(Clone, Debug)]
pub struct TcpOptions {
    /// Number of data connections to each peer, 1 to 8. Payloads of 1 MiB or more are striped over
    /// them. Use several if one connection cannot saturate the network.
    pub streams: usize,
    /// If set, every connection between ranks is encrypted, and both sides must present a
    /// certificate from the cluster's CA. Otherwise nothing is encrypted.
    pub tls: Option<Arc<TlsMaterial>>,
}

impl Default for TcpOptions {
    fn default() -> Self {
        Self { streams: 1, tls: None }
    }
}
