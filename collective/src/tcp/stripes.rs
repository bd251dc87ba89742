//! Stripes a payload over the parallel connections (streams) to a peer.
//!
//! A large payload is sent in blocks, round-robin: stream `s` of `n` carries the blocks
//! `s, s + n, s + 2n …`. All streams therefore stay busy throughout, even if the end of the payload
//! can only be computed after its start has arrived.

use std::ops::Range;

/// Shorter payloads use only the first stream, because a second stream would cost more time than it
/// saves.
pub(crate) const MIN_STRIPED_BYTES: usize = 1 << 20;
/// Roughly the amount that one write sends.
const BLOCK_BYTES: usize = 256 << 10;

/// The assignment of a payload's bytes to streams.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct StripeLayout {
    total_bytes: usize,
    streams: usize,
}

impl StripeLayout {
    /// Spreads `total_bytes` over at most `streams` streams.
    pub(crate) fn new(total_bytes: usize, streams: usize) -> Self {
        if total_bytes < MIN_STRIPED_BYTES {
            return Self { total_bytes, streams: 1 };
        }

        // No stripe may be empty, because the receiver would leave its header unread.
        Self { total_bytes, streams: streams.min(total_bytes.div_ceil(BLOCK_BYTES)) }
    }

    /// Returns the number of streams in use.
    pub(crate) fn stream_count(self) -> usize {
        self.streams
    }

    /// Returns the size of a stream's stripe: all the payload bytes that it carries.
    pub(crate) fn stripe_bytes(self, stream: usize) -> usize {
        if stream >= self.streams {
            return 0;
        }
        if self.streams == 1 {
            return self.total_bytes;
        }

        let full_blocks = self.total_bytes / BLOCK_BYTES;
        let tail_bytes = self.total_bytes % BLOCK_BYTES;
        let rounds = full_blocks / self.streams;
        let tail_stream = full_blocks % self.streams;
        let blocks = rounds + usize::from(stream < tail_stream);
        blocks * BLOCK_BYTES + if stream == tail_stream { tail_bytes } else { 0 }
    }

    /// Maps a position within a stream's stripe to a payload range that extends to the end of the
    /// block.
    pub(crate) fn locate(self, stream: usize, position: usize) -> Range<usize> {
        if self.streams == 1 {
            return position..self.total_bytes;
        }

        let block = position / BLOCK_BYTES;
        let offset_in_block = position % BLOCK_BYTES;
        let start = (block * self.streams + stream) * BLOCK_BYTES;
        start + offset_in_block..(start + BLOCK_BYTES).min(self.total_bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_streams_carry_every_byte_once_and_in_order() {
        for total_bytes in [
            MIN_STRIPED_BYTES,
            MIN_STRIPED_BYTES + 1,
            5 * BLOCK_BYTES - 1,
            6 * BLOCK_BYTES,
            7 * BLOCK_BYTES + 13,
        ] {
            for streams in 1..=8 {
                let stripes = StripeLayout::new(total_bytes, streams);
                let mut ranges = Vec::new();
                for stream in 0..streams {
                    let mut position = 0;
                    while position < stripes.stripe_bytes(stream) {
                        let range = stripes.locate(stream, position);
                        assert!(!range.is_empty() && range.end <= total_bytes);
                        position += range.len();
                        ranges.push(range);
                    }
                    assert_eq!(
                        position,
                        stripes.stripe_bytes(stream),
                        "{total_bytes} over {streams}"
                    );
                }

                ranges.sort_by_key(|range| range.start);
                let mut expected_start = 0;
                for range in ranges {
                    assert_eq!(range.start, expected_start, "{total_bytes} over {streams}");
                    expected_start = range.end;
                }
                assert_eq!(expected_start, total_bytes);
            }
        }
    }

    #[test]
    fn a_small_payload_uses_one_stream() {
        let stripes = StripeLayout::new(MIN_STRIPED_BYTES - 1, 4);
        assert_eq!(
            (stripes.stream_count(), stripes.stripe_bytes(0), stripes.stripe_bytes(1)),
            (1, (1 << 20) - 1, 0)
        );
        assert_eq!(stripes.locate(0, 5), 5..(1 << 20) - 1);
    }
}
