//! The data that one exchange sends and receives.
//!
//! In an exchange, a rank sends at most one data frame to each peer and receives at most one from
//! each. The exchange only moves bytes. Its payload supplies the source and destination buffers,
//! and holds back bytes that are still being computed.

use std::io::IoSlice;
use std::ops::Range;
use std::time::Duration;

use crate::error::CollectiveError;
use crate::tcp::peers::PeerMesh;

/// Limit on the slices in one vectored write, well below the kernel's limit of 1,024.
const MAX_WRITE_SLICES: usize = 64;

/// The buffers for one vectored write.
#[derive(Debug)]
pub(crate) struct WriteSlices<'b> {
    slices: [IoSlice<'b>; MAX_WRITE_SLICES],
    slice_count: usize,
    total_bytes: usize,
}

impl<'b> WriteSlices<'b> {
    pub(crate) fn new() -> Self {
        Self { slices: [IoSlice::new(&[]); MAX_WRITE_SLICES], slice_count: 0, total_bytes: 0 }
    }

    /// Appends a slice. Returns `false` if the list is full.
    pub(crate) fn push(&mut self, bytes: &'b [u8]) -> bool {
        if bytes.is_empty() {
            return true;
        }
        let Some(slot) = self.slices.get_mut(self.slice_count) else { return false };
        *slot = IoSlice::new(bytes);
        self.slice_count += 1;
        self.total_bytes += bytes.len();
        true
    }

    pub(crate) fn total_bytes(&self) -> usize {
        self.total_bytes
    }

    pub(crate) fn as_slice(&self) -> &[IoSlice<'b>] {
        &self.slices[..self.slice_count]
    }
}

/// How many bytes a peer may send.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ExpectedLength {
    /// The required length in bytes.
    Exactly(usize),
    /// The maximum length in bytes.
    AtMost(usize),
}

/// Supplies the buffers that an exchange sends from and receives into. The default methods transfer
/// nothing.
pub(crate) trait ExchangePayload {
    /// Returns the number of bytes to send to a peer, or `None` to send no frame.
    fn outgoing_len(&self, _peer: usize) -> Option<usize> {
        None
    }

    /// Returns the length expected from a peer, or `None` if no frame is expected.
    fn incoming_len(&self, _peer: usize) -> Option<ExpectedLength> {
        None
    }

    /// Reports the length of an incoming frame, once it is checked against
    /// [`ExchangePayload::incoming_len`].
    fn on_frame_start(&mut self, _peer: usize, _bytes: usize) {}

    /// Appends the bytes for a peer to the slices, from the start of the range up to the first byte
    /// that is not ready to be sent.
    fn collect_sendable<'b>(
        &'b self,
        _peer: usize,
        _range: Range<usize>,
        _slices: &mut WriteSlices<'b>,
    ) {
    }

    /// Returns the buffer that receives this byte range from a peer. The buffer may cover only the
    /// start of the range, and is empty if there is no space yet.
    fn receive_buffer(&mut self, _peer: usize, _range: Range<usize>) -> &mut [u8] {
        &mut []
    }

    /// Reports that a range of the receive buffer was filled. Returns whether that unblocks more
    /// sends or receives.
    fn on_received(&mut self, _peer: usize, _range: Range<usize>) -> bool {
        false
    }

    /// Called before each wait, for work that does not use the connections. Returns how soon it
    /// must be called again.
    fn before_wait(&mut self, _peers: &PeerMesh) -> Result<Option<Duration>, CollectiveError> {
        Ok(None)
    }
}

/// A payload that sends and receives no frames.
pub(crate) struct EmptyPayload;

impl ExchangePayload for EmptyPayload {}

/// Where received bytes go.
#[derive(Debug)]
pub(crate) enum ReceiveTarget<'a> {
    /// A buffer that the payload must fill exactly.
    Exact(&'a mut [u8]),
    /// A vector that is resized to the payload, and its maximum length.
    Bounded(&'a mut Vec<u8>, usize),
}

/// A payload whose buffers are all ready when the exchange starts.
#[derive(Debug)]
pub(crate) struct BufferTransfers<'a> {
    /// Indexed by rank. `None` for this rank and for ranks that get no frame.
    pub send: Vec<Option<&'a [u8]>>,
    /// Indexed by rank. `None` for this rank and for ranks that send no frame.
    pub receive: Vec<Option<ReceiveTarget<'a>>>,
}

impl BufferTransfers<'_> {
    /// Creates a payload with no transfers to or from any rank.
    pub(crate) fn empty(world_size: u32) -> Self {
        Self {
            send: vec![None; world_size as usize],
            receive: (0..world_size).map(|_| None).collect(),
        }
    }
}

impl ExchangePayload for BufferTransfers<'_> {
    fn outgoing_len(&self, peer: usize) -> Option<usize> {
        self.send[peer].map(<[u8]>::len)
    }

    fn incoming_len(&self, peer: usize) -> Option<ExpectedLength> {
        self.receive[peer].as_ref().map(|target| match target {
            ReceiveTarget::Exact(buffer) => ExpectedLength::Exactly(buffer.len()),
            ReceiveTarget::Bounded(_, max_bytes) => ExpectedLength::AtMost(*max_bytes),
        })
    }

    fn on_frame_start(&mut self, peer: usize, bytes: usize) {
        if let Some(ReceiveTarget::Bounded(buffer, _)) = &mut self.receive[peer] {
            buffer.resize(bytes, 0);
        }
    }

    fn collect_sendable<'b>(
        &'b self,
        peer: usize,
        range: Range<usize>,
        slices: &mut WriteSlices<'b>,
    ) {
        if let Some(bytes) = self.send[peer] {
            slices.push(&bytes[range]);
        }
    }

    fn receive_buffer(&mut self, peer: usize, range: Range<usize>) -> &mut [u8] {
        match &mut self.receive[peer] {
            Some(ReceiveTarget::Exact(buffer)) => &mut buffer[range],
            Some(ReceiveTarget::Bounded(buffer, _)) => &mut buffer[range],
            None => &mut [],
        }
    }
}
