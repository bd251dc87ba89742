//! Reads a text in large blocks of whole lines, and cuts each block into pieces that several
//! threads parse at the same time. Its memory is bounded, whatever the file holds.

use std::io::{self, Read};

use crate::files::limits::{LINE_BYTES_MAX, TABLE_BYTES_MAX};

/// Bytes read at once.
const BLOCK_BYTES: u64 = 16 << 20;

/// Whole lines of a text.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Block {
    /// Ends with a line end.
    pub(crate) text: Vec<u8>,
    /// The number of its first line, from 1.
    pub(crate) line: u64,
}

impl Block {
    /// Cuts the block after line ends into about `count` pieces, each with the number of its first
    /// line.
    pub(crate) fn pieces(&self, count: usize) -> Vec<(u64, &[u8])> {
        let (mut rest, mut line) = (self.text.as_slice(), self.line);
        let size = rest.len().div_ceil(count.max(1));
        let mut pieces = Vec::with_capacity(count);
        while !rest.is_empty() {
            let from = size.min(rest.len()) - 1;
            let end = rest[from..].iter().position(|b| *b == b'\n');
            let (piece, next) = rest.split_at(end.map_or(rest.len(), |at| from + at + 1));
            pieces.push((line, piece));
            line += piece.iter().filter(|b| **b == b'\n').count() as u64;
            rest = next;
        }
        pieces
    }
}

/// Reads a text block by block.
pub(crate) struct Blocks<R> {
    reader: R,
    /// What is read and not returned yet.
    rest: Vec<u8>,
    line: u64,
    total: u64,
    /// Whether lines end with a carriage return alone, as in the files of old Mac spreadsheets.
    has_carriage_returns: Option<bool>,
}

impl<R: Read> Blocks<R> {
    pub(crate) fn new(reader: R) -> Self {
        Self { reader, rest: Vec::new(), line: 1, total: 0, has_carriage_returns: None }
    }

    /// The next whole lines; none at the end.
    pub(crate) fn next(&mut self) -> io::Result<Option<Block>> {
        loop {
            let from = self.rest.len();
            self.reader.by_ref().take(BLOCK_BYTES).read_to_end(&mut self.rest)?;
            let read = self.rest.len() - from;
            self.total += read as u64;
            if self.total > TABLE_BYTES_MAX {
                return Err(too_long(&format!("its text is longer than {TABLE_BYTES_MAX} bytes")));
            }
            if read > 0
                && *self.has_carriage_returns.get_or_insert_with(|| {
                    self.rest.contains(&b'\r') && !self.rest.contains(&b'\n')
                })
            {
                self.rest[from..].iter_mut().filter(|b| **b == b'\r').for_each(|b| *b = b'\n');
            }
            if read == 0 && !self.rest.is_empty() && self.rest.last() != Some(&b'\n') {
                self.rest.push(b'\n');
            }
            let end = match read {
                0 => self.rest.len(),
                _ => self.rest.iter().rposition(|b| *b == b'\n').map_or(0, |at| at + 1),
            };
            if end > 0 {
                let next = self.rest.split_off(end);
                let text = std::mem::replace(&mut self.rest, next);
                let line = self.line;
                self.line += text.iter().filter(|b| **b == b'\n').count() as u64;
                return Ok(Some(Block { text, line }));
            }
            if read == 0 {
                return Ok(None);
            }
            if self.rest.len() > LINE_BYTES_MAX {
                return Err(too_long(&format!("a line is longer than {LINE_BYTES_MAX} bytes")));
            }
        }
    }
}

fn too_long(message: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, message)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn all(text: &[u8]) -> Vec<Block> {
        let mut blocks = Blocks::new(text);
        std::iter::from_fn(|| blocks.next().expect("in memory")).collect()
    }

    #[test]
    fn lines_stay_whole_and_keep_their_numbers() {
        let block = |text: &[u8], line| Block { text: text.to_vec(), line };
        assert_eq!(all(b"1\n2\n3"), [block(b"1\n2\n", 1), block(b"3\n", 3)]);
        let block = Block { text: b"a\nb\nc\nd\n".to_vec(), line: 5 };
        assert_eq!(block.pieces(2), [(5, &b"a\nb\n"[..]), (7, b"c\nd\n")]);
        assert_eq!(block.pieces(1).len(), 1);
        assert_eq!(all(b"1\r2\r")[0].text, b"1\n2\n");
        assert_eq!(all(b""), []);
    }

    #[test]
    fn a_text_longer_than_a_block_is_cut_between_lines() {
        let line = [b"x".repeat(1 << 20), b"\n".to_vec()].concat();
        let text = line.repeat(20);
        let blocks = all(&text);
        assert_eq!(blocks.iter().map(|b| b.line).collect::<Vec<_>>(), [1, 16]);
        assert_eq!(blocks.iter().flat_map(|b| b.text.clone()).collect::<Vec<_>>(), text);
        let mut endless = Blocks::new(io::repeat(b'1'));
        assert!(endless.next().expect_err("ends at the bound").to_string().contains("a line is"));
    }
}
