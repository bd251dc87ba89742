//! The pack format: tokens of a text in one file, ready to train on.
//!
//! ```text
//! magic       8 bytes  89 "CHPACK" 0a
//! version     u32      1
//! vocabulary  u32      every token is smaller
//! width       u32      bytes per token: 1, 2 or 4
//! tokenizer   u32      length of tokenizer.json; 0: tokens are bytes
//! tokens      u64      how many
//! digest      32 bytes BLAKE3 of the bytes of the tokens
//! seal        32 bytes BLAKE3 of everything before it, then of the tokenizer
//! tokenizer.json, then the tokens
//! ```
//! Numbers are little-endian. The file holds no path, name or time, so that the same texts give the
//! same bytes on any machine. `packer` makes packs, `tokens` reads them as data sets.

use std::io::{self, Read, Write};

use crate::error::DataError;
use crate::files::limits::{CHANNEL_BYTES_MAX, VOCABULARY_MAX};
use crate::files::source::Source;
use crate::tokenizer::TOKENIZER_BYTES_MAX;

/// The first bytes of every pack. The first one is not text, and a conversion of line ends would
/// change the last one.
pub(crate) const MAGIC: [u8; 8] = *b"\x89CHPACK\n";
const VERSION: u32 = 1;
/// Bytes before the tokenizer.
const HEADER_BYTES: usize = 96;

/// Vocabulary of tokens that are bytes.
pub(crate) const BYTE_VOCABULARY: u32 = 256;

/// Bytes per token.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Width {
    One = 1,
    Two = 2,
    Four = 4,
}

impl Width {
    /// The narrowest for a vocabulary.
    pub(crate) fn of(vocabulary: u32) -> Self {
        match vocabulary {
            0..=0x100 => Self::One,
            0x101..=0x1_0000 => Self::Two,
            _ => Self::Four,
        }
    }

    /// Number of bytes.
    pub(crate) fn bytes(self) -> usize {
        self as usize
    }

    /// Appends a token; it must be smaller than the vocabulary of the width.
    pub(crate) fn encode(self, token: u32, out: &mut Vec<u8>) {
        out.extend_from_slice(&token.to_le_bytes()[..self.bytes()]);
    }

    /// Tokens of `bytes`, whose length is a multiple of the width.
    pub(crate) fn decode(self, bytes: &[u8]) -> impl Iterator<Item = u32> {
        bytes.chunks_exact(self.bytes()).map(|chunk| {
            let mut word = [0; 4];
            word[..chunk.len()].copy_from_slice(chunk);
            u32::from_le_bytes(word)
        })
    }
}

/// Everything before the tokens.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct PackHeader {
    pub(crate) vocabulary: u32,
    pub(crate) width: Width,
    pub(crate) tokens: u64,
    pub(crate) digest: blake3::Hash,
    /// tokenizer.json; empty: tokens are bytes.
    pub(crate) tokenizer: Vec<u8>,
}

impl PackHeader {
    /// Bytes before the tokens, with the tokenizer.
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(HEADER_BYTES + self.tokenizer.len());
        out.extend_from_slice(&MAGIC);
        for number in [VERSION, self.vocabulary, self.width as u32, self.tokenizer.len() as u32] {
            out.extend_from_slice(&number.to_le_bytes());
        }
        out.extend_from_slice(&self.tokens.to_le_bytes());
        out.extend_from_slice(self.digest.as_bytes());
        let seal = seal(&out, &self.tokenizer);
        out.extend_from_slice(seal.as_bytes());
        out.extend_from_slice(&self.tokenizer);
        out
    }

    /// Reads the header and the tokenizer; the first token follows.
    pub(crate) fn read(source: &Source<'_>, reader: &mut impl Read) -> Result<Self, DataError> {
        let refuse = |message: String| Err(source.malformed(message));
        let mut read = |length: u64| {
            let mut bytes = Vec::new();
            let read = reader.by_ref().take(length).read_to_end(&mut bytes);
            read.map_err(|e| source.unreadable(e)).map(|_| bytes)
        };
        let header = read(HEADER_BYTES as u64)?;
        if !header.starts_with(&MAGIC) {
            return refuse("is not a pack: make one with `cluster data pack`".into());
        }
        if header.len() < HEADER_BYTES {
            let found = header.len();
            return refuse(format!("the header ends after {found} of {HEADER_BYTES} bytes"));
        }
        let word = |at: usize| {
            u32::from_le_bytes([header[at], header[at + 1], header[at + 2], header[at + 3]])
        };
        let [version, vocabulary, token_bytes, tokenizer_bytes] = [8, 12, 16, 20].map(word);
        if version != VERSION {
            return refuse(format!(
                "pack format {version}, expected {VERSION}: pack the text again"
            ));
        }
        if !(1..=VOCABULARY_MAX).contains(&vocabulary) {
            return refuse(format!("vocabulary {vocabulary}, expected 1 to {VOCABULARY_MAX}"));
        }
        let width = Width::of(vocabulary);
        if token_bytes != width as u32 {
            return refuse(format!(
                "{token_bytes} bytes per token, expected {} for a vocabulary of {vocabulary}",
                width.bytes()
            ));
        }
        if u64::from(tokenizer_bytes) > TOKENIZER_BYTES_MAX {
            return refuse(format!(
                "a tokenizer of {tokenizer_bytes} bytes, expected at most {TOKENIZER_BYTES_MAX}"
            ));
        }
        let tokens = u64::from(word(24)) | u64::from(word(28)) << 32;
        if !matches!(tokens.checked_mul(width as u64), Some(1..=CHANNEL_BYTES_MAX)) {
            return refuse(format!(
                "{tokens} tokens of {} bytes, expected 1 to {CHANNEL_BYTES_MAX} bytes of them",
                width.bytes()
            ));
        }
        let tokenizer = read(tokenizer_bytes.into())?;
        let (sealed, found) = header.split_at(HEADER_BYTES - 32);
        if found != seal(sealed, &tokenizer).as_bytes() {
            return refuse(
                "the header is damaged: its checksum is wrong; pack the text again".into(),
            );
        }
        let digest = blake3::Hash::from_slice(&sealed[32..]).expect("32 bytes");
        Ok(Self { vocabulary, width, tokens, digest, tokenizer })
    }
}

fn seal(header: &[u8], tokenizer: &[u8]) -> blake3::Hash {
    blake3::Hasher::new().update(header).update(tokenizer).finalize()
}

/// Writes tokens, and computes their number, digest and distribution.
pub(crate) struct TokenWriter<W> {
    out: W,
    width: Width,
    hasher: blake3::Hasher,
    counts: Vec<u64>,
    buffer: Vec<u8>,
}

impl<W: Write> TokenWriter<W> {
    /// Writes tokens of a vocabulary.
    pub(crate) fn new(out: W, vocabulary: u32) -> Self {
        Self {
            out,
            width: Width::of(vocabulary),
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

    /// Appends tokens that are bytes, to a vocabulary of bytes.
    pub(crate) fn write_bytes(&mut self, tokens: &[u8]) -> io::Result<()> {
        for token in tokens {
            self.counts[usize::from(*token)] += 1;
        }
        self.hasher.update(tokens);
        self.out.write_all(tokens)
    }

    /// Bytes written.
    pub(crate) fn bytes(&self) -> u64 {
        self.hasher.count()
    }

    /// The output, the number of tokens, their digest and the entropy of their distribution in
    /// nats: the loss per token of a model that knows only the frequencies of tokens.
    pub(crate) fn finish(self) -> (W, u64, blake3::Hash, f64) {
        let tokens: u64 = self.counts.iter().sum();
        let entropy = self.counts.iter().filter(|c| **c > 0).map(|&count| {
            let share = count as f64 / tokens as f64;
            -share * share.ln()
        });
        (self.out, tokens, self.hasher.finalize(), entropy.sum())
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    fn read(mut bytes: &[u8]) -> Option<PackHeader> {
        PackHeader::read(&Source::plain(Path::new("a.pack")), &mut bytes).ok()
    }

    #[test]
    fn the_header_reads_back_for_every_width() {
        for (vocabulary, width) in [(256, Width::One), (257, Width::Two), (70_000, Width::Four)] {
            let header = PackHeader {
                vocabulary,
                width,
                tokens: 3,
                digest: blake3::hash(b"tokens"),
                tokenizer: vec![b'x'; vocabulary as usize % 7],
            };
            let bytes = header.encode();
            assert_eq!(read(&bytes), Some(header));
            // Every flipped byte is noticed, wherever it is.
            for at in 0..bytes.len() {
                let mut damaged = bytes.clone();
                damaged[at] ^= 1;
                assert!(read(&damaged).is_none(), "byte {at} was flipped unnoticed");
            }
            for length in 0..bytes.len() {
                assert!(read(&bytes[..length]).is_none(), "{length} bytes were accepted");
            }
        }
    }

    #[test]
    fn entropy_is_that_of_the_distribution() {
        let mut writer = TokenWriter::new(Vec::new(), 256);
        writer.write([1, 2, 1, 3]).expect("in memory");
        let (bytes, tokens, digest, entropy) = writer.finish();
        assert_eq!((bytes.as_slice(), tokens), ([1, 2, 1, 3].as_slice(), 4));
        assert_eq!(digest, blake3::hash(&[1, 2, 1, 3]));
        assert!((entropy - 1.5 * 2f64.ln()).abs() < 1e-12, "{entropy}");
        assert!(TokenWriter::new(Vec::new(), 2).write([2]).is_err());
    }
}
