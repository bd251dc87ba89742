//! Encrypted connections between ranks.
//!
//! Both sides present a certificate from the cluster's CA. The rank handshake then runs inside the
//! encrypted connection and proves the peer's job and rank.

use std::fmt;
use std::io::{self, ErrorKind, IoSlice, Read, Write};
use std::net::TcpStream;
use std::sync::Arc;

use api_tls::{Certificates, TlsError, cluster_server_name};
use nix::sys::socket::MsgFlags;
use rustls::{ClientConfig, Connection, ServerConfig};
use socket2::SockRef;

/// Limit on encrypted bytes buffered for the socket: roughly the amount that one write sends.
const MAX_UNWRITTEN_BYTES: usize = 256 << 10;

/// The client and server TLS configurations for connections between ranks.
pub struct TlsMaterial {
    client: Arc<ClientConfig>,
    server: Arc<ServerConfig>,
}

impl fmt::Debug for TlsMaterial {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // The key must not appear in logs.
        f.debug_struct("TlsMaterial").finish_non_exhaustive()
    }
}

impl TlsMaterial {
    /// Builds both configurations from this host's certificates.
    ///
    /// # Errors
    /// [`TlsError`] if the certificates and the key do not match.
    pub fn new(certificates: &Certificates) -> Result<Self, TlsError> {
        let client = certificates.client_config_for_workers()?;
        let mut server = certificates.server_config()?;
        // Connections are never resumed, so session tickets are not needed.
        server.send_tls13_tickets = 0;
        Ok(Self { client: Arc::new(client), server: Arc::new(server) })
    }
}

/// A non-blocking TLS connection that buffers the bytes the socket does not accept yet.
pub(crate) struct TlsSession {
    connection: Connection,
    buffered_plaintext_bytes: usize,
    reached_eof: bool,
}

impl fmt::Debug for TlsSession {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TlsSession")
            .field("readable", &self.buffered_plaintext_bytes)
            .finish_non_exhaustive()
    }
}

/// A socket whose writes do not raise `SIGPIPE` if the peer is gone.
struct NoSigpipeSocket<'a>(&'a TcpStream);

impl Read for NoSigpipeSocket<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        (&mut &*self.0).read(buffer)
    }
}

impl Write for NoSigpipeSocket<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        SockRef::from(self.0).send_with_flags(bytes, MsgFlags::MSG_NOSIGNAL.bits())
    }

    fn write_vectored(&mut self, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        SockRef::from(self.0).send_vectored_with_flags(slices, MsgFlags::MSG_NOSIGNAL.bits())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl TlsSession {
    pub(crate) fn new_client(material: &TlsMaterial) -> io::Result<Self> {
        let connection =
            rustls::ClientConnection::new(material.client.clone(), cluster_server_name());
        Ok(Self::new(Connection::Client(connection.map_err(tls_to_io_error)?)))
    }

    pub(crate) fn new_server(material: &TlsMaterial) -> io::Result<Self> {
        let connection = rustls::ServerConnection::new(material.server.clone());
        Ok(Self::new(Connection::Server(connection.map_err(tls_to_io_error)?)))
    }

    fn new(mut connection: Connection) -> Self {
        connection.set_buffer_limit(Some(MAX_UNWRITTEN_BYTES));
        Self { connection, buffered_plaintext_bytes: 0, reached_eof: false }
    }

    /// Returns whether decrypted bytes are waiting to be read.
    pub(crate) fn has_buffered_input(&self) -> bool {
        self.buffered_plaintext_bytes > 0
    }

    /// Returns whether encrypted bytes are waiting to be written to the socket.
    pub(crate) fn has_unwritten_output(&self) -> bool {
        self.connection.wants_write()
    }

    /// Reads decrypted bytes. Returns `None` if none are available, and `Some(0)` at the end of the
    /// stream.
    pub(crate) fn read(
        &mut self,
        socket: &TcpStream,
        buffer: &mut [u8],
    ) -> io::Result<Option<usize>> {
        loop {
            match self.connection.reader().read(buffer) {
                Ok(0) => return Ok(Some(0)),
                Ok(bytes_read) => {
                    self.buffered_plaintext_bytes =
                        self.buffered_plaintext_bytes.saturating_sub(bytes_read);
                    return Ok(Some(bytes_read));
                }
                Err(error) if error.kind() == ErrorKind::WouldBlock => {}
                // A missing `close_notify` is harmless, because the framing detects truncation.
                Err(error) if error.kind() == ErrorKind::UnexpectedEof => return Ok(Some(0)),
                Err(error) => return Err(error),
            }

            if self.reached_eof {
                return Ok(Some(0));
            }

            match self.connection.read_tls(&mut NoSigpipeSocket(socket)) {
                Ok(bytes_read) => self.reached_eof = bytes_read == 0,
                Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(None),
                Err(error) if error.kind() == ErrorKind::Interrupted => continue,
                Err(error) => return Err(error),
            }

            match self.connection.process_new_packets() {
                Ok(state) => self.buffered_plaintext_bytes = state.plaintext_bytes_to_read(),
                Err(error) => {
                    // Sending the TLS alert to the peer is best effort.
                    let _ = self.flush(socket);
                    return Err(tls_to_io_error(error));
                }
            }
            self.flush(socket)?;
        }
    }

    /// Encrypts as many bytes as fit, and writes what the socket accepts; returns how many bytes
    /// were encrypted.
    pub(crate) fn write(
        &mut self,
        socket: &TcpStream,
        slices: &[IoSlice<'_>],
    ) -> io::Result<usize> {
        self.flush(socket)?;
        if self.has_unwritten_output() && !self.connection.is_handshaking() {
            return Ok(0);
        }

        let bytes_written = self.connection.writer().write_vectored(slices)?;
        self.flush(socket)?;
        Ok(bytes_written)
    }

    /// Writes what the socket accepts.
    pub(crate) fn flush(&mut self, socket: &TcpStream) -> io::Result<()> {
        while self.connection.wants_write() {
            match self.connection.write_tls(&mut NoSigpipeSocket(socket)) {
                Ok(_) => {}
                Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(()),
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }
}

/// Wraps a TLS error as `InvalidData`, which distinguishes it from socket errors.
fn tls_to_io_error(error: rustls::Error) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, PeerTlsError(error))
}

/// A TLS error, displayed with its likely cause.
#[derive(Debug)]
struct PeerTlsError(rustls::Error);

impl std::error::Error for PeerTlsError {}

impl fmt::Display for PeerTlsError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.0 {
            rustls::Error::InvalidMessage(_) => {
                write!(f, "it does not use TLS, but this rank has certificates ({})", self.0)
            }
            rustls::Error::InvalidCertificate(_) | rustls::Error::NoCertificatesPresented => {
                write!(f, "its certificate is not of this cluster's authority ({})", self.0)
            }
            rustls::Error::AlertReceived(_) => {
                write!(f, "it does not accept this host's certificate ({})", self.0)
            }
            other => write!(f, "the encryption failed ({other})"),
        }
    }
}
