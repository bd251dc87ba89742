//! Adapts a payload for a *rail*, the i-th rank of every host. The payload indexes peers by host,
//! while connections are indexed by rank.

use std::ops::Range;

use crate::tcp::payload::{ExchangePayload, ExpectedLength, WriteSlices};

/// Restricts a payload to the ranks of one rail.
pub(crate) struct RailPayload<'a> {
    pub inner: &'a mut dyn ExchangePayload,
    /// Each rank's index in the inner payload, or `None` if it is not on the rail.
    pub host_by_rank: &'a [Option<usize>],
}

impl ExchangePayload for RailPayload<'_> {
    fn outgoing_len(&self, peer: usize) -> Option<usize> {
        self.inner.outgoing_len(self.host_by_rank[peer]?)
    }

    fn incoming_len(&self, peer: usize) -> Option<ExpectedLength> {
        self.inner.incoming_len(self.host_by_rank[peer]?)
    }

    fn collect_sendable<'b>(
        &'b self,
        peer: usize,
        range: Range<usize>,
        slices: &mut WriteSlices<'b>,
    ) {
        if let Some(host) = self.host_by_rank[peer] {
            self.inner.collect_sendable(host, range, slices);
        }
    }

    fn receive_buffer(&mut self, peer: usize, range: Range<usize>) -> &mut [u8] {
        match self.host_by_rank[peer] {
            Some(host) => self.inner.receive_buffer(host, range),
            None => &mut [],
        }
    }

    fn on_received(&mut self, peer: usize, range: Range<usize>) -> bool {
        self.host_by_rank[peer].is_some_and(|host| self.inner.on_received(host, range))
    }
}
