//! Describes which rows of a file are read: all of them, or a slice.

use std::ops::Range;

pub(crate) const BAD_BOUNDARY: &str =
    "cannot be split between rows: a quote is not closed, or a quoted cell contains many lines";

/// The rows that a [`TablePart`](crate::TablePart) reads.
#[derive(Clone)]
pub(crate) enum Extent {
    WholeFile,
    Text(TextSlice),
    /// Counted from 0.
    ParquetRows(Range<u64>),
}

#[derive(Clone)]
pub(crate) struct TextSlice {
    pub(crate) bytes: Range<u64>,
    /// Whether the file has more rows after the slice.
    pub(crate) has_successor: bool,
}
