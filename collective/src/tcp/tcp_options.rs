//! Options for the connections of a group.

use std::sync::Arc;

use crate::tcp::tls::TlsMaterial;

/// Most streams to one peer.
pub(crate) const STREAMS_MAX: usize = api_job::STREAMS_MAX as usize;

/// Options for connections. All ranks must use the same number of streams; they compare it when the
/// group forms.
#[derive(Clone, Debug)]
pub struct TcpOptions {
    /// Connections for data to each peer, 1 to 8. They share payloads of a mebibyte and more. Use
    /// several if one connection cannot use the whole bandwidth of the network.
    pub streams: usize,
    /// Certificates. With them every connection between ranks is encrypted, and both sides must
    /// show a certificate of the cluster's authority. Without them nothing is encrypted.
    pub tls: Option<Arc<TlsMaterial>>,
}

impl Default for TcpOptions {
    fn default() -> Self {
        Self { streams: 1, tls: None }
    }
}
