//! Checks a large CSV file for a final row of totals, usually by reading only its end.

use std::io::Read;
use std::ops::Range;
use std::sync::Arc;

use crate::part::TablePart;
use crate::ranges::RowSyntax;
use crate::source::{TableSource, read_error};
use crate::tail::{self, SummaryCandidate, TAIL_ROWS, TailRow};

/// The end of a file is read in these sizes, until it has enough rows.
const TAIL_SIZES: [u64; 3] = [64 << 10, 1 << 20, 16 << 20];

/// The end of a file.
struct FileTail {
    offset: u64,
    part: TablePart,
    /// The last rows that are not empty.
    last_rows: Vec<TailRow>,
}

impl TablePart {
    /// Returns whether a full scan of `file` may skip a row of totals, or `true` if that cannot be
    /// determined. This part must hold the file's first rows, and [allow slices](Self::can_slice).
    ///
    /// Reads the whole file only if its last row looks like totals.
    pub fn may_end_with_totals(&self, file: &TableSource) -> bool {
        if !tail::may_have_footer(self) {
            return false;
        }

        let result = self.last_row_matches_sums(file);
        if self.separator != b'\t' || self.quote == b'\n' {
            return result.unwrap_or(true);
        }

        // A stray quote anywhere in a tab-separated file turns quoting off.
        let unquoted = Self { quote: b'\n', ..self.clone() };
        result.unwrap_or(false) || unquoted.last_row_matches_sums(file).unwrap_or(true)
    }

    /// Returns whether the last row is clearly no record, may have the means, or looks like totals
    /// and has the sum of at least one column.
    fn last_row_matches_sums(&self, file: &TableSource) -> Result<bool, String> {
        let file_tail = self.read_tail(file)?;
        let (row, is_mean) = match tail::find_summary_candidate(self, &file_tail.last_rows) {
            None => return Ok(false),
            Some(SummaryCandidate::NoRecord) => return Ok(true),
            Some(SummaryCandidate::Totals(row)) => (row, false),
            Some(SummaryCandidate::Means(row)) => (row, true),
        };

        let body = self.with_data_rows(source_range(file, self.data_offset()..file_tail.offset));
        let mut sums = tail::column_sums(&body, u64::MAX)?;
        let tail_sums = tail::column_sums(&file_tail.part, row.0)?;
        for (sum, tail_sum) in sums.as_flattened_mut().iter_mut().zip(tail_sums.as_flattened()) {
            *sum += *tail_sum;
        }
        if is_mean {
            return Ok(tail::may_have_means(row, &sums));
        }
        Ok(tail::compare_with_sums(row, sums).contains(&true))
    }

    fn read_tail(&self, file: &TableSource) -> Result<FileTail, String> {
        let size = file.size().ok_or("cannot be read by ranges")?;
        let syntax = RowSyntax { separator: self.separator, quote: self.quote, width: self.width };

        for tail_size in TAIL_SIZES {
            let start = size.saturating_sub(tail_size).max(self.data_offset());
            let mut bytes = Vec::new();
            let mut reader = file.open_range(start..size).map_err(read_error)?;
            reader.read_to_end(&mut bytes).map_err(read_error)?;

            let has_all_rows = start == self.data_offset();
            let offset = match has_all_rows {
                true => start,
                false => syntax.find_row_start(start, bytes.as_slice()).map_err(read_error)?,
            };
            let text = bytes.split_off((offset - start) as usize);
            let part = self.with_data_rows(TableSource::from_bytes(&file.name, text));

            let last_rows = part.last_non_empty_rows()?;
            if has_all_rows || last_rows.len() == TAIL_ROWS {
                return Ok(FileTail { offset, part, last_rows });
            }
        }
        Err("has too few rows near its end".into())
    }

    fn last_non_empty_rows(&self) -> Result<Vec<TailRow>, String> {
        let mut rows: Vec<TailRow> = Vec::new();
        let mut blocks = self.block_reader(true)?;
        while let Some(block) = blocks.next_block()? {
            rows.extend(tail::collect_rows(self, &block.text, block.line));
            rows.retain(|(_, cells)| cells.iter().any(|cell| !cell.is_empty()));
            rows.drain(..rows.len().saturating_sub(TAIL_ROWS));
        }
        Ok(rows)
    }

    /// Returns a part that reads `source`, which has no header, in this part's dialect.
    fn with_data_rows(&self, source: TableSource) -> Self {
        Self {
            csv_source: source.clone(),
            source,
            data_start: (1, 0),
            skipped_lines: Vec::new(),
            ..self.clone()
        }
    }
}

/// Presents a byte range of `file` as a source.
fn source_range(file: &TableSource, bytes: Range<u64>) -> TableSource {
    let whole_file = file.clone();
    TableSource::new(&file.name, Arc::new(move || whole_file.open_range(bytes.clone())))
}
