//! A small read buffer for a peer's first stream, so that one system call can fetch several small
//! frames. Large payloads bypass the buffer.

use std::io;

use crate::tcp::frame::{HEADER_BYTES, MAX_CONTROL_BYTES};
use crate::tcp::wire::PeerSocket;

/// Buffer size in bytes, enough for several small frames.
const CAPACITY: usize = 16 << 10;
/// Reads of at least this size go directly into the caller's buffer, because a copy would cost more
/// than an extra read.
const MIN_BYPASS_BYTES: usize = 8 << 10;

const _: () =
    assert!(HEADER_BYTES + MAX_CONTROL_BYTES <= CAPACITY, "a control frame fits the buffer");

/// Received bytes that have not been consumed yet.
#[derive(Debug)]
pub(crate) struct ReadBuffer {
    bytes: Box<[u8]>,
    start: usize,
    end: usize,
    reached_eof: bool,
}

impl Default for ReadBuffer {
    fn default() -> Self {
        Self { bytes: vec![0; CAPACITY].into_boxed_slice(), start: 0, end: 0, reached_eof: false }
    }
}

impl ReadBuffer {
    fn len(&self) -> usize {
        self.end - self.start
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.start == self.end
    }

    /// Returns whether the stream is closed. The buffer may still hold bytes.
    pub(crate) fn is_at_eof(&self) -> bool {
        self.reached_eof
    }

    /// Returns the next header. Panics unless [`ReadBuffer::fill`] has buffered a full one.
    pub(crate) fn peek_header(&self) -> &[u8; HEADER_BYTES] {
        self.bytes[self.start..self.end].first_chunk().expect("a whole header was filled")
    }

    /// Removes bytes from the buffer and returns them.
    pub(crate) fn take(&mut self, len: usize) -> &[u8] {
        assert!(len <= self.len(), "cannot take more bytes than are buffered");
        self.start += len;
        &self.bytes[self.start - len..self.start]
    }

    /// Reads until `min_len` bytes are buffered. Returns `false` if they have not arrived yet.
    pub(crate) fn fill(&mut self, socket: &PeerSocket, min_len: usize) -> io::Result<bool> {
        while self.len() < min_len {
            if !self.read_some(socket)? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Reads into `destination`, buffered bytes first. Returns `None` if no data is available, and
    /// `Some(0)` at the end of the stream.
    pub(crate) fn read(
        &mut self,
        socket: &PeerSocket,
        destination: &mut [u8],
    ) -> io::Result<Option<usize>> {
        if self.is_empty() {
            if destination.len() >= MIN_BYPASS_BYTES {
                return socket.read(destination);
            }
            if !self.read_some(socket)? {
                return Ok(self.reached_eof.then_some(0));
            }
        }

        let len = self.len().min(destination.len());
        destination[..len].copy_from_slice(self.take(len));
        Ok(Some(len))
    }

    /// Reads once into the buffer. Returns whether any data arrived.
    fn read_some(&mut self, socket: &PeerSocket) -> io::Result<bool> {
        if self.is_empty() {
            self.start = 0;
            self.end = 0;
        } else if self.end == self.bytes.len() {
            self.bytes.copy_within(self.start..self.end, 0);
            (self.start, self.end) = (0, self.len());
        }

        match socket.read(&mut self.bytes[self.end..])? {
            None => Ok(false),
            Some(0) => {
                self.reached_eof = true;
                Ok(false)
            }
            Some(bytes_read) => {
                self.end += bytes_read;
                Ok(true)
            }
        }
    }
}
