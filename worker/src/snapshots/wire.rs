//! The protocol with which workers exchange shards. A connection carries one request.
//!
//! A message is a four-byte length and JSON. Blocks follow the message that has their checksums.
//! Both sides first prove that they know the command's secret, without sending it. As between
//! ranks, the connection uses mutual TLS if the cluster encrypts its data.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use api::config::TlsSection;
use api::protocol::tls::{Certificates, TlsError, cluster_server_name};
use api::random::random_hex;
use api::{Name, Secret};
use hmac::{Hmac, KeyInit, Mac};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use sha2::Sha256;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio_rustls::{TlsAcceptor, TlsConnector};

use super::cache::{BLOCK_BYTES, ShardId};

/// How long the other worker may take for a handshake, a message or a block.
pub(super) const STALL_TIMEOUT: Duration = Duration::from_secs(5);
const MAX_HANDSHAKE_BYTES: u32 = 1 << 10;
/// Enough for the checksums of a shard of 350 GiB.
const MAX_MESSAGE_BYTES: u32 = 16 << 20;
/// rustls reads 4 KiB at a time. Without a buffer, those system calls cost more than the copy.
const TLS_READ_BUFFER_BYTES: usize = 128 << 10;

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Request {
    /// The response lists the shards that the worker holds.
    List,
    /// The response says whether to send the blocks. A second response confirms their arrival.
    Put { shard: ShardId, checksums: Vec<u32> },
    /// The response has the checksums of these blocks, or of all blocks.
    Get { shard: ShardId, blocks: Option<Vec<usize>> },
}

/// The client's first message.
#[derive(Serialize, Deserialize)]
pub(super) struct Greeting {
    pub(super) command: Name,
    nonce: String,
}

/// What the workers of one command have in common.
#[derive(PartialEq)]
pub(super) struct Credentials {
    pub(super) command: Name,
    pub(super) epoch: u64,
    pub(super) secret: Secret,
}

impl Credentials {
    /// `role` keeps one side's proof from being sent back as the other's.
    fn mac(&self, role: &str, nonces: [&str; 2]) -> io::Result<Hmac<Sha256>> {
        let fields = ("cohort snapshots 1", role, &self.command, self.epoch, nonces);
        let mut mac = Hmac::<Sha256>::new_from_slice(self.secret.reveal().as_bytes())
            .expect("HMAC takes a key of any length");
        mac.update(&serde_json::to_vec(&fields)?);
        Ok(mac)
    }

    fn prove(&self, role: &str, nonces: [&str; 2]) -> io::Result<Vec<u8>> {
        Ok(self.mac(role, nonces)?.finalize().into_bytes().to_vec())
    }

    fn verify(&self, role: &str, nonces: [&str; 2], proof: &[u8]) -> io::Result<()> {
        let result = self.mac(role, nonces)?.verify_slice(proof);
        result.map_err(|_| io::Error::other("the workers have different secrets for the command"))
    }
}

pub(super) trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

/// Opens and accepts connections, with or without TLS.
#[derive(Clone, Default)]
pub(super) struct Transport {
    tls: Option<(TlsConnector, TlsAcceptor)>,
}

impl Transport {
    pub(super) fn new(tls: Option<&TlsSection>) -> Result<Self, TlsError> {
        let Some(tls) = tls else { return Ok(Self::default()) };
        let certificates = Certificates::load(tls)?;
        let connector = TlsConnector::from(Arc::new(certificates.client_config_for_workers()?));
        let acceptor = TlsAcceptor::from(Arc::new(certificates.server_config()?));
        Ok(Self { tls: Some((connector, acceptor)) })
    }

    /// Opens an authenticated connection.
    pub(super) async fn connect(
        &self,
        address: SocketAddr,
        credentials: &Credentials,
    ) -> io::Result<Connection> {
        let socket = TcpStream::connect(address).await?;
        socket.set_nodelay(true)?;
        let stream: Box<dyn Stream> = match &self.tls {
            Some((connector, _)) => {
                let socket = BufReader::with_capacity(TLS_READ_BUFFER_BYTES, socket);
                Box::new(connector.connect(cluster_server_name(), socket).await?)
            }
            None => Box::new(socket),
        };

        let mut connection = Connection::new(stream);
        connection.authenticate_server(credentials).await?;
        Ok(connection)
    }

    /// Accepts a connection. [`Connection::authenticate_client`] must follow.
    pub(super) async fn accept(&self, socket: TcpStream) -> io::Result<Connection> {
        socket.set_nodelay(true)?;
        let stream: Box<dyn Stream> = match &self.tls {
            Some((_, acceptor)) => {
                let socket = BufReader::with_capacity(TLS_READ_BUFFER_BYTES, socket);
                Box::new(acceptor.accept(socket).await?)
            }
            None => Box::new(socket),
        };
        Ok(Connection::new(stream))
    }
}

pub(super) struct Connection {
    stream: Box<dyn Stream>,
    message_limit: u32,
}

impl Connection {
    pub(super) fn new(stream: Box<dyn Stream>) -> Self {
        Self { stream, message_limit: MAX_HANDSHAKE_BYTES }
    }

    pub(super) async fn authenticate_server(
        &mut self,
        credentials: &Credentials,
    ) -> io::Result<()> {
        let nonce = random_hex::<16>().map_err(io::Error::other)?;
        self.send(Greeting { command: credentials.command.clone(), nonce: nonce.clone() }).await?;
        let server_nonce: String = self.receive().await?;

        let nonces = [nonce.as_str(), server_nonce.as_str()];
        self.send(credentials.prove("client", nonces)?).await?;
        let proof: Vec<u8> = self.receive().await?;
        credentials.verify("server", nonces, &proof)?;

        self.message_limit = MAX_MESSAGE_BYTES;
        Ok(())
    }

    pub(super) async fn authenticate_client(
        &mut self,
        greeting: &Greeting,
        credentials: &Credentials,
    ) -> io::Result<()> {
        let nonce = random_hex::<16>().map_err(io::Error::other)?;
        self.send(nonce.clone()).await?;

        let nonces = [greeting.nonce.as_str(), nonce.as_str()];
        let proof: Vec<u8> = self.receive().await?;
        credentials.verify("client", nonces, &proof)?;
        self.send(credentials.prove("server", nonces)?).await?;

        self.message_limit = MAX_MESSAGE_BYTES;
        Ok(())
    }

    pub(super) async fn send<T: Serialize>(&mut self, message: T) -> io::Result<()> {
        let json = serde_json::to_vec(&Ok::<T, String>(message))?;
        self.send_frame(&json).await
    }

    /// Makes the other side's [`Self::receive`] fail with this error.
    pub(super) async fn send_error(&mut self, error: &io::Error) -> io::Result<()> {
        let json = serde_json::to_vec(&Err::<(), String>(error.to_string()))?;
        self.send_frame(&json).await
    }

    async fn send_frame(&mut self, json: &[u8]) -> io::Result<()> {
        let length = u32::try_from(json.len()).map_err(io::Error::other)?;
        let mut frame = length.to_be_bytes().to_vec();
        frame.extend_from_slice(json);
        self.send_bytes(&frame).await
    }

    pub(super) async fn receive<T: DeserializeOwned>(&mut self) -> io::Result<T> {
        let length = within(STALL_TIMEOUT, self.stream.read_u32()).await?;
        if length > self.message_limit {
            return Err(io::Error::other(
                "a message is too long; check that all workers have the same worker.plaintext_data",
            ));
        }

        let mut json = vec![0; length as usize];
        self.receive_bytes(&mut json).await?;
        serde_json::from_slice::<Result<T, String>>(&json)?.map_err(io::Error::other)
    }

    pub(super) async fn send_bytes(&mut self, bytes: &[u8]) -> io::Result<()> {
        for block in bytes.chunks(BLOCK_BYTES) {
            within(STALL_TIMEOUT, self.stream.write_all(block)).await?;
        }
        within(STALL_TIMEOUT, self.stream.flush()).await
    }

    pub(super) async fn receive_bytes(&mut self, bytes: &mut [u8]) -> io::Result<()> {
        for block in bytes.chunks_mut(BLOCK_BYTES) {
            within(STALL_TIMEOUT, self.stream.read_exact(block)).await?;
        }
        Ok(())
    }
}

/// Fails if `work` takes longer than `limit`.
pub(super) async fn within<T>(
    limit: Duration,
    work: impl Future<Output = io::Result<T>>,
) -> io::Result<T> {
    let result = tokio::time::timeout(limit, work).await;
    result.map_err(|_| io::Error::other(format!("no response within {limit:?}")))?
}
