//! Connections between the processes of a cluster: certificates and the cluster token.
//!
//! Certificates carry the DNS name [`CERTIFICATE_NAME`], so they are valid for any address. A
//! worker's own certificate carries only [`WORKER_CERTIFICATE_NAME`], so it cannot pass for a coordinator. With
//! TLS, both sides need a certificate from the cluster's CA.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

pub use api_tls::{CERTIFICATE_NAME, WORKER_CERTIFICATE_NAME};
use api_tls::{Reloadable, TlsError, read_file};
use tonic::metadata::{Ascii, MetadataValue};
use tonic::transport::{Certificate, Channel, ClientTlsConfig, Endpoint, Identity};

use crate::address::Address;
use crate::config::TlsSection;
use crate::ids::Secret;

/// The name prefix of console session cookies.
pub const SESSION_COOKIE: &str = "cohort-session-";
/// The gRPC metadata key of the cluster token.
pub const TOKEN_KEY: &str = "cohort-token";
/// The gRPC metadata key in which a follower reports the leader's address.
pub const LEADER_KEY: &str = "cohort-leader";
/// The gRPC metadata key that is set if no majority of coordinators responds. Retrying does not
/// help until more coordinators are running.
pub const NO_MAJORITY_KEY: &str = "cohort-no-majority";
/// The gRPC metadata key that is set if a request may only need more time, as during an election.
pub const BUSY_KEY: &str = "cohort-busy";
/// The gRPC metadata key of a request that is repeated after a long wait. Its value is an index
/// that the Raft log had reached before the first attempt.
pub const REPEATED_SINCE_KEY: &str = "cohort-repeated-since";
/// The gRPC metadata key that is set if the leader does not know the identity of a worker.
pub const REVOKED_KEY: &str = "cohort-revoked";
/// The gRPC metadata key with the name of the marker object that identifies the cluster's store.
/// The leader sends it to workers.
pub const STORE_MARK_KEY: &str = "cohort-store-mark";
/// The header with the request id, present in every HTTP and gRPC response.
pub const REQUEST_ID_KEY: &str = "x-cohort-request-id";

/// A path for probing a coordinator's main port. The response is 204 if that port also accepts HTTP
/// requests with access keys or job credentials.
pub const HTTP_PROBE_PATH: &str = "/cohort/http";

/// Longest time to connect.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// The interval between keepalive pings on an idle connection, which detect a host that is gone.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);
/// The timeout for the response to a keepalive ping.
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(5);

/// Invalid certificates or an invalid token.
#[derive(Debug, thiserror::Error)]
pub enum ConnectError {
    /// A file cannot be read.
    #[error(transparent)]
    File(#[from] TlsError),
    /// The certificates do not fit together.
    #[error("tls.ca, tls.certificate and tls.key do not form a valid TLS identity: {0}")]
    Tls(#[from] tonic::transport::Error),
    /// The token is not valid.
    #[error("token file `{}`: expected one line of printable ASCII characters", path.display())]
    Token {
        /// The file.
        path: PathBuf,
    },
}

/// A connection that opens on first use, and again after a failure. It picks up changes to the
/// `[tls]` files, and is cheap to clone.
#[derive(Clone, Debug)]
pub struct LazyConnection(Arc<Reloadable<(Endpoint, Channel)>>);

impl LazyConnection {
    /// Creates the connection without opening it. Must be called inside a tokio runtime.
    pub fn new(address: &Address, tls: &TlsSection) -> Result<Self, ConnectError> {
        let address = address.clone();
        let open = move |tls: &TlsSection| {
            endpoint(&address, tls).map(|endpoint| (endpoint.clone(), endpoint.connect_lazy()))
        };
        Ok(Self(Arc::new(Reloadable::new(tls, open)?)))
    }

    /// Returns the channel that all clones share.
    pub fn channel(&self) -> Channel {
        let (_, channel) = self.0.get();
        channel
    }

    /// Returns the remote address.
    pub fn address(&self) -> Option<Address> {
        let (endpoint, _) = self.0.get();
        endpoint.uri().authority().and_then(|it| it.as_str().parse().ok())
    }

    /// Opens a separate channel to the same address.
    pub fn separate_channel(&self) -> Channel {
        let (endpoint, _) = self.0.get();
        endpoint.connect_lazy()
    }
}

/// Configures the client side of a connection, with TLS if there are certificates.
pub fn endpoint(address: &Address, tls: &TlsSection) -> Result<Endpoint, ConnectError> {
    let scheme = if tls.is_enabled() { "https" } else { "http" };
    let endpoint = Endpoint::from_shared(format!("{scheme}://{address}"))?
        .connect_timeout(CONNECT_TIMEOUT)
        .tcp_nodelay(true)
        .http2_keep_alive_interval(KEEPALIVE_INTERVAL)
        .keep_alive_timeout(KEEPALIVE_TIMEOUT)
        .keep_alive_while_idle(true);
    if !tls.is_enabled() {
        return Ok(endpoint);
    }

    let ca = Certificate::from_pem(read_file("tls.ca", &tls.ca)?);
    let mut config = ClientTlsConfig::new().ca_certificate(ca).domain_name(CERTIFICATE_NAME);
    // A user who authenticates with an access key has no client certificate.
    if !tls.certificate.as_os_str().is_empty() {
        let certificate = read_file("tls.certificate", &tls.certificate)?;
        config = config.identity(Identity::from_pem(certificate, read_file("tls.key", &tls.key)?));
    }

    Ok(endpoint.tls_config(config)?)
}

/// Reads the cluster token.
pub fn read_token(path: &Path) -> Result<Secret, ConnectError> {
    let text = String::from_utf8(read_file("token file", path)?).unwrap_or_default();
    let token = text.trim_end_matches(['\r', '\n']);
    let is_printable = token.bytes().all(|b| b.is_ascii_graphic());
    if token.is_empty() || !is_printable {
        return Err(ConnectError::Token { path: path.to_owned() });
    }
    Ok(Secret::new(token))
}

/// Returns the token as gRPC metadata, marked as sensitive so that it is never logged.
pub fn token_metadata(token: &Secret) -> Option<MetadataValue<Ascii>> {
    let mut value = MetadataValue::try_from(token.reveal()).ok()?;
    value.set_sensitive(true);
    Some(value)
}
