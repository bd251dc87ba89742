//! Cuts a large text file into blocks that can be decoded and tokenized separately.

use std::io::{self, BufRead, Read};

use crate::files::limits::MAX_LINE_BYTES;
use crate::text::json_rows::OVERLONG_ROW;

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

/// A line that is too long for memory is replaced, so that it costs only itself.
fn read_rest_of_line(reader: &mut impl BufRead, block: &mut Vec<u8>) -> io::Result<()> {
    let length = reader.by_ref().take(MAX_LINE_BYTES as u64).read_until(b'\n', block)?;
    if length == MAX_LINE_BYTES && block.last() != Some(&b'\n') {
        reader.skip_until(b'\n')?;
        let earlier_bytes = &block[..block.len() - length];
        let line_start =
            earlier_bytes.iter().rposition(|byte| *byte == b'\n').map_or(0, |it| it + 1);
        block.truncate(line_start);
        block.extend_from_slice(OVERLONG_ROW.as_bytes());
        block.push(b'\n');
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
