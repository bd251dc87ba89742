//! A non-blocking socket to a peer, with optional TLS.

use std::io::{self, ErrorKind, IoSlice, Read};
use std::net::{Shutdown, TcpStream};
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use nix::sys::socket::MsgFlags;
use socket2::SockRef;

use crate::tcp::tls::TlsSession;

/// A connection that is shared between the rank's thread and any thread that aborts the group.
#[derive(Clone, Debug)]
pub(crate) struct PeerSocket {
    socket: Arc<TcpStream>,
    /// Must only be locked briefly, because an abort needs the lock to send its failure notice.
    session: Option<Arc<Mutex<TlsSession>>>,
}

/// The connections to a peer, authenticated and non-blocking.
#[derive(Clone, Debug)]
pub(crate) struct PeerConnections {
    /// The connections that carry the data of collective and point-to-point calls.
    pub data: Vec<PeerSocket>,
    /// Carries only the notice that a rank sends to its peers when it fails.
    pub notices: PeerSocket,
}

impl PeerSocket {
    /// Wraps a non-blocking socket. Without a session, traffic is not encrypted.
    pub(crate) fn new(socket: TcpStream, session: Option<TlsSession>) -> Self {
        let session = session.map(|session| Arc::new(Mutex::new(session)));
        Self { socket: Arc::new(socket), session }
    }

    pub(crate) fn socket(&self) -> &TcpStream {
        &self.socket
    }

    pub(crate) fn descriptor(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }

    fn lock_session(&self) -> Option<MutexGuard<'_, TlsSession>> {
        let session = self.session.as_ref()?;
        Some(session.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Reads available bytes. Returns `None` if there are none, and `Some(0)` at the end of the
    /// stream.
    pub(crate) fn read(&self, buffer: &mut [u8]) -> io::Result<Option<usize>> {
        if let Some(mut session) = self.lock_session() {
            return session.read(&self.socket, buffer);
        }

        loop {
            match (&*self.socket).read(buffer) {
                Ok(bytes_read) => return Ok(Some(bytes_read)),
                Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(None),
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
    }

    /// Reads like `read`, but appends to `bytes`, up to a total length of `target_len`.
    pub(crate) fn read_append(
        &self,
        bytes: &mut Vec<u8>,
        target_len: usize,
    ) -> io::Result<Option<usize>> {
        let previous_len = bytes.len();
        bytes.resize(target_len, 0);
        let result = self.read(&mut bytes[previous_len..]);
        bytes.truncate(previous_len + result.as_ref().ok().copied().flatten().unwrap_or(0));
        result
    }

    /// Writes without blocking and returns the byte count, which may be 0.
    pub(crate) fn write(&self, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        if let Some(mut session) = self.lock_session() {
            return session.write(&self.socket, slices);
        }

        // Without this flag a write to a dead peer raises SIGPIPE, which may end this process.
        let flags = MsgFlags::MSG_NOSIGNAL.bits();
        loop {
            match SockRef::from(&*self.socket).send_vectored_with_flags(slices, flags) {
                Ok(bytes_written) => return Ok(bytes_written),
                Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(0),
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
    }

    /// Returns whether the TLS session holds decrypted bytes that have not been read.
    pub(crate) fn has_buffered_input(&self) -> bool {
        self.lock_session().is_some_and(|session| session.has_buffered_input())
    }

    /// Returns whether the TLS session holds encrypted bytes that have not been sent.
    pub(crate) fn has_unwritten_output(&self) -> bool {
        self.lock_session().is_some_and(|session| session.has_unwritten_output())
    }

    /// Writes as many buffered TLS bytes as the socket accepts.
    pub(crate) fn flush(&self) -> io::Result<()> {
        self.lock_session().map_or(Ok(()), |mut session| session.flush(&self.socket))
    }

    pub(crate) fn shutdown(&self, how: Shutdown) {
        // An error means that the connection is already gone.
        let _ = self.socket.shutdown(how);
    }
}
