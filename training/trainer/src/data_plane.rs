//! Derives a rank's connection options from the settings that its worker sends.

use std::sync::Arc;

use api::protocol::data_plane::DataPlane;
use api::protocol::tls::{Certificates, TlsError};
use collective::{TcpOptions, TlsMaterial, Transport};

/// The certificates of `[tls]` cannot be used.
#[derive(Debug, thiserror::Error)]
#[error("the certificates of [tls] cannot be used: {0}")]
pub struct DataPlaneError(#[from] TlsError);

/// Returns a listener's options. The worker also calls this at startup, to detect bad certificate
/// files before running a rank.
///
/// # Errors
/// Returns [`DataPlaneError`] if the certificates cannot be loaded.
pub fn tcp_options(data_plane: &DataPlane) -> Result<TcpOptions, DataPlaneError> {
    let tls = match &data_plane.tls {
        Some(tls) => Some(Arc::new(TlsMaterial::new(&Certificates::load(tls)?)?)),
        None => None,
    };
    Ok(TcpOptions { streams: data_plane.streams as usize, tls })
}

/// Returns the transport between ranks on the same host.
pub fn transport(data_plane: &DataPlane) -> Transport {
    if data_plane.shared_memory { Transport::Auto } else { Transport::Tcp }
}
