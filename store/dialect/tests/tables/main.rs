//! Tables as people save them. `tests/cluster` has those that need other programs to write them.

mod damaged;
mod forms;
mod guesses;
mod models;
mod random;

use serde_json::{Value, json};
use sniff::{Options, Source, Table};

/// Types, clean rows and notes.
#[derive(Debug)]
struct Found {
    table: Vec<String>,
    rows: String,
    notes: String,
    read: sniff::Read,
    layout: sniff::Layout,
}

fn read_all(sources: Vec<Source>, options: Value) -> Result<Found, String> {
    let options: Options = serde_json::from_value(options).expect("options");
    let table = Table::open(sources, &options)?;
    let mut rows = Vec::new();
    let read = table.write(&mut rows)?;
    let typed = |it: &sniff::Column| format!("{}:{:?}", it.name, it.kind);
    Ok(Found {
        table: table.layout.columns.iter().map(typed).collect(),
        rows: String::from_utf8(rows).expect("UTF-8"),
        notes: [table.notes, read.notes.clone()].concat().join("\n"),
        read,
        layout: table.layout,
    })
}

fn read_with(bytes: impl AsRef<[u8]>, options: Value) -> Result<Found, String> {
    read_all(vec![Source::bytes("t.csv", bytes.as_ref().into())], options)
}

fn read(bytes: impl AsRef<[u8]>) -> Found {
    read_with(bytes, json!({})).unwrap_or_else(|error| panic!("{error}"))
}
