//! A small read buffer for the first stream: one read gets a header, its payload and the next
//! frames if they are small. Large payloads bypass the buffer.

use std::io;

use crate::tcp::frame::{CONTROL_BYTES_MAX, HEADER_BYTES};
use crate::tcp::wire::Wire;

/// Bytes of the buffer: several small frames.
const CAPACITY: usize = 16 << 10;
/// For at least so many bytes, the kernel writes directly to the caller's memory: that saves a
/// copy, which costs more than another read.
const BYPASS_BYTES_MIN: usize = 8 << 10;

const _: () =
    assert!(HEADER_BYTES + CONTROL_BYTES_MAX <= CAPACITY, "a control frame fits the buffer");

/// Bytes that have arrived and were not used yet.
#[derive(Debug)]
pub(crate) struct Inbox {
    bytes: Box<[u8]>,
    start: usize,
    end: usize,
    ended: bool,
}

impl Default for Inbox {
    fn default() -> Self {
        Self { bytes: vec![0; CAPACITY].into_boxed_slice(), start: 0, end: 0, ended: false }
    }
}

impl Inbox {
    fn len(&self) -> usize {
        self.end - self.start
    }

    /// Whether the buffer is empty.
    pub(crate) fn is_empty(&self) -> bool {
        self.start == self.end
    }

    /// Whether the stream has ended; the buffer may still have bytes.
    pub(crate) fn has_ended(&self) -> bool {
        self.ended
    }

    /// The next header; only after [`Inbox::fill`] has read one.
    pub(crate) fn header(&self) -> &[u8; HEADER_BYTES] {
        self.bytes[self.start..self.end].first_chunk().expect("a whole header was filled")
    }

    /// Removes bytes from the buffer and returns them.
    pub(crate) fn take(&mut self, bytes: usize) -> &[u8] {
        assert!(bytes <= self.len(), "only what was filled is taken");
        self.start += bytes;
        &self.bytes[self.start - bytes..self.start]
    }

    /// Reads until the buffer has so many bytes; false if they have not arrived yet.
    pub(crate) fn fill(&mut self, wire: &Wire, bytes: usize) -> io::Result<bool> {
        while self.len() < bytes {
            if !self.read_some(wire)? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Reads into memory, first from the buffer: none if nothing has arrived, 0 at the end of the
    /// stream.
    pub(crate) fn read(&mut self, wire: &Wire, memory: &mut [u8]) -> io::Result<Option<usize>> {
        if self.is_empty() {
            if memory.len() >= BYPASS_BYTES_MIN {
                return wire.read(memory);
            }
            if !self.read_some(wire)? {
                return Ok(self.ended.then_some(0));
            }
        }
        let bytes = self.len().min(memory.len());
        memory[..bytes].copy_from_slice(self.take(bytes));
        Ok(Some(bytes))
    }

    /// Reads once into the buffer; whether anything arrived.
    fn read_some(&mut self, wire: &Wire) -> io::Result<bool> {
        if self.is_empty() {
            (self.start, self.end) = (0, 0);
        } else if self.end == self.bytes.len() {
            self.bytes.copy_within(self.start..self.end, 0);
            (self.start, self.end) = (0, self.len());
        }
        match wire.read(&mut self.bytes[self.end..])? {
            None => Ok(false),
            Some(0) => {
                self.ended = true;
                Ok(false)
            }
            Some(read) => {
                self.end += read;
                Ok(true)
            }
        }
    }
}
