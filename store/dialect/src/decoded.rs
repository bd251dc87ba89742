//! A stream of text in any encoding, as UTF-8.

use std::io::{self, BufRead, Cursor, Read};

use encoding_rs::{Encoding, UTF_8};
use encoding_rs_io::DecodeReaderBytesBuilder;

use crate::encoding::{Content, decode};

const BUFFER_BYTES: u64 = 1 << 16;

/// Text without its byte order mark. Carriage returns become line feeds if the text has none.
/// Damaged UTF-8 is passed on as it is.
pub struct Decoded<'a> {
    reader: Box<dyn Read + Send + 'a>,
    /// Unknown while all is ASCII: the first other letter may come late.
    encoding: Option<&'static Encoding>,
    has_carriage_returns: Option<bool>,
    buffer: Vec<u8>,
    consumed: usize,
}

impl<'a> Decoded<'a> {
    /// Decodes these bytes.
    pub fn new(reader: Box<dyn Read + Send + 'a>) -> Self {
        Self { reader, encoding: None, has_carriage_returns: None, buffer: Vec::new(), consumed: 0 }
    }

    /// Decodes bytes whose encoding is known, unless a byte order mark names another.
    pub fn from(encoding: &'static Encoding, reader: Box<dyn Read + Send + 'a>) -> Self {
        let mut decoder = DecodeReaderBytesBuilder::new();
        decoder.encoding(Some(encoding).filter(|it| *it != UTF_8));
        let reader = decoder.utf8_passthru(true).bom_override(true).strip_bom(true).build(reader);
        Self { encoding: Some(encoding), ..Self::new(Box::new(reader)) }
    }

    /// The name of the encoding, if what was read so far was not UTF-8.
    pub fn converted_from(&self) -> Option<&'static str> {
        self.encoding.filter(|encoding| *encoding != UTF_8).map(Encoding::name)
    }

    fn extend(&mut self) -> io::Result<usize> {
        self.reader.by_ref().take(BUFFER_BYTES).read_to_end(&mut self.buffer)
    }

    /// Finds the encoding of the buffer, and reads it again through a decoder.
    fn detect(&mut self) -> io::Result<()> {
        let is_cut = self.extend()? == BUFFER_BYTES as usize;
        let mut sample = &self.buffer[..];
        if is_cut && !sample.contains(&0) {
            // No encoding has these bytes inside a letter.
            sample = &sample[..sample.iter().rposition(|b| *b < b'0').unwrap_or(sample.len())];
        }
        let encoding = match (Encoding::for_bom(sample), decode(sample.to_vec())) {
            (Some((encoding, _)), _) | (_, Content::Text(_, encoding)) => encoding,
            (_, Content::Damaged(_)) => UTF_8,
            (_, Content::NotText) => {
                return Err(io::Error::new(io::ErrorKind::InvalidData, "it is not text"));
            }
        };
        let rest = std::mem::replace(&mut self.reader, Box::new(io::empty()));
        let bytes = Cursor::new(std::mem::take(&mut self.buffer)).chain(rest);
        self.reader = Self::from(encoding, Box::new(bytes)).reader;
        self.encoding = Some(encoding);
        self.extend().map(drop)
    }
}

impl BufRead for Decoded<'_> {
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        if self.consumed == self.buffer.len() {
            self.buffer.clear();
            self.consumed = 0;
            self.extend()?;
            let is_first = self.has_carriage_returns.is_none();
            if self.encoding.is_none()
                && (!self.buffer.is_ascii() || (is_first && self.buffer.contains(&0)))
            {
                self.detect()?;
            }
            if is_first {
                // A last `\r` may be followed by `\n`.
                let before = &self.buffer[..self.buffer.len().min(BUFFER_BYTES as usize - 1)];
                let found = [self.buffer.contains(&b'\n'), before.contains(&b'\r')];
                self.has_carriage_returns = found.contains(&true).then_some(!found[0]);
            }
            if self.has_carriage_returns == Some(true) {
                self.buffer.iter_mut().filter(|b| **b == b'\r').for_each(|b| *b = b'\n');
            }
        }
        Ok(&self.buffer[self.consumed..])
    }

    fn consume(&mut self, bytes: usize) {
        self.consumed += bytes;
    }
}

impl Read for Decoded<'_> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let bytes = self.fill_buf()?.read(into)?;
        self.consume(bytes);
        Ok(bytes)
    }
}
