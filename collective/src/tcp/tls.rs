//! Encrypted connections between ranks.
//!
//! Both sides show a certificate of the cluster's authority. Inside the encrypted connection, the
//! handshake of ranks proves which job and which rank the other side is.

use std::fmt;
use std::io::{self, ErrorKind, IoSlice, Read, Write};
use std::net::TcpStream;
use std::sync::Arc;

use api_tls::{Certificates, TlsError, member_name};
use nix::sys::socket::MsgFlags;
use rustls::{ClientConfig, Connection, ServerConfig};
use socket2::SockRef;

/// Most encrypted bytes that wait for the socket: about as much as one write sends.
const UNWRITTEN_BYTES_MAX: usize = 256 << 10;

/// What both sides of a connection need.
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
    /// From this host's certificates.
    ///
    /// # Errors
    /// [`TlsError`] if they do not belong together.
    pub fn new(certificates: &Certificates) -> Result<Self, TlsError> {
        let (client, mut server) = (certificates.client_of_workers()?, certificates.server()?);
        // Connections are never resumed.
        server.send_tls13_tickets = 0;
        Ok(Self { client: Arc::new(client), server: Arc::new(server) })
    }
}

/// One encrypted connection. It never blocks: bytes that the socket does not accept wait here.
pub(crate) struct Session {
    connection: Connection,
    /// Decrypted bytes that were not read.
    readable: usize,
    ended: bool,
}

impl fmt::Debug for Session {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Session").field("readable", &self.readable).finish_non_exhaustive()
    }
}

/// A socket whose writes raise no signal if the peer is gone.
struct Silent<'a>(&'a TcpStream);

impl Read for Silent<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        (&mut &*self.0).read(buffer)
    }
}

impl Write for Silent<'_> {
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

impl Session {
    pub(crate) fn connecting(material: &TlsMaterial) -> io::Result<Self> {
        let connection = rustls::ClientConnection::new(material.client.clone(), member_name());
        Ok(Self::new(Connection::Client(connection.map_err(failed)?)))
    }

    pub(crate) fn accepting(material: &TlsMaterial) -> io::Result<Self> {
        let connection = rustls::ServerConnection::new(material.server.clone());
        Ok(Self::new(Connection::Server(connection.map_err(failed)?)))
    }

    fn new(mut connection: Connection) -> Self {
        connection.set_buffer_limit(Some(UNWRITTEN_BYTES_MAX));
        Self { connection, readable: 0, ended: false }
    }

    /// Whether decrypted bytes wait to be read.
    pub(crate) fn has_buffered(&self) -> bool {
        self.readable > 0
    }

    /// Whether encrypted bytes wait for the socket.
    pub(crate) fn has_unwritten(&self) -> bool {
        self.connection.wants_write()
    }

    /// Reads what has arrived: none if nothing has, 0 at the end of the stream.
    pub(crate) fn read(
        &mut self,
        socket: &TcpStream,
        buffer: &mut [u8],
    ) -> io::Result<Option<usize>> {
        loop {
            match self.connection.reader().read(buffer) {
                Ok(0) => return Ok(Some(0)),
                Ok(read) => {
                    self.readable = self.readable.saturating_sub(read);
                    return Ok(Some(read));
                }
                Err(error) if error.kind() == ErrorKind::WouldBlock => {}
                // A missing end of TLS does not matter, because frames show whether they are
                // complete.
                Err(error) if error.kind() == ErrorKind::UnexpectedEof => return Ok(Some(0)),
                Err(error) => return Err(error),
            }
            if self.ended {
                return Ok(Some(0));
            }
            match self.connection.read_tls(&mut Silent(socket)) {
                Ok(read) => self.ended = read == 0,
                Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(None),
                Err(error) if error.kind() == ErrorKind::Interrupted => continue,
                Err(error) => return Err(error),
            }
            match self.connection.process_new_packets() {
                Ok(state) => self.readable = state.plaintext_bytes_to_read(),
                Err(error) => {
                    // Tries once to send the reason to the peer.
                    let _ = self.flush(socket);
                    return Err(failed(error));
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
        if self.has_unwritten() && !self.connection.is_handshaking() {
            return Ok(0);
        }
        let written = self.connection.writer().write_vectored(slices)?;
        self.flush(socket)?;
        Ok(written)
    }

    /// Writes what the socket accepts.
    pub(crate) fn flush(&mut self, socket: &TcpStream) -> io::Result<()> {
        while self.connection.wants_write() {
            match self.connection.write_tls(&mut Silent(socket)) {
                Ok(_) => {}
                Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(()),
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }
}

/// An error of TLS. Its kind distinguishes it from the errors of the socket.
fn failed(error: rustls::Error) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, Refusal(error))
}

/// Why the encryption with a peer failed.
#[derive(Debug)]
struct Refusal(rustls::Error);

impl std::error::Error for Refusal {}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.0 {
            rustls::Error::InvalidMessage(_) => {
                write!(f, "it does not encrypt, but this rank has certificates ({})", self.0)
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
