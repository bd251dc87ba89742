//! The pack format: a pre-tokenized corpus in a single file.
//!
//! ```text
//! magic       8 bytes  89 "CHPACK" 0a
//! version     u32      2
//! vocabulary  u32      every token is smaller
//! width       u32      bytes per token: 1, 2 or 4
//! gap         u32      length of tokenizer.json and the checksums
//! tokens      u64      how many
//! digest      32 bytes BLAKE3 of the bytes of the tokens
//! seal        32 bytes BLAKE3 of everything before it, then of the tokenizer
//! tokenizer.json       empty if the tokens are bytes
//! checksums   u32 each CRC-32 of every 4096 bytes of the tokens; none in version 1
//! the tokens
//! ```
//! The checksums let a stream verify the parts that it reads.
//!
//! Numbers are little-endian. The file contains no path, name or timestamp, so the same documents
//! produce the same bytes on any machine. The `packer` module writes packs, and `tokens` reads them
//! as datasets.

use std::fs::File;
use std::io::{self, Read, Write};
use std::os::unix::fs::FileExt;
use std::path::Path;

use crate::error::DataError;
use crate::files::limits::{MAX_PACK_BYTES, MAX_VOCABULARY_SIZE};
use crate::files::source::DataSource;
use crate::tokenizer::MAX_TOKENIZER_BYTES;

/// The file signature. Its first byte cannot start UTF-8 text, and its final newline reveals
/// line-ending conversion.
pub(crate) const MAGIC: [u8; 8] = *b"\x89CHPACK\n";
const VERSION: u32 = 2;
const VERSION_WITHOUT_CHECKSUMS: u32 = 1;
/// Bytes before the tokenizer.
pub(crate) const HEADER_BYTES: usize = 96;
/// How many bytes of tokens one checksum covers.
pub(crate) const BLOCK_BYTES: u64 = 4096;
/// The size of a block's checksum.
const CHECKSUM_BYTES: u64 = 4;
/// How many bytes of tokens are moved at once to make room for the checksums.
const MOVE_BYTES: u64 = 256 * BLOCK_BYTES;

/// Vocabulary size of byte-level tokens.
pub(crate) const BYTE_VOCABULARY: u32 = 256;

/// Bytes per token.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TokenWidth {
    One = 1,
    Two = 2,
    Four = 4,
}

impl TokenWidth {
    /// Returns the smallest width that fits every token.
    pub(crate) fn for_vocabulary(vocabulary: u32) -> Self {
        match vocabulary {
            0..=0x100 => Self::One,
            0x101..=0x1_0000 => Self::Two,
            _ => Self::Four,
        }
    }

    /// Returns the width in bytes.
    pub(crate) fn bytes(self) -> usize {
        self as usize
    }

    /// Appends `token`, which must fit in this width.
    pub(crate) fn encode(self, token: u32, out: &mut Vec<u8>) {
        out.extend_from_slice(&token.to_le_bytes()[..self.bytes()]);
    }

    /// Decodes `bytes`, whose length must be a multiple of the width.
    pub(crate) fn decode(self, bytes: &[u8]) -> impl Iterator<Item = u32> {
        bytes.chunks_exact(self.bytes()).map(|chunk| {
            let mut word = [0; 4];
            word[..chunk.len()].copy_from_slice(chunk);
            u32::from_le_bytes(word)
        })
    }
}

/// The part of a pack that precedes the tokens.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct PackHeader {
    pub(crate) vocabulary: u32,
    pub(crate) width: TokenWidth,
    pub(crate) token_count: u64,
    pub(crate) digest: blake3::Hash,
    /// The contents of `tokenizer.json`. Empty for byte-level tokens.
    pub(crate) tokenizer: Vec<u8>,
}

impl PackHeader {
    /// Serializes the header of a pack without checksums, followed by the tokenizer.
    pub(crate) fn encode(&self) -> Vec<u8> {
        self.encode_as(VERSION_WITHOUT_CHECKSUMS, self.tokenizer.len() as u32)
    }

    /// Writes this header and the checksums to a file that holds a placeholder from
    /// [`Self::encode`] and the tokens. The tokens move, because the size of the checksums is known
    /// only now.
    pub(crate) fn complete_file(&self, path: &Path) -> io::Result<()> {
        let data_bytes = self.token_count * self.width as u64;
        let table_offset = (HEADER_BYTES + self.tokenizer.len()) as u64;
        let table_bytes = checksum_table_bytes(data_bytes);
        let gap = u32::try_from(self.tokenizer.len() as u64 + table_bytes)
            .map_err(|_| io::Error::other("too many tokens for one pack: create several"))?;

        let file = File::options().read(true).write(true).open(path)?;
        let mut table_parts = Vec::new();
        let mut buffer = Vec::new();
        for part in (0..data_bytes.div_ceil(MOVE_BYTES)).rev() {
            let start = part * MOVE_BYTES;
            buffer.resize(MOVE_BYTES.min(data_bytes - start) as usize, 0);
            file.read_exact_at(&mut buffer, table_offset + start)?;
            file.write_all_at(&buffer, table_offset + table_bytes + start)?;
            table_parts.push(block_checksums(&buffer));
        }

        table_parts.reverse();
        file.write_all_at(&table_parts.concat(), table_offset)?;
        file.write_all_at(&self.encode_as(VERSION, gap), 0)
    }

    fn encode_as(&self, version: u32, gap: u32) -> Vec<u8> {
        let mut out = Vec::with_capacity(HEADER_BYTES + self.tokenizer.len());
        out.extend_from_slice(&MAGIC);
        for number in [version, self.vocabulary, self.width as u32, gap] {
            out.extend_from_slice(&number.to_le_bytes());
        }
        out.extend_from_slice(&self.token_count.to_le_bytes());
        out.extend_from_slice(self.digest.as_bytes());

        let checksum = header_checksum(&out, &self.tokenizer);
        out.extend_from_slice(checksum.as_bytes());
        out.extend_from_slice(&self.tokenizer);
        out
    }

    /// Returns the offset of the first token that an unverified header declares.
    pub(crate) fn declared_data_offset(header: &[u8]) -> u64 {
        HEADER_BYTES as u64 + header_field(header, 20)
    }

    /// Returns the tokenizer length that an unverified header declares.
    pub(crate) fn declared_tokenizer_bytes(header: &[u8]) -> u64 {
        let gap = header_field(header, 20);
        if header_field(header, 8) != u64::from(VERSION) {
            return gap;
        }
        let token_count = header_field(header, 24) | (header_field(header, 28) << 32);
        let data_bytes = token_count.saturating_mul(header_field(header, 16));
        gap.saturating_sub(checksum_table_bytes(data_bytes))
    }

    /// Reads the header and tokenizer, leaving `reader` at the first token, or at its end if that
    /// comes first.
    pub(crate) fn read(source: &DataSource<'_>, reader: &mut impl Read) -> Result<Self, DataError> {
        let reject = |message: String| Err(source.malformed(message));
        let mut read_bytes = |length: u64| {
            let mut bytes = Vec::new();
            let result = reader.by_ref().take(length).read_to_end(&mut bytes);
            result.map_err(|e| source.unreadable(e)).map(|_| bytes)
        };

        let header = read_bytes(HEADER_BYTES as u64)?;
        if !header.starts_with(&MAGIC) {
            return reject("is not a pack: create one with `cluster data pack`".into());
        }
        if header.len() < HEADER_BYTES {
            let length = header.len();
            return reject(format!("the header ends after {length} of {HEADER_BYTES} bytes"));
        }

        let read_u32 = |offset: usize| {
            u32::from_le_bytes([
                header[offset],
                header[offset + 1],
                header[offset + 2],
                header[offset + 3],
            ])
        };
        let [version, vocabulary, token_bytes, gap] = [8, 12, 16, 20].map(read_u32);
        let tokenizer_bytes = Self::declared_tokenizer_bytes(&header);
        if !(VERSION_WITHOUT_CHECKSUMS..=VERSION).contains(&version) {
            return reject(format!(
                "pack format {version}, expected {VERSION}: pack the text again"
            ));
        }
        if !(1..=MAX_VOCABULARY_SIZE).contains(&vocabulary) {
            return reject(format!("vocabulary {vocabulary}, expected 1 to {MAX_VOCABULARY_SIZE}"));
        }

        let width = TokenWidth::for_vocabulary(vocabulary);
        if token_bytes != width as u32 {
            return reject(format!(
                "{token_bytes} bytes per token, expected {} for a vocabulary of {vocabulary}",
                width.bytes()
            ));
        }
        if tokenizer_bytes > MAX_TOKENIZER_BYTES {
            return reject(format!(
                "a tokenizer of {tokenizer_bytes} bytes, expected at most {MAX_TOKENIZER_BYTES}"
            ));
        }

        let token_count = u64::from(read_u32(24)) | u64::from(read_u32(28)) << 32;
        if !matches!(token_count.checked_mul(width as u64), Some(1..=MAX_PACK_BYTES)) {
            return reject(format!(
                "{token_count} tokens of {} bytes, expected 1 to {MAX_PACK_BYTES} bytes in total",
                width.bytes()
            ));
        }

        let tokenizer = read_bytes(tokenizer_bytes)?;
        let (checksummed_bytes, stored_checksum) = header.split_at(HEADER_BYTES - 32);
        if stored_checksum != header_checksum(checksummed_bytes, &tokenizer).as_bytes() {
            return reject(
                "the header is damaged: its checksum is wrong; pack the text again".into(),
            );
        }

        // A reader of all tokens verifies their digest instead.
        let mut checksums = reader.by_ref().take(u64::from(gap) - tokenizer_bytes);
        io::copy(&mut checksums, &mut io::sink()).map_err(|e| source.unreadable(e))?;

        let digest = blake3::Hash::from_slice(&checksummed_bytes[32..]).expect("32 bytes");
        Ok(Self { vocabulary, width, token_count, digest, tokenizer })
    }
}

/// Returns the 32-bit number at `offset`, or 0 if the header is truncated.
fn header_field(header: &[u8], offset: usize) -> u64 {
    let field = header.get(offset..).and_then(|rest| rest.first_chunk());
    field.map_or(0, |bytes| u32::from_le_bytes(*bytes).into())
}

/// Returns the size of the checksums for this many bytes of tokens.
pub(crate) fn checksum_table_bytes(data_bytes: u64) -> u64 {
    data_bytes.div_ceil(BLOCK_BYTES) * CHECKSUM_BYTES
}

/// Returns the encoded checksums of tokens that begin at the start of a block.
pub(crate) fn block_checksums(data: &[u8]) -> Vec<u8> {
    let checksum = |block: &[u8]| {
        let mut crc = flate2::Crc::new();
        crc.update(block);
        crc.sum().to_le_bytes()
    };
    data.chunks(BLOCK_BYTES as usize).flat_map(checksum).collect()
}

fn header_checksum(header: &[u8], tokenizer: &[u8]) -> blake3::Hash {
    blake3::Hasher::new().update(header).update(tokenizer).finalize()
}

/// Writes tokens, and computes their number, digest and distribution.
pub(crate) struct TokenWriter<W> {
    out: W,
    width: TokenWidth,
    hasher: blake3::Hasher,
    counts: Vec<u64>,
    buffer: Vec<u8>,
}

impl<W: Write> TokenWriter<W> {
    /// Creates a writer for token IDs below `vocabulary`.
    pub(crate) fn new(out: W, vocabulary: u32) -> Self {
        Self {
            out,
            width: TokenWidth::for_vocabulary(vocabulary),
            hasher: blake3::Hasher::new(),
            counts: vec![0; vocabulary as usize],
            buffer: Vec::new(),
        }
    }

    /// Appends tokens; one outside the vocabulary is an error.
    pub(crate) fn write(&mut self, tokens: impl IntoIterator<Item = u32>) -> io::Result<()> {
        self.buffer.clear();
        for token in tokens {
            let count = self.counts.get_mut(token as usize).ok_or_else(|| {
                io::Error::new(io::ErrorKind::InvalidData, format!("token {token} out of range"))
            })?;
            *count += 1;
            self.width.encode(token, &mut self.buffer);
        }

        self.hasher.update(&self.buffer);
        self.out.write_all(&self.buffer)
    }

    /// Appends byte-level tokens. The writer must use the byte vocabulary.
    pub(crate) fn write_bytes(&mut self, tokens: &[u8]) -> io::Result<()> {
        for token in tokens {
            self.counts[usize::from(*token)] += 1;
        }
        self.hasher.update(tokens);
        self.out.write_all(tokens)
    }

    /// Returns the size of the output so far.
    pub(crate) fn bytes_written(&self) -> u64 {
        self.hasher.count()
    }

    /// Returns the output, the token count, the digest and the unigram entropy in nats. The entropy
    /// is the per-token loss of a model that knows only token frequencies.
    pub(crate) fn finish(self) -> (W, u64, blake3::Hash, f64) {
        let token_count: u64 = self.counts.iter().sum();
        let entropy = self.counts.iter().filter(|c| **c > 0).map(|&count| {
            let probability = count as f64 / token_count as f64;
            -probability * probability.ln()
        });
        (self.out, token_count, self.hasher.finalize(), entropy.sum())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_header(mut bytes: &[u8]) -> Option<PackHeader> {
        PackHeader::read(&DataSource::without_channel(Path::new("a.pack")), &mut bytes).ok()
    }

    #[test]
    fn header_round_trips_for_every_width() {
        for (vocabulary, width) in
            [(256, TokenWidth::One), (257, TokenWidth::Two), (70_000, TokenWidth::Four)]
        {
            let header = PackHeader {
                vocabulary,
                width,
                token_count: 3,
                digest: blake3::hash(b"tokens"),
                tokenizer: vec![b'x'; vocabulary as usize % 7],
            };
            let bytes = header.encode();
            assert_eq!(parse_header(&bytes), Some(header));

            // Corruption of any byte is detected.
            for offset in 0..bytes.len() {
                let mut corrupted = bytes.clone();
                corrupted[offset] ^= 1;
                assert!(parse_header(&corrupted).is_none(), "byte {offset} was flipped unnoticed");
            }
            for length in 0..bytes.len() {
                assert!(parse_header(&bytes[..length]).is_none(), "{length} bytes were accepted");
            }
        }
    }

    #[test]
    fn writer_computes_unigram_entropy() {
        let mut writer = TokenWriter::new(Vec::new(), 256);
        writer.write([1, 2, 1, 3]).expect("in memory");
        let (bytes, tokens, digest, entropy) = writer.finish();
        assert_eq!((bytes.as_slice(), tokens), ([1, 2, 1, 3].as_slice(), 4));
        assert_eq!(digest, blake3::hash(&[1, 2, 1, 3]));
        assert!((entropy - 1.5 * 2f64.ln()).abs() < 1e-12, "{entropy}");
        assert!(TokenWriter::new(Vec::new(), 2).write([2]).is_err());
    }
}
