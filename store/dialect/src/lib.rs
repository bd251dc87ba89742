//! The one reader of tables. It decides how a file was saved, and gives typed rows. `docs/reference/tables.md` has its rules.
//!
//! Each file is a [`Part`]: a text of cells, to which JSON, Parquet and workbooks are converted. Its first lines tell the
//! separator and the header (`head`), and its last ones what is no row (`tail`). A count of the forms of all cells (`tally`)
//! gives each column a type. [`Table`] then makes each cell *clean*: written as programs write it. Every guess is a note.

#![forbid(unsafe_code)]

mod columns;
mod date;
mod decoded;
mod encoding;
mod form;
mod head;
mod json;
mod layout;
mod matching;
mod notes;
mod number;
mod options;
pub mod parquet;
mod parquet_codecs;
mod parquet_depth;
mod parquet_file;
mod parquet_pages;
mod part;
mod rows;
mod rule;
pub mod service;
mod source;
pub mod spelling;
pub mod split;
mod table;
mod tail;
mod tally;
mod xlsx;

pub use decoded::Decoded;
pub use encoding::{Content, decode, is_control};
pub use form::is_missing;
pub use json::{Object as JsonObject, is_json};
pub use layout::{Column, INPUTS_FILE, Inputs, Layout, Type};
pub use number::number;
pub use options::{Options, Ragged};
pub use parquet_file::{Cells as ParquetCells, Column as ParquetColumn, ParquetFile};
pub use part::{Block, Cell, Part, Place};
pub use rows::{Read, Row};
pub use source::{Format, Source};
pub use table::Table;

/// A cell of CSV with commas that has this text.
pub fn quoted(text: &str) -> std::borrow::Cow<'_, str> {
    match text.contains([',', '"', '\n', '\r']) {
        true => format!("\"{}\"", text.replace('"', "\"\"")).into(),
        false => text.into(),
    }
}

/// The beginning of a user's text, for a message.
pub fn excerpt(text: &str) -> String {
    const CHARACTERS: usize = 40;
    let mut shown: String = text.chars().take(CHARACTERS).flat_map(char::escape_debug).collect();
    if text.chars().nth(CHARACTERS).is_some() {
        shown.push('…');
    }
    shown
}

/// The first of some names, for a message.
fn listed(names: impl IntoIterator<Item = impl AsRef<str>>) -> String {
    let mut names = names.into_iter().map(|name| format!("`{}`", excerpt(name.as_ref())));
    let first = Vec::from_iter(names.by_ref().take(8)).join(", ");
    match names.count() {
        0 => first,
        more => format!("{first} and {more} more"),
    }
}
