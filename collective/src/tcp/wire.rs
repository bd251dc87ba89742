//! One non-blocking connection, encrypted or not.

use std::io::{self, ErrorKind, IoSlice, Read};
use std::net::{Shutdown, TcpStream};
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use nix::sys::socket::MsgFlags;
use socket2::SockRef;

use crate::tcp::tls::Session;

/// A connection, which the rank's thread and an abort from another thread use.
#[derive(Clone, Debug)]
pub(crate) struct Wire {
    socket: Arc<TcpStream>,
    /// Locked only for a short time, because an abort sends its failure notice through it.
    session: Option<Arc<Mutex<Session>>>,
}

/// The connections to a peer, authenticated and non-blocking.
#[derive(Clone, Debug)]
pub(crate) struct Connection {
    /// For the frames of calls; one per stream.
    pub data: Vec<Wire>,
    /// For the failure notice.
    pub notices: Wire,
}

impl Wire {
    /// From a non-blocking socket; without a session, bytes are not encrypted.
    pub(crate) fn new(socket: TcpStream, session: Option<Session>) -> Self {
        let session = session.map(|session| Arc::new(Mutex::new(session)));
        Self { socket: Arc::new(socket), session }
    }

    pub(crate) fn socket(&self) -> &TcpStream {
        &self.socket
    }

    pub(crate) fn descriptor(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }

    fn session(&self) -> Option<MutexGuard<'_, Session>> {
        let session = self.session.as_ref()?;
        Some(session.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Reads what has arrived: none if nothing has, 0 at the end of the stream.
    pub(crate) fn read(&self, buffer: &mut [u8]) -> io::Result<Option<usize>> {
        if let Some(mut session) = self.session() {
            return session.read(&self.socket, buffer);
        }
        loop {
            match (&*self.socket).read(buffer) {
                Ok(read) => return Ok(Some(read)),
                Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(None),
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
    }

    /// The same at the end of a vector, until that has so many bytes.
    pub(crate) fn append(&self, bytes: &mut Vec<u8>, until: usize) -> io::Result<Option<usize>> {
        let filled = bytes.len();
        bytes.resize(until, 0);
        let result = self.read(&mut bytes[filled..]);
        bytes.truncate(filled + result.as_ref().ok().copied().flatten().unwrap_or(0));
        result
    }

    /// Writes what the kernel accepts now; returns how many bytes, which may be 0.
    pub(crate) fn write(&self, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        if let Some(mut session) = self.session() {
            return session.write(&self.socket, slices);
        }
        // Without this flag a write to a dead peer raises SIGPIPE, which may end this process.
        let flags = MsgFlags::MSG_NOSIGNAL.bits();
        loop {
            match SockRef::from(&*self.socket).send_vectored_with_flags(slices, flags) {
                Ok(written) => return Ok(written),
                Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(0),
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
    }

    /// Whether bytes were read from the socket but not from this connection.
    pub(crate) fn has_buffered(&self) -> bool {
        self.session().is_some_and(|session| session.has_buffered())
    }

    /// Whether bytes were written to this connection but not to the socket.
    pub(crate) fn has_unwritten(&self) -> bool {
        self.session().is_some_and(|session| session.has_unwritten())
    }

    /// Writes such bytes to the socket, as far as the kernel accepts them.
    pub(crate) fn flush(&self) -> io::Result<()> {
        self.session().map_or(Ok(()), |mut session| session.flush(&self.socket))
    }

    pub(crate) fn shutdown(&self, how: Shutdown) {
        // An error means that the connection is already gone.
        let _ = self.socket.shutdown(how);
    }
}
