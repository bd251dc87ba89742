//! The options of a rank's connections, from what its worker tells it.

use std::sync::Arc;

use api::protocol::data_plane::DataPlane;
use api::protocol::tls::{Certificates, TlsError};
use collective::{TcpOptions, TlsMaterial, Transport};

/// The certificates of `[tls]` cannot be used.
#[derive(Debug, thiserror::Error)]
#[error("the certificates of [tls] cannot be used: {0}")]
pub struct DataPlaneError(#[from] TlsError);

/// The options of a listener. A worker also calls this when it starts, to find wrong files before
/// it runs a rank.
///
/// # Errors
/// [`DataPlaneError`].
pub fn tcp_options(data: &DataPlane) -> Result<TcpOptions, DataPlaneError> {
    let tls = match &data.tls {
        Some(tls) => Some(Arc::new(TlsMaterial::new(&Certificates::load(tls)?)?)),
        None => None,
    };
    Ok(TcpOptions { streams: data.streams as usize, tls })
}

/// How the ranks of one host reach each other.
pub fn transport(data: &DataPlane) -> Transport {
    if data.shared_memory { Transport::Auto } else { Transport::Tcp }
}
