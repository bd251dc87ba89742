//! What the parsers of image shards produce.

use std::io::{self, Read};

/// A labelled image in a shard.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct ImageRecord {
    pub(super) label: String,
    pub(super) bytes: Vec<u8>,
    /// Where `bytes` start in the parser's input, if they are stored there in one piece.
    pub(super) offset: Option<u64>,
}

/// Receives each sample's name, with its content or the reason why it cannot be used.
pub(super) type RecordSink<'a> =
    &'a mut dyn FnMut(String, Result<ImageRecord, String>) -> io::Result<()>;

/// Reads `length` bytes, or fewer at the end of the input.
pub(super) fn read_up_to(input: impl Read, length: u64) -> io::Result<Vec<u8>> {
    /// A header can claim any length, so no more than this is allocated in advance.
    const MAX_RESERVED_BYTES: u64 = 1 << 20;

    let mut bytes = Vec::with_capacity(length.min(MAX_RESERVED_BYTES) as usize);
    input.take(length).read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// Builds the error for a shard whose structure is damaged.
pub(super) fn invalid_shard(problem: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, problem.into())
}
