//! Cuts a large text file into blocks that can be decoded and tokenized separately.

use std::io::{self, BufRead, Read};

use crate::files::limits::MAX_LINE_BYTES;

/// How far to look for a space, and then how much further for a line feed.
const SEARCH_BYTES: usize = 16 << 10;

/// Where a file may be cut.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Boundary {
    /// After a line feed.
    Line,
    /// Before the space that follows a word, where most tokenizers split too. Text without spaces
    /// is cut at a line feed, or else between two characters.
    Word,
}

impl Boundary {
    /// Reads `min_bytes`, and then up to the next boundary. The result is empty at the end.
    pub(super) fn read_block(
        self,
        reader: &mut impl BufRead,
        min_bytes: u64,
    ) -> io::Result<Vec<u8>> {
        let mut block = Vec::new();
        reader.by_ref().take(min_bytes).read_to_end(&mut block)?;
        match self {
            Self::Line => read_rest_of_line(reader, &mut block)?,
            Self::Word => read_rest_of_word(reader, &mut block)?,
        }
        Ok(block)
    }
}

fn read_rest_of_line(reader: &mut impl BufRead, block: &mut Vec<u8>) -> io::Result<()> {
    if reader.by_ref().take(MAX_LINE_BYTES as u64).read_until(b'\n', block)? == MAX_LINE_BYTES {
        let problem =
            format!("a line has more than {MAX_LINE_BYTES} bytes: write one text per line");
        return Err(io::Error::other(problem));
    }
    Ok(())
}

fn read_rest_of_word(reader: &mut impl BufRead, block: &mut Vec<u8>) -> io::Result<()> {
    let mut follows_word = false;
    for distance in 0..3 * SEARCH_BYTES {
        let Some(&byte) = reader.fill_buf()?.first() else { break };
        let continues_character = byte & 0xc0 == 0x80;
        if (byte == b' ' && follows_word)
            || (byte == b'\n' && distance >= SEARCH_BYTES)
            || (!continues_character && distance >= 2 * SEARCH_BYTES)
        {
            break;
        }

        follows_word = !byte.is_ascii_whitespace();
        block.push(byte);
        reader.consume(1);
    }
    Ok(())
}
