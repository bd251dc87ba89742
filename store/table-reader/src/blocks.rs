//! Splits the text of a file, or of a slice of it, into blocks of whole rows.

use std::io::{BufRead, Read};

use encoding_rs::UTF_8;

use crate::decoded::{Utf8Reader, count_lines};
use crate::extent::{BAD_BOUNDARY, Extent};
use crate::part::{MAX_ROW_BYTES, RowBlock, TablePart, read_error_message};
use crate::source::{TableFormat, read_error};
use crate::split::complete_rows_end;
use crate::{parquet, tail};

const BLOCK_BYTES: usize = 1 << 18;
/// Ignored at the end of a file. DOS ends a file with 0x1a.
pub(crate) const TRAILING_BLANKS: &[u8] = b"\r\n\x1a ";
const NEEDS_FULL_SCAN: &str = "its format cannot be inferred from its first rows";

impl TablePart {
    /// Opens a block reader. `is_scan` is set during type inference. The reader then returns only
    /// rows that are already converted to CSV, and never fails with `NEEDS_FULL_SCAN`.
    pub(crate) fn block_reader(&self, is_scan: bool) -> Result<BlockReader<'_>, String> {
        let open = || {
            let mut text =
                if self.is_fully_converted || is_scan || self.format != TableFormat::Parquet {
                    self.open_text()?
                } else {
                    let full_source = parquet::convert_to_csv(
                        &self.open_parquet()?,
                        self.options.limit.unwrap_or(u64::MAX),
                    )?
                    .1
                    .finish()?;
                    Utf8Reader::with_encoding(UTF_8, full_source.open().map_err(read_error)?.0)
                };
            std::io::copy(&mut text.by_ref().take(self.data_start.1 as u64), &mut std::io::sink())
                .map_err(read_error)?;
            Ok(text)
        };

        let text = open().map_err(|error: String| format!("{} {error}", self.name))?;
        let verifies_sample =
            !(is_scan || self.is_fully_scanned) && self.format != TableFormat::Parquet;
        Ok(BlockReader {
            part: self,
            text,
            buffer: Vec::new(),
            line: self.data_start.0,
            is_at_end: false,
            has_successor: self.source.has_more_rows
                || matches!(&self.extent, Extent::Text(slice) if slice.has_successor),
            verifies_sample,
            has_line_breaks: false,
        })
    }
}

/// Splits a file's text into blocks.
pub(crate) struct BlockReader<'a> {
    part: &'a TablePart,
    pub(crate) text: Utf8Reader<'static>,
    buffer: Vec<u8>,
    pub(crate) line: u64,
    is_at_end: bool,
    /// Whether the text is a slice that ends before the file does.
    has_successor: bool,
    /// Whether to fail if later rows contradict what was inferred from a sample.
    verifies_sample: bool,
    /// Whether any cell so far spans several lines.
    pub(crate) has_line_breaks: bool,
}

impl BlockReader<'_> {
    pub(crate) fn next_block(&mut self) -> Result<Option<RowBlock>, String> {
        let result = self.split_block();
        if result.is_err() {
            self.is_at_end = true;
            self.buffer = Vec::new();
        }
        result.map_err(|error| format!("{} {error}", self.part.name))
    }

    /// Reads until `buffer` has whole rows, and returns where they end.
    fn fill_buffer(&mut self) -> Result<usize, String> {
        let part = self.part;
        loop {
            let read_size = BLOCK_BYTES.max(self.buffer.len());
            if !self.is_at_end {
                self.buffer.reserve(if self.line > part.data_start.0 { read_size + 1 } else { 0 });
                let read = self.text.by_ref().take(read_size as u64).read_to_end(&mut self.buffer);
                self.is_at_end = read.map_err(read_error_message)? < read_size
                    || self.text.fill_buf().map_err(read_error_message)?.is_empty();
            }

            if self.is_at_end && !self.has_successor {
                let is_blank = |byte: &u8| {
                    TRAILING_BLANKS.contains(byte) && !(part.options.is_exact && *byte == b'\n')
                };
                let end = self
                    .buffer
                    .iter()
                    .rposition(|byte| !is_blank(byte))
                    .map_or(0, |index| index + 1);
                self.buffer.truncate(end);
                self.buffer
                    .extend(self.buffer.last().is_some_and(|last| *last != b'\n').then_some(b'\n'));
            }

            let (mut end, has_line_breaks) =
                complete_rows_end(&self.buffer, part.separator, part.quote);
            self.has_line_breaks |= has_line_breaks;
            if self.is_at_end && self.has_successor && end < self.buffer.len() {
                return Err(BAD_BOUNDARY.into());
            } else if self.is_at_end {
                return Ok(self.buffer.len());
            }

            // Leave trailing blank lines in the buffer. They count as rows only if more data
            // follows.
            let last = self.buffer[..end].trim_ascii_end().len();
            end = self.buffer[last..end]
                .iter()
                .position(|byte| *byte == b'\n')
                .filter(|_| last > 0)
                .map_or(0, |index| last + index + 1);
            if end > 0 {
                return Ok(end);
            } else if self.buffer.len() > MAX_ROW_BYTES {
                return Err(format!(
                    "has no row terminator within {} MB after line {}: is there an unclosed quote?",
                    MAX_ROW_BYTES >> 20,
                    self.line
                ));
            }
        }
    }

    fn split_block(&mut self) -> Result<Option<RowBlock>, String> {
        let part = self.part;
        loop {
            let mut end = self.fill_buffer()?;
            if end == 0 {
                return Ok(None);
            }

            let skipped_range =
                part.skipped_lines.iter().find(|skipped_range| skipped_range.end > self.line);
            let is_skipped =
                skipped_range.is_some_and(|skipped_range| skipped_range.start <= self.line);
            if let Some(skipped_range) = skipped_range {
                let lines =
                    if is_skipped { skipped_range.end } else { skipped_range.start } - self.line;
                let buffered_lines = self.buffer[..end].split_inclusive(|byte| *byte == b'\n');
                end = buffered_lines
                    .take(usize::try_from(lines).unwrap_or(usize::MAX))
                    .map(<[u8]>::len)
                    .sum();
            }

            let buffer = self.buffer.split_off(end);
            let text = std::mem::replace(&mut self.buffer, buffer);
            let mut block = RowBlock { text, line: self.line, numbers: Vec::new() };
            self.line += count_lines(&block.text);
            if part.separator == b' ' {
                let lines = String::from_utf8_lossy(&block.text);
                block.text = String::from_iter(
                    lines.lines().map(|it| Vec::from_iter(it.split_whitespace()).join(" ") + "\n"),
                )
                .into();
            }

            let has_stray_quote = part.separator == b'\t' && self.has_line_breaks;
            if self.verifies_sample
                && (has_stray_quote
                    || (self.is_at_end
                        && !self.has_successor
                        && tail::may_end_with_footer(part, &block)))
            {
                return Err(NEEDS_FULL_SCAN.into());
            } else if !is_skipped {
                return Ok(Some(block));
            }
        }
    }
}
