//! Cohort's shared table reader. It detects how a file was saved, and yields typed rows.
//! `docs/reference/tables.md` lists the rules.
//!
//! Each file is a [`TablePart`]: delimited text, to which JSON, Parquet and workbooks are
//! converted. `head` detects the separator and header, and `tail` finds trailing lines that are not
//! data. `tally` counts the ways in which cells can be parsed, which gives each column its type.
//! [`Table`] then normalizes every cell to a canonical form. Every guess is reported as a note.
//!
//! Several processes can share a file: `ranges` finds row boundaries, `slice` reads the rows between
//! them, and `shared_scan` combines what the processes have counted. `split_read` does the same
//! with independent tasks, for an engine such as Spark.

#![forbid(unsafe_code)]

mod blocks;
mod columns;
mod date;
mod decoded;
mod encoding;
mod extent;
mod form;
mod head;
mod json;
mod layout;
mod matching;
mod notes;
mod number;
mod options;
pub mod parquet;
mod parquet_bytes;
mod parquet_codecs;
mod parquet_depth;
mod parquet_file;
mod parquet_pages;
mod part;
pub mod ranges;
mod rows;
mod rule;
pub mod service;
mod shared_scan;
mod slice;
mod source;
pub mod spelling;
pub mod split;
mod split_read;
mod table;
mod tail;
mod tally;
mod totals;
mod xlsx;

pub use decoded::{TextState, Utf8Reader};
pub use encoding::{DecodedContent, decode, decode_as, find_encoding, is_control};
pub use form::is_missing;
pub use json::{OrderedObject as JsonObject, is_json};
pub use layout::{Column, ColumnType, INPUTS_FILE, ModelInputs, TableLayout};
pub use number::parse_number;
pub use options::{RaggedRows, ReadOptions, content_type_parameter};
pub use parquet_file::{ColumnBatch as ParquetCells, ColumnCursor as ParquetColumn, ParquetFile};
pub use part::{Cell, ColumnSource, RowBlock, TablePart};
pub use rows::{ReadSummary, Row};
pub use shared_scan::ScanPeers;
pub use source::{TableFormat, TableSource};
pub use table::Table;

/// Quotes a string as a CSV cell, if necessary.
pub fn quote_cell(text: &str) -> std::borrow::Cow<'_, str> {
    match text.contains([',', '"', '\n', '\r']) {
        true => format!("\"{}\"", text.replace('"', "\"\"")).into(),
        false => text.into(),
    }
}

/// Describes a row that has `found` cells in a table with `expected` columns.
pub fn describe_wrong_width(found: usize, expected: usize) -> String {
    let cause = match found > expected {
        true => " (a value that contains the separator needs quotes)",
        false => "",
    };
    format!("{found} cells, expected {expected}{cause}")
}

/// Truncates and escapes user text for a message.
pub fn excerpt(text: &str) -> String {
    const MAX_CHARACTERS: usize = 40;
    let mut prefix: String =
        text.chars().take(MAX_CHARACTERS).flat_map(char::escape_debug).collect();
    if text.chars().nth(MAX_CHARACTERS).is_some() {
        prefix.push('…');
    }
    prefix
}

/// Lists the first few names for a message.
fn format_names(names: impl IntoIterator<Item = impl AsRef<str>>) -> String {
    let mut names = names.into_iter().map(|name| format!("`{}`", excerpt(name.as_ref())));
    let first_names = Vec::from_iter(names.by_ref().take(8)).join(", ");
    match names.count() {
        0 => first_names,
        remaining => format!("{first_names} and {remaining} more"),
    }
}
