//! The data that one exchange sends and receives.
//!
//! An exchange moves bytes. A payload knows which elements they are: where they come from, where
//! they go, and which of them cannot be sent yet because they are still being computed.

use std::io::IoSlice;
use std::ops::Range;
use std::time::Duration;

use crate::error::CollectiveError;
use crate::tcp::peers::Peers;

/// Most memory ranges that are passed to the kernel in one call, well below its limit of 1,024.
const WRITE_SLICES: usize = 64;

/// Memory that is sent in one call.
#[derive(Debug)]
pub(crate) struct Slices<'b> {
    slices: [IoSlice<'b>; WRITE_SLICES],
    used: usize,
    bytes: usize,
}

impl<'b> Slices<'b> {
    pub(crate) fn new() -> Self {
        Self { slices: [IoSlice::new(&[]); WRITE_SLICES], used: 0, bytes: 0 }
    }

    /// Adds memory; false if no more fits.
    pub(crate) fn push(&mut self, bytes: &'b [u8]) -> bool {
        if bytes.is_empty() {
            return true;
        }
        let Some(slot) = self.slices.get_mut(self.used) else { return false };
        *slot = IoSlice::new(bytes);
        self.used += 1;
        self.bytes += bytes.len();
        true
    }

    /// Number of bytes.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(crate) fn as_slice(&self) -> &[IoSlice<'b>] {
        &self.slices[..self.used]
    }
}

/// How many bytes a peer may send.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Length {
    /// This number.
    Exactly(usize),
    /// Up to this number.
    AtMost(usize),
}

/// What one exchange sends to and receives from every peer; by default nothing.
pub(crate) trait Payload {
    /// The number of bytes for a peer; none if it gets no frame.
    fn outgoing(&self, _peer: usize) -> Option<usize> {
        None
    }

    /// The number of bytes that a peer must send; none if no frame is expected.
    fn incoming(&self, _peer: usize) -> Option<Length> {
        None
    }

    /// A frame of that many bytes arrives, as [`Payload::incoming`] allows.
    fn announce(&mut self, _peer: usize, _bytes: usize) {}

    /// Adds the bytes of a range for a peer that can be sent now, beginning with the first.
    fn ready<'b>(&'b self, _peer: usize, _range: Range<usize>, _slices: &mut Slices<'b>) {}

    /// Memory for a range of the bytes from a peer, beginning with the first; empty if there is
    /// none yet.
    fn room(&mut self, _peer: usize, _range: Range<usize>) -> &mut [u8] {
        &mut []
    }

    /// Bytes are now in that memory. Returns whether more can be sent or received than before.
    fn arrived(&mut self, _peer: usize, _range: Range<usize>) -> bool {
        false
    }

    /// Called before each wait, for work that does not use the connections. Returns how soon it
    /// must be called again.
    fn beside(&mut self, _peers: &Peers) -> Result<Option<Duration>, CollectiveError> {
        Ok(None)
    }
}

/// No frame to or from anybody.
pub(crate) struct Nothing;

impl Payload for Nothing {}

/// Where received bytes go.
#[derive(Debug)]
pub(crate) enum Sink<'a> {
    /// Memory for exactly as many bytes.
    Exact(&'a mut [u8]),
    /// A vector that gets as long as the payload, up to a limit.
    Bounded(&'a mut Vec<u8>, usize),
}

/// A payload that is complete from the beginning.
#[derive(Debug)]
pub(crate) struct Transfers<'a> {
    /// By rank; none for this rank and for ranks that get no frame.
    pub send: Vec<Option<&'a [u8]>>,
    /// By rank; none for this rank and for ranks that send no frame.
    pub receive: Vec<Option<Sink<'a>>>,
}

impl Transfers<'_> {
    /// No frame to or from any of so many ranks.
    pub(crate) fn none(world: u32) -> Self {
        Self { send: vec![None; world as usize], receive: (0..world).map(|_| None).collect() }
    }
}

impl Payload for Transfers<'_> {
    fn outgoing(&self, peer: usize) -> Option<usize> {
        self.send[peer].map(<[u8]>::len)
    }

    fn incoming(&self, peer: usize) -> Option<Length> {
        self.receive[peer].as_ref().map(|sink| match sink {
            Sink::Exact(memory) => Length::Exactly(memory.len()),
            Sink::Bounded(_, most) => Length::AtMost(*most),
        })
    }

    fn announce(&mut self, peer: usize, bytes: usize) {
        if let Some(Sink::Bounded(vector, _)) = &mut self.receive[peer] {
            vector.resize(bytes, 0);
        }
    }

    fn ready<'b>(&'b self, peer: usize, range: Range<usize>, slices: &mut Slices<'b>) {
        if let Some(bytes) = self.send[peer] {
            slices.push(&bytes[range]);
        }
    }

    fn room(&mut self, peer: usize, range: Range<usize>) -> &mut [u8] {
        match &mut self.receive[peer] {
            Some(Sink::Exact(memory)) => &mut memory[range],
            Some(Sink::Bounded(vector, _)) => &mut vector[range],
            None => &mut [],
        }
    }
}
