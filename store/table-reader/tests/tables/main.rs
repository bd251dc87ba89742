//! Tests the reader on tables as people save them. Cases that need other programs to write the
//! files are in `tests/cluster`.

mod damaged;
mod forms;
mod guesses;
mod models;
mod random;
mod slices;

use serde_json::{Value, json};
use table_reader::{ReadOptions, Table, TableSource};

/// A table's column types, normalized rows and notes.
#[derive(Debug)]
struct ReadResult {
    typed_columns: Vec<String>,
    rows: String,
    notes: String,
    summary: table_reader::ReadSummary,
    layout: table_reader::TableLayout,
}

fn read_all(sources: Vec<TableSource>, options: Value) -> Result<ReadResult, String> {
    let options: ReadOptions = serde_json::from_value(options).expect("options");
    let table = Table::open(sources, &options)?;
    let mut rows = Vec::new();
    let summary = table.write_csv(&mut rows)?;

    let name_and_type = |it: &table_reader::Column| format!("{}:{:?}", it.name, it.kind);
    Ok(ReadResult {
        typed_columns: table.layout.columns.iter().map(name_and_type).collect(),
        rows: String::from_utf8(rows).expect("UTF-8"),
        notes: [table.notes, summary.notes.clone()].concat().join("\n"),
        summary,
        layout: table.layout,
    })
}

fn read_with(bytes: impl AsRef<[u8]>, options: Value) -> Result<ReadResult, String> {
    read_all(vec![TableSource::from_bytes("t.csv", bytes.as_ref().into())], options)
}

fn read(bytes: impl AsRef<[u8]>) -> ReadResult {
    read_with(bytes, json!({})).unwrap_or_else(|error| panic!("{error}"))
}
