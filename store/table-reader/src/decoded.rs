//! Transcodes a text stream in any encoding to UTF-8.

use std::io::{self, BufRead, Cursor, Read};

use encoding_rs::{Encoding, UTF_8};
use encoding_rs_io::DecodeReaderBytesBuilder;
use serde::{Deserialize, Serialize};

use crate::encoding::{DecodedContent, decode};

const BUFFER_BYTES: u64 = 1 << 16;

/// The input is binary data.
#[derive(Debug)]
pub(crate) struct NotTextError;

impl std::fmt::Display for NotTextError {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str("it is not text")
    }
}

impl std::error::Error for NotTextError {}

/// How the text that a [`Utf8Reader`] has produced so far relates to its input.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TextState {
    /// The text is unchanged, and its encoding is not yet known.
    Ascii,
    /// The text is unchanged, except for a byte order mark at its start.
    Utf8 {
        /// The size of the byte order mark, or 0.
        bom_bytes: u64,
    },
    /// The text differs, so it can only be read from the start.
    Converted,
}

/// Reads text as UTF-8, without a byte order mark. Carriage returns become line feeds if the text
/// has no line feeds. Invalid UTF-8 is passed through.
pub struct Utf8Reader<'a> {
    reader: Box<dyn Read + Send + 'a>,
    /// `None` while all text so far is ASCII. The first non-ASCII character may come late in the
    /// file.
    encoding: Option<&'static Encoding>,
    has_cr_line_endings: Option<bool>,
    /// The size of the byte order mark that detection removed. `None` if it was not at the start.
    leading_bom_bytes: Option<u64>,
    buffer: Vec<u8>,
    consumed: usize,
}

impl<'a> Utf8Reader<'a> {
    /// Creates a reader that detects the encoding.
    pub fn new(reader: Box<dyn Read + Send + 'a>) -> Self {
        Self {
            reader,
            encoding: None,
            has_cr_line_endings: None,
            leading_bom_bytes: Some(0),
            buffer: Vec::new(),
            consumed: 0,
        }
    }

    /// Passes on bytes from the middle of a UTF-8 file.
    pub(crate) fn unconverted(reader: Box<dyn Read + Send + 'a>) -> Self {
        Self { encoding: Some(UTF_8), has_cr_line_endings: Some(false), ..Self::new(reader) }
    }

    /// Continues the work of a reader from [`Self::new`], which had `state` after it produced at
    /// least one line and `offset` bytes. `open_at` opens the input at a byte offset.
    pub fn resume(
        state: TextState,
        offset: u64,
        open_at: impl FnOnce(u64) -> Box<dyn Read + Send + 'a>,
    ) -> io::Result<Self> {
        let (mut reader, excess_bytes) = match state {
            TextState::Ascii => {
                // Encoding detection must see the same blocks as in a read from the start.
                let excess_bytes = offset % BUFFER_BYTES;
                let reader = Self::unconverted(open_at(offset - excess_bytes));
                (Self { encoding: None, ..reader }, excess_bytes)
            }
            TextState::Utf8 { bom_bytes } => {
                let reader = Self::unconverted(open_at(bom_bytes + offset));
                (Self { leading_bom_bytes: Some(bom_bytes), ..reader }, 0)
            }
            TextState::Converted => (Self::new(open_at(0)), offset),
        };

        io::copy(&mut reader.by_ref().take(excess_bytes), &mut io::sink())?;
        Ok(reader)
    }

    /// Returns what [`Self::resume`] needs to know about the text so far.
    pub fn state(&self) -> TextState {
        match (self.encoding, self.leading_bom_bytes) {
            _ if self.has_cr_line_endings == Some(true) => TextState::Converted,
            (None, _) => TextState::Ascii,
            (Some(encoding), Some(bom_bytes)) if encoding == UTF_8 => TextState::Utf8 { bom_bytes },
            _ => TextState::Converted,
        }
    }

    /// Decodes bytes whose encoding is known, unless a byte order mark names another.
    pub fn with_encoding(encoding: &'static Encoding, reader: Box<dyn Read + Send + 'a>) -> Self {
        let mut decoder = DecodeReaderBytesBuilder::new();
        decoder.encoding(Some(encoding).filter(|it| *it != UTF_8));
        let reader = decoder.utf8_passthru(true).bom_override(true).strip_bom(true).build(reader);
        Self { encoding: Some(encoding), ..Self::new(Box::new(reader)) }
    }

    /// Returns the source encoding's name, if the text so far was not UTF-8.
    pub fn converted_from(&self) -> Option<&'static str> {
        self.encoding.filter(|encoding| *encoding != UTF_8).map(Encoding::name)
    }

    fn read_block(&mut self) -> io::Result<usize> {
        self.reader.by_ref().take(BUFFER_BYTES).read_to_end(&mut self.buffer)
    }

    /// Finds the encoding of the buffer, and reads it again through a decoder.
    fn detect_encoding(&mut self) -> io::Result<()> {
        let is_truncated = self.read_block()? == BUFFER_BYTES as usize;
        let mut sample = &self.buffer[..];
        if is_truncated && !sample.contains(&0) {
            // Cut at a byte that no encoding uses inside a multi-byte character.
            sample = &sample[..sample.iter().rposition(|b| *b < b'0').unwrap_or(sample.len())];
        }

        let encoding = match (Encoding::for_bom(sample), decode(sample.to_vec())) {
            (Some((encoding, _)), _) | (_, DecodedContent::Text(_, encoding)) => encoding,
            (_, DecodedContent::Damaged(_)) => UTF_8,
            (_, DecodedContent::NotText) => {
                return Err(io::Error::new(io::ErrorKind::InvalidData, NotTextError));
            }
        };

        if let Some((_, bom_bytes)) = Encoding::for_bom(&self.buffer) {
            let is_first_line = self.has_cr_line_endings.is_none();
            self.leading_bom_bytes = is_first_line.then_some(bom_bytes as u64);
        }

        let rest = std::mem::replace(&mut self.reader, Box::new(io::empty()));
        let bytes = Cursor::new(std::mem::take(&mut self.buffer)).chain(rest);
        self.reader = Self::with_encoding(encoding, Box::new(bytes)).reader;
        self.encoding = Some(encoding);
        self.read_block().map(drop)
    }
}

impl BufRead for Utf8Reader<'_> {
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        if self.consumed == self.buffer.len() {
            self.buffer.clear();
            self.consumed = 0;
            self.read_block()?;

            let line_ending_unknown = self.has_cr_line_endings.is_none();
            if self.encoding.is_none()
                && (!self.buffer.is_ascii() || (line_ending_unknown && self.buffer.contains(&0)))
            {
                self.detect_encoding()?;
            }

            if line_ending_unknown {
                // Ignore a `\r` at the very end of a full buffer: the next block may start with its
                // line feed.
                let prefix = &self.buffer[..self.buffer.len().min(BUFFER_BYTES as usize - 1)];
                let has_lf_and_cr = [self.buffer.contains(&b'\n'), prefix.contains(&b'\r')];
                self.has_cr_line_endings =
                    has_lf_and_cr.contains(&true).then_some(!has_lf_and_cr[0]);
            }

            if self.has_cr_line_endings == Some(true) {
                self.buffer.iter_mut().filter(|b| **b == b'\r').for_each(|b| *b = b'\n');
            }
        }
        Ok(&self.buffer[self.consumed..])
    }

    fn consume(&mut self, bytes: usize) {
        self.consumed += bytes;
    }
}

impl Read for Utf8Reader<'_> {
    fn read(&mut self, output: &mut [u8]) -> io::Result<usize> {
        let bytes = self.fill_buf()?.read(output)?;
        self.consume(bytes);
        Ok(bytes)
    }
}
