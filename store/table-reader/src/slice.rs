//! Restricts a file of a table to a *slice*: the rows that correspond to a byte range. Adjacent
//! ranges give adjacent slices, so several processes can each read a share of one file.

use std::io::{self, BufReader, Read};
use std::ops::Range;

use crate::blocks::TRAILING_BLANKS;
use crate::extent::{Extent, TextSlice};
use crate::parquet;
use crate::parquet_file::ParquetFile;
use crate::part::TablePart;
use crate::ranges::RowSyntax;
use crate::source::{TableFormat, read_error};

impl TablePart {
    /// Returns whether the file is uncompressed Parquet or UTF-8 CSV, and can be read by ranges.
    pub fn can_slice(&self) -> bool {
        matches!(self.format, TableFormat::Csv | TableFormat::Parquet)
            && matches!(self.extent, Extent::WholeFile)
            && self.content_offset.is_some()
            && !self.is_transcoded
            && self.source.row_groups.is_none()
            && self.source.size().is_some()
    }

    /// Returns the slice for a byte range. In Parquet, each end moves to the nearest row group
    /// boundary if that is within `tolerance_bytes`. In CSV, the line numbers are provisional,
    /// except in the first slice.
    ///
    /// A slice's rows are valid only if all earlier slices can be read too (see [`crate::ranges`]).
    pub(crate) fn slice(&self, bytes: Range<u64>, tolerance_bytes: u64) -> Result<Self, String> {
        let result = match self.source.size().filter(|_| self.can_slice()) {
            None => Err("cannot be split: expected uncompressed UTF-8 CSV, or Parquet".into()),
            Some(size) if self.format == TableFormat::Csv => {
                self.slice_text(bytes, size).map_err(read_error)
            }
            Some(size) => self.slice_parquet(bytes, size, tolerance_bytes),
        };
        result.map_err(|error| format!("{} {error}", self.name))
    }

    fn slice_text(&self, bytes: Range<u64>, size: u64) -> io::Result<Self> {
        let start = self.row_start_after(bytes.start, size)?;
        let end = self.row_start_after(bytes.end, size)?;

        let slice = TextSlice { bytes: start..end, has_successor: end < size };
        let data_start = (self.data_start.0, 0);
        Ok(Self { extent: Extent::Text(slice), data_start, ..self.clone() })
    }

    /// Returns the size of the byte order mark, the titles and the header.
    pub fn data_offset(&self) -> u64 {
        self.content_offset.unwrap_or(0) + self.data_start.1 as u64
    }

    /// Returns the boundary between the slices on either side of `offset`.
    pub(crate) fn row_start_after(&self, offset: u64, size: u64) -> io::Result<u64> {
        if offset >= size {
            return Ok(size);
        } else if offset <= self.data_offset() {
            return Ok(self.data_offset().min(size));
        }

        let syntax = RowSyntax { separator: self.separator, quote: self.quote, width: self.width };
        let window = BufReader::with_capacity(64 << 10, self.source.read_on_demand(offset));
        let start = syntax.find_row_start(offset, window)?;

        // Blank lines at the end of the file are not rows. They stay with the last row, whose
        // reader can then tell them from missing values.
        for byte in BufReader::new(self.source.read_on_demand(start)).bytes() {
            if !TRAILING_BLANKS.contains(&byte?) {
                return Ok(start);
            }
        }
        Ok(size)
    }

    fn slice_parquet(
        &self,
        bytes: Range<u64>,
        size: u64,
        tolerance_bytes: u64,
    ) -> Result<Self, String> {
        let file = self.open_parquet()?;
        let total_rows = file.rows.end;
        let to_rows = |bytes: u64| {
            (u128::from(bytes.min(size)) * u128::from(total_rows) / u128::from(size.max(1))) as u64
        };

        let group_starts = file.row_group_starts();
        let boundary = |offset: u64| {
            let row = to_rows(offset);
            let candidates = group_starts.iter().copied().chain([total_rows]);
            let nearest = candidates.min_by_key(|start| start.abs_diff(row));
            nearest.filter(|start| start.abs_diff(row) <= to_rows(tolerance_bytes)).unwrap_or(row)
        };

        let rows = boundary(bytes.start)..boundary(bytes.end);
        Ok(Self {
            data_start: (rows.start + 1, 0),
            extent: Extent::ParquetRows(rows),
            is_fully_converted: false,
            ..self.clone()
        })
    }

    /// Opens the file as Parquet, restricted to this part's rows.
    pub(crate) fn open_parquet(&self) -> Result<ParquetFile, String> {
        let file = parquet::open(&self.source)?.with_range_index();
        Ok(match &self.extent {
            Extent::ParquetRows(rows) => file.with_rows(rows.clone()),
            _ => file,
        })
    }
}
