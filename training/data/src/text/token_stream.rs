//! Fetches the samples of a streamed dataset in chunks, and keeps only the chunks that the
//! trainer asks for.

#[cfg(test)]
mod tests;

use std::collections::{HashMap, VecDeque};
use std::io;
use std::ops::Range;
use std::sync::mpsc::RecvTimeoutError;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use super::pack::{BLOCK_BYTES, block_checksums, checksum_table_bytes};
use super::shards::{TokenShard, TokenShards};
use crate::dataset::{SampleStream, TOKEN_CHUNK_BYTES, samples_per_chunk};
use crate::error::DataError;
use crate::files::streamed::PendingRead;

/// The least size of a chunk that is read in order. A small dataset's own chunks may hold only one
/// sample each.
const MIN_ORDERED_CHUNK_BYTES: u64 = 64 << 10;

/// A range of the samples in some shards.
#[derive(Debug)]
pub(super) struct TokenStream {
    shards: Arc<TokenShards>,
    /// The part of the channel's samples that belongs to this split.
    samples: Range<u64>,
    sequence_length: u64,
    vocabulary: u32,
    chunks: Mutex<HeldChunks>,
}

#[derive(Debug, Default)]
struct HeldChunks {
    /// Whether the samples are read in order, which changes the size of the chunks.
    is_ordered: bool,
    by_number: HashMap<u64, Chunk>,
}

/// The encoded tokens of a chunk.
#[derive(Debug, Default)]
struct Chunk {
    bytes: Vec<u8>,
    /// The parts that remain to be appended to `bytes`.
    pending: VecDeque<ChunkPart>,
}

#[derive(Debug)]
enum ChunkPart {
    Read { file: usize, read: PendingRead },
    Blocks(Box<BlockRead>),
    Separator(u32),
}

/// A read of whole blocks of a pack, and of their checksums.
#[derive(Debug)]
struct BlockRead {
    file: usize,
    /// The position of the first block in the file.
    offset: u64,
    /// The part of the blocks that belongs to the chunk.
    wanted: Range<usize>,
    blocks: PendingRead,
    checksums: PendingRead,
    received_checksums: Option<Vec<u8>>,
}

impl TokenStream {
    pub(super) fn new(
        shards: Arc<TokenShards>,
        samples: Range<u64>,
        sequence_length: u64,
        vocabulary: u32,
    ) -> Self {
        Self { shards, samples, sequence_length, vocabulary, chunks: Mutex::default() }
    }

    /// Returns a stream of other samples from the same shards.
    pub(super) fn with_samples(&self, samples: Range<u64>) -> Self {
        Self::new(Arc::clone(&self.shards), samples, self.sequence_length, self.vocabulary)
    }

    /// Returns whether a token separates the documents.
    pub(super) fn has_separators(&self) -> bool {
        self.shards.has_separators
    }

    /// Appends a sample's inputs and its last target to `output`, waiting for them if necessary.
    pub(super) fn append_sample(&self, index: u64, output: &mut Vec<i32>) -> Result<(), DataError> {
        let mut chunks = self.lock_chunks();
        let chunk_samples = self.held_chunk_samples(chunks.is_ordered);
        let chunk = self.chunk_of(index, &mut chunks);
        // This wait has no timeout, so the chunk is complete afterwards.
        self.receive(chunk, Duration::MAX)?;

        let token_bytes = self.shards.token_bytes;
        let start = (index % chunk_samples * self.sequence_length) as usize * token_bytes;
        let bytes = &chunk.bytes[start..][..(self.sequence_length as usize + 1) * token_bytes];
        let decode = match token_bytes {
            1 => decode_tokens::<1>,
            2 => decode_tokens::<2>,
            4 => decode_tokens::<4>,
            _ => decode_tokens::<8>,
        };

        decode(bytes, self.vocabulary, output).map_err(|InvalidToken { offset, token }| {
            let position = (self.samples.start + index) * self.sequence_length + offset as u64;
            let shard = &self.shards.starting_at(position)[0];
            self.shards.files.malformed(
                shard.file,
                format!(
                    "token {token} at position {} is outside the vocabulary of {}: set \
                 hyperparameters.tokenizer to the file that the data were tokenized with",
                    position - shard.tokens.start,
                    self.vocabulary
                ),
            )
        })
    }

    fn lock_chunks(&self) -> MutexGuard<'_, HeldChunks> {
        self.chunks.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn held_chunk_samples(&self, is_ordered: bool) -> u64 {
        let min_bytes = if is_ordered { MIN_ORDERED_CHUNK_BYTES } else { 0 };
        let sample_bytes = self.sequence_length * self.shards.token_bytes as u64;
        self.chunk_samples().max(min_bytes / sample_bytes)
    }

    /// Returns the chunk that holds sample `index`, and starts to fetch it if necessary.
    fn chunk_of<'a>(&self, index: u64, chunks: &'a mut HeldChunks) -> &'a mut Chunk {
        let chunk_samples = self.held_chunk_samples(chunks.is_ordered);
        let number = index / chunk_samples;
        chunks.by_number.entry(number).or_insert_with(|| self.start_chunk(number, chunk_samples))
    }

    fn hold(&self, numbers: &[u64], is_ordered: bool) {
        let chunk_samples = self.held_chunk_samples(is_ordered);
        let mut chunks = self.lock_chunks();
        let mut previous = std::mem::take(&mut chunks.by_number);
        if chunks.is_ordered != is_ordered {
            chunks.is_ordered = is_ordered;
            previous.clear();
        }

        for number in numbers {
            let reuse_or_start = || {
                previous.remove(number).unwrap_or_else(|| self.start_chunk(*number, chunk_samples))
            };
            chunks.by_number.entry(*number).or_insert_with(reuse_or_start);
        }
    }

    /// Starts the reads for a chunk, which may span several shards.
    fn start_chunk(&self, number: u64, chunk_samples: u64) -> Chunk {
        let first_sample = self.samples.start + number * chunk_samples;
        let end_sample = self.samples.end.min(first_sample + chunk_samples);
        let tokens = first_sample * self.sequence_length..end_sample * self.sequence_length + 1;

        let mut chunk = Chunk::default();
        let shards = self.shards.starting_at(tokens.start).iter();
        for shard in shards.take_while(|shard| shard.tokens.start < tokens.end) {
            let byte_offset = |position: u64| {
                let position = position.clamp(shard.tokens.start, shard.tokens.end);
                (position - shard.tokens.start) * self.shards.token_bytes as u64
            };
            let range = byte_offset(tokens.start)..byte_offset(tokens.end);
            chunk.pending.push_back(self.start_part(shard, range));
            if tokens.contains(&shard.tokens.end) {
                chunk.pending.extend(self.shards.separator.map(ChunkPart::Separator));
            }
        }
        chunk
    }

    /// Starts reading a byte range of a shard's tokens.
    fn start_part(&self, shard: &TokenShard, range: Range<u64>) -> ChunkPart {
        let file = shard.file;
        let start_read = |offset: u64, bytes: Range<u64>| {
            self.shards.files.stream.start_read(file, offset + bytes.start..offset + bytes.end)
        };
        let Some(table) = self.shards.checksums_offset(shard).filter(|_| !range.is_empty()) else {
            return ChunkPart::Read { file, read: start_read(shard.data_offset, range) };
        };

        let data_bytes = (shard.tokens.end - shard.tokens.start) * self.shards.token_bytes as u64;
        let start = range.start / BLOCK_BYTES * BLOCK_BYTES;
        let end = range.end.next_multiple_of(BLOCK_BYTES).min(data_bytes);
        ChunkPart::Blocks(Box::new(BlockRead {
            file,
            offset: shard.data_offset + start,
            wanted: (range.start - start) as usize..(range.end - start) as usize,
            blocks: start_read(shard.data_offset, start..end),
            checksums: start_read(table, checksum_table_bytes(start)..checksum_table_bytes(end)),
            received_checksums: None,
        }))
    }

    /// Returns a read's bytes, or `None` if they take longer than `timeout`.
    fn receive_read(
        &self,
        file: usize,
        read: &PendingRead,
        timeout: Duration,
    ) -> Result<Option<Vec<u8>>, DataError> {
        let result = match read.recv_timeout(timeout) {
            Ok(result) => result,
            Err(RecvTimeoutError::Timeout) => return Ok(None),
            Err(error) => Err(io::Error::other(error)),
        };
        result.map(Some).map_err(|error| self.shards.files.unreadable(file, error))
    }

    /// Works like [`Self::receive_read`], but verifies the blocks and returns their wanted part.
    fn receive_blocks(
        &self,
        read: &mut BlockRead,
        timeout: Duration,
    ) -> Result<Option<Vec<u8>>, DataError> {
        if read.received_checksums.is_none() {
            read.received_checksums = self.receive_read(read.file, &read.checksums, timeout)?;
        }
        let Some(checksums) = &read.received_checksums else { return Ok(None) };
        let Some(blocks) = self.receive_read(read.file, &read.blocks, timeout)? else {
            return Ok(None);
        };

        if block_checksums(&blocks) != *checksums {
            let problem = format!(
                "the tokens between bytes {} and {} are damaged: their checksum is wrong; copy or \
                 pack them again",
                read.offset,
                read.offset + blocks.len() as u64
            );
            return Err(self.shards.files.malformed(read.file, problem));
        }
        Ok(Some(blocks[read.wanted.clone()].to_vec()))
    }

    /// Collects a chunk's pending parts. Returns `false` if one takes longer than `timeout`.
    fn receive(&self, chunk: &mut Chunk, timeout: Duration) -> Result<bool, DataError> {
        while let Some(part) = chunk.pending.front_mut() {
            let bytes = match part {
                ChunkPart::Separator(token) => {
                    Some(u64::from(*token).to_le_bytes()[..self.shards.token_bytes].to_vec())
                }
                ChunkPart::Read { file, read } => self.receive_read(*file, read, timeout)?,
                ChunkPart::Blocks(read) => self.receive_blocks(read, timeout)?,
            };
            let Some(bytes) = bytes else { return Ok(false) };

            chunk.pending.pop_front();
            if chunk.bytes.is_empty() {
                chunk.bytes = bytes;
            } else {
                chunk.bytes.extend(bytes);
            }
        }
        Ok(true)
    }
}

impl SampleStream for TokenStream {
    fn chunk_samples(&self) -> u64 {
        let sample_bytes = self.sequence_length * self.shards.token_bytes as u64;
        let sample_count = self.samples.end - self.samples.start;
        samples_per_chunk(sample_count, sample_bytes, TOKEN_CHUNK_BYTES)
    }

    fn hold_chunks(&self, numbers: &[u64]) {
        self.hold(numbers, false);
    }

    fn hold_range(&self, samples: Range<u64>) {
        let size = self.held_chunk_samples(true);
        self.hold(&Vec::from_iter(samples.start / size..samples.end.div_ceil(size)), true);
    }

    fn wait_for(&self, indices: &[u64], timeout: Duration) -> Result<bool, DataError> {
        let mut chunks = self.lock_chunks();
        for index in indices {
            if !self.receive(self.chunk_of(*index, &mut chunks), timeout)? {
                return Ok(false);
            }
        }
        Ok(true)
    }
}

/// A token outside the vocabulary.
struct InvalidToken {
    /// The position in the decoded sample.
    offset: usize,
    token: u64,
}

fn decode_tokens<const WIDTH: usize>(
    bytes: &[u8],
    vocabulary: u32,
    output: &mut Vec<i32>,
) -> Result<(), InvalidToken> {
    let tokens = bytes.as_chunks::<WIDTH>().0.iter().map(|encoded| {
        let mut word = [0; 8];
        word[..WIDTH].copy_from_slice(encoded);
        u64::from_le_bytes(word)
    });

    // These loops have no early exit, so that the compiler can vectorize them.
    let start = output.len();
    let largest_token = ops::vectorized!({
        output.extend(tokens.clone().map(|token| u32::try_from(token).unwrap_or(u32::MAX) as i32));
        let mut largest = 0;
        for token in &output[start..] {
            largest = (*token as u32).max(largest);
        }
        largest
    });

    if largest_token >= vocabulary
        && let Some((offset, token)) = tokens.enumerate().find(|(_, it)| *it >= vocabulary.into())
    {
        return Err(InvalidToken { offset, token });
    }
    Ok(())
}
