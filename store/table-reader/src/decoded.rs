//! Converts a text stream to UTF-8. Its encoding is that of its byte order mark, else the declared
//! one, else UTF-8.

use std::io::{self, BufRead, Read};

use encoding_rs::{Decoder, DecoderResult, Encoding, UTF_8};
use serde::{Deserialize, Serialize};

use crate::encoding::{find_encoding, is_binary};

const BUFFER_BYTES: u64 = 1 << 16;

/// The input is binary data.
#[derive(Debug)]
pub(crate) struct NotTextError;

impl std::fmt::Display for NotTextError {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str("it is not text, or it is UTF-16 without a byte order mark")
    }
}

impl std::error::Error for NotTextError {}

/// How the text that a [`Utf8Reader`] has produced so far relates to its input.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TextState {
    /// The text is unchanged, except for a byte order mark at its start.
    Utf8 {
        /// The size of the byte order mark, or 0.
        bom_bytes: u64,
    },
    /// The text differs, so it can only be read from the start.
    Converted,
}

/// What follows the text in the buffer.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Rest {
    FirstBlock,
    MoreBlocks,
    End,
    BinaryData,
    InvalidBytes,
}

/// Reads text as UTF-8, without a byte order mark. Carriage returns become line feeds if the text
/// has no line feeds. Invalid bytes are an error, once the text before them has been read.
pub struct Utf8Reader<'a> {
    reader: Box<dyn Read + Send + 'a>,
    decoder: Decoder,
    /// A declared encoding is trusted. Otherwise the input may turn out to be binary.
    is_declared: bool,
    has_cr_line_endings: Option<bool>,
    bom_bytes: u64,
    /// The number of the line at the end of `buffer`. `None` after a start in the middle.
    line: Option<u64>,
    rest: Rest,
    input: Vec<u8>,
    buffer: Vec<u8>,
    consumed: usize,
}

impl<'a> Utf8Reader<'a> {
    /// Creates a reader for text without a declared encoding.
    pub fn new(reader: Box<dyn Read + Send + 'a>) -> Self {
        Self { is_declared: false, ..Self::with_encoding(UTF_8, reader) }
    }

    /// Decodes bytes whose encoding is known, unless a byte order mark names another.
    pub fn with_encoding(encoding: &'static Encoding, reader: Box<dyn Read + Send + 'a>) -> Self {
        Self {
            reader,
            decoder: encoding.new_decoder(),
            is_declared: true,
            has_cr_line_endings: None,
            bom_bytes: 0,
            line: Some(1),
            rest: Rest::FirstBlock,
            input: Vec::new(),
            buffer: Vec::new(),
            consumed: 0,
        }
    }

    /// Creates a reader for the encoding that the user has named, if any, such as `cp1252`.
    ///
    /// # Errors
    /// Fails if the encoding is unknown. The message is meant to follow the file's name.
    pub fn with_label(
        label: Option<&str>,
        reader: Box<dyn Read + Send + 'a>,
    ) -> Result<Self, String> {
        Ok(match label.filter(|it| !it.is_empty()) {
            Some(label) => Self::with_encoding(find_encoding(label)?, reader),
            None => Self::new(reader),
        })
    }

    /// Passes on bytes from the middle of a UTF-8 file.
    pub(crate) fn unconverted(reader: Box<dyn Read + Send + 'a>) -> Self {
        Self {
            decoder: UTF_8.new_decoder_without_bom_handling(),
            has_cr_line_endings: Some(false),
            line: None,
            rest: Rest::MoreBlocks,
            ..Self::with_encoding(UTF_8, reader)
        }
    }

    /// Continues the work of another reader of the same input, which had `state` after it produced
    /// at least one line and `offset` bytes. This reader must have read the input's start. `open_at`
    /// opens the input at a byte offset.
    pub fn resume(
        &self,
        state: TextState,
        offset: u64,
        open_at: impl FnOnce(u64) -> Box<dyn Read + Send + 'a>,
    ) -> io::Result<Self> {
        match state {
            TextState::Utf8 { bom_bytes } => {
                Ok(Self { bom_bytes, ..Self::unconverted(open_at(bom_bytes + offset)) })
            }
            TextState::Converted => {
                let mut reader = Self::with_encoding(self.decoder.encoding(), open_at(0));
                io::copy(&mut reader.by_ref().take(offset), &mut io::sink())?;
                Ok(reader)
            }
        }
    }

    /// Returns what [`Self::resume`] needs to know about the text so far.
    pub fn state(&self) -> TextState {
        match self.has_cr_line_endings == Some(true) || self.converted_from().is_some() {
            true => TextState::Converted,
            false => TextState::Utf8 { bom_bytes: self.bom_bytes },
        }
    }

    /// Returns the source encoding's name, if the text so far was not UTF-8.
    pub fn converted_from(&self) -> Option<&'static str> {
        Some(self.decoder.encoding()).filter(|encoding| *encoding != UTF_8).map(Encoding::name)
    }

    /// Replaces the buffer with the text of the next block.
    fn decode_block(&mut self) -> io::Result<()> {
        self.input.clear();
        let length = self.reader.by_ref().take(BUFFER_BYTES).read_to_end(&mut self.input)?;
        let is_last = length < BUFFER_BYTES as usize;

        if self.rest == Rest::FirstBlock {
            self.bom_bytes = Encoding::for_bom(&self.input).map_or(0, |it| it.1 as u64);
            if self.bom_bytes == 0 && !self.is_declared && is_binary(&self.input) {
                self.rest = Rest::BinaryData;
                return Ok(());
            }
        }

        let capacity = self.decoder.max_utf8_buffer_length_without_replacement(length);
        self.buffer.resize(capacity.ok_or(io::ErrorKind::OutOfMemory)?, 0);
        let (result, _, written) =
            self.decoder.decode_to_utf8_without_replacement(&self.input, &mut self.buffer, is_last);
        self.buffer.truncate(written);
        self.consumed = 0;
        self.rest = match result {
            DecoderResult::InputEmpty if is_last => Rest::End,
            DecoderResult::InputEmpty => Rest::MoreBlocks,
            // The buffer cannot be full, because it has the maximum size.
            DecoderResult::Malformed(..) | DecoderResult::OutputFull => Rest::InvalidBytes,
        };

        if self.has_cr_line_endings.is_none() {
            // Ignore a `\r` at the very end of a block: the next may start with its line feed.
            let prefix = &self.buffer[..written.saturating_sub(usize::from(!is_last))];
            let has_lf = self.buffer.contains(&b'\n');
            self.has_cr_line_endings = (has_lf || prefix.contains(&b'\r')).then_some(!has_lf);
        }
        if self.has_cr_line_endings == Some(true) {
            self.buffer.iter_mut().filter(|b| **b == b'\r').for_each(|b| *b = b'\n');
        }

        self.line = self.line.map(|line| line + count_lines(&self.buffer));
        Ok(())
    }

    fn invalid_bytes_error(&self) -> io::Error {
        let place = self.line.map_or_else(|| "a line".to_owned(), |line| format!("line {line}"));
        let message = format!(
            "{place} is not {}: save the text as UTF-8, or name its encoding (a content type \
             such as `text/csv; charset=cp1252`, which `cluster resume --set` can also add; \
             `--encoding` for `cluster train` and `data check`; `encoding` in a flow or in `--read`)",
            self.decoder.encoding().name()
        );
        io::Error::new(io::ErrorKind::InvalidData, message)
    }
}

impl BufRead for Utf8Reader<'_> {
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        while self.consumed == self.buffer.len() {
            match self.rest {
                Rest::FirstBlock | Rest::MoreBlocks => self.decode_block()?,
                Rest::End => break,
                Rest::BinaryData => {
                    return Err(io::Error::new(io::ErrorKind::InvalidData, NotTextError));
                }
                Rest::InvalidBytes => return Err(self.invalid_bytes_error()),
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

pub(crate) fn count_lines(text: &[u8]) -> u64 {
    // Summing in `u8` chunks lets the compiler vectorize.
    text.chunks(255)
        .map(|it| u64::from(it.iter().fold(0_u8, |count, byte| count + u8::from(*byte == b'\n'))))
        .sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(label: Option<&str>, bytes: &[u8]) -> Result<String, String> {
        let mut text = String::new();
        let mut reader = Utf8Reader::with_label(label, Box::new(bytes))?;
        reader.read_to_string(&mut text).map_err(|error| error.to_string())?;
        Ok(text)
    }

    #[test]
    fn the_encoding_comes_from_the_bom_or_else_the_label() {
        for (label, bytes, expected) in [
            (None, "£5".as_bytes(), "£5"),
            (Some("cp1252"), b"\xa35", "£5"),
            (Some("cp1250"), b"Gy\xf5r", "Győr"),
            (Some("utf_16_le"), b"\xa3\0", "£"),
            (Some("cp1250"), "\u{feff}£5".as_bytes(), "£5"),
            (None, b"\xfe\xff\0\xa3", "£"),
        ] {
            assert_eq!(read(label, bytes).as_deref(), Ok(expected), "{label:?}");
        }

        // Some of these characters span two blocks.
        let long_text = "日".repeat(50_000);
        assert!(read(None, long_text.as_bytes()) == Ok(long_text));
    }

    #[test]
    fn invalid_bytes_are_an_error_that_names_the_line() {
        let late = ["row\n".repeat(50_000).as_bytes(), b"\xa35\n"].concat();
        for (label, bytes, expected) in [
            (None, &b"price\n\xa35\n"[..], "line 2 is not UTF-8"),
            (None, &late[..], "line 50001 is not UTF-8"),
            (Some("shift_jis"), b"a\n\x82", "line 2 is not Shift_JIS"),
            (None, b"\xff\xfea\0b", "line 1 is not UTF-16LE"),
            (None, b"a\0\n\0", "UTF-16 without a byte order mark"),
            (Some("klingon"), b"a", "unknown encoding `klingon`"),
        ] {
            let error = read(label, bytes).expect_err(expected);
            assert!(error.contains(expected), "{error}");
        }
    }
}
