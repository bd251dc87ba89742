//! Finds row boundaries in the middle of a text file, without reading what comes before.
//!
//! A line can start inside or outside a quoted cell, so the text is parsed both ways. A row
//! boundary on which both agree is certain. Otherwise the more plausible parse wins. A wrong choice
//! is always detected, because the rows before it then end inside a quote. Therefore all boundaries
//! are correct if all slices of a file can be read.

use std::io::{self, BufRead, BufReader, Read};

use crate::split::CellParser;

/// How much text is examined. The larger sizes are used until a row of the expected width appears.
const WINDOW_SIZES: [usize; 3] = [32 << 10, 256 << 10, 1 << 20];
/// Puts the parser inside a quoted cell of several lines.
const OPEN_CELL: &[u8] = b"\"\n";

/// The rules that determine where rows end.
#[derive(Clone, Copy, Debug)]
pub struct RowSyntax {
    /// The separator between cells.
    pub separator: u8,
    /// `"`, or `\n` if quoting is disabled.
    pub quote: u8,
    /// The usual number of cells in a row.
    pub width: usize,
}

/// The result of parsing a window in one of the two ways.
#[derive(Default)]
struct ParsedRows {
    ends: Vec<usize>,
    /// The number of rows with the expected width.
    plausible_rows: usize,
}

impl RowSyntax {
    /// Every line is a row, as in JSON Lines.
    pub const LINES: Self = Self { separator: b',', quote: b'\n', width: 1 };

    /// Returns the start of a row soon after `offset`, or the file's size. Offset 0 maps to 0.
    /// `rest` reads the file from `offset` on.
    ///
    /// The caller must check that the text before the result does not end inside a quote. Reading
    /// it with [`has_more_rows`](crate::TableSource::has_more_rows) does that.
    pub fn find_row_start(self, offset: u64, mut rest: impl Read) -> io::Result<u64> {
        match offset {
            0 => Ok(0),
            _ => Ok(offset + self.distance_to_row_start(&mut rest)? as u64),
        }
    }

    fn distance_to_row_start(self, rest: &mut dyn Read) -> io::Result<usize> {
        let mut rest = BufReader::new(rest);
        let line_start = rest.skip_until(b'\n')?;
        if self.quote != b'"' {
            return Ok(line_start);
        }

        let mut window = OPEN_CELL.to_vec();
        let mut row_start = OPEN_CELL.len();
        for size in WINDOW_SIZES {
            rest.by_ref().take((size - window.len()) as u64).read_to_end(&mut window)?;
            let read_bytes = window.len();
            let is_at_end = read_bytes < size;
            if is_at_end && !window.ends_with(b"\n") {
                window.push(b'\n');
            }

            let (candidate, is_plausible) = self.choose_row_start(&window);
            row_start = candidate.min(read_bytes);
            if is_plausible || is_at_end {
                break;
            }
        }
        Ok(line_start + row_start - OPEN_CELL.len())
    }

    /// Returns the best row start in a window that begins with [`OPEN_CELL`], and whether there is
    /// any evidence for it.
    fn choose_row_start(self, window: &[u8]) -> (usize, bool) {
        let inside = self.parse_rows(window, 0);
        let outside = self.parse_rows(window, OPEN_CELL.len());
        if let Some(end) = inside.ends.iter().find(|end| outside.ends.binary_search(end).is_ok()) {
            return (*end, true);
        }

        let is_inside = inside.plausible_rows > outside.plausible_rows || outside.ends.is_empty();
        match inside.ends.first() {
            Some(end) if is_inside => (*end, inside.plausible_rows > 0),
            _ => (OPEN_CELL.len(), outside.plausible_rows > 0),
        }
    }

    /// Parses rows up to the first that is incomplete or invalid.
    fn parse_rows(self, window: &[u8], mut start: usize) -> ParsedRows {
        let mut parser = CellParser::new(window, self.separator, self.quote);
        let mut rows = ParsedRows::default();
        while let Some((cells, end)) = parser.parse_row(start) {
            rows.plausible_rows += usize::from(cells.len() == self.width);
            rows.ends.push(end);
            start = end;
        }
        rows
    }
}
