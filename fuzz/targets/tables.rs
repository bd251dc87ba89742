//! Tables in all forms. The length of the input chooses the options. Parts of XML between zeros become a workbook.

#![no_main]

use std::panic;

use sniff::{Inputs, Options, Source, Table};

const OPTIONS: [&str; 11] = [
    "{}",
    "{}",
    "{}",
    r#"{"ragged": "fill", "is_lenient": true, "merges": true}"#,
    r#"{"ragged": "skip", "missing": ["-99", "x"], "skip": 1, "limit": 5}"#,
    r#"{"is_exact": true, "header": true}"#,
    r#"{"is_earlier": true, "header": false, "decimal": ","}"#,
    r#"{"date_format": "%d.%m.%y %H", "rest": "timestamp", "drops_misfits": true}"#,
    r#"{"types": {"price": "integer", "_c0": "boolean", "day": "date"}, "names": ["town"]}"#,
    r#"{"separator": " ", "encoding": "cp932"}"#,
    r#"{"is_request": true, "asks": true, "like": {"needed": [1, 2, 3], "label": 4, "layout": {"columns": [
        {"name": "id"}, {"name": "day", "type": "date"}, {"name": "town", "categories": ["Bern", "Köln"]},
        {"name": "price", "type": "number", "decimal": ","}, {"name": "sales", "type": "integer"}]}}}"#,
];
const PARTS: [&str; 5] = [
    "xl/workbook.xml",
    "xl/_rels/workbook.xml.rels",
    "xl/sharedStrings.xml",
    "xl/styles.xml",
    "xl/sheet.xml",
];

// The reader of Parquet catches the panics of its library. One that gets through is still a finding.
cohort_fuzz::fuzz!(read, drop(panic::take_hook()));

fn read(bytes: &[u8]) {
    let mut options: Options = serde_json::from_str(OPTIONS[bytes.len() % OPTIONS.len()]).unwrap();
    let open = [Table::open, Table::glance][bytes.len() % 2];
    let file = if bytes.starts_with(b"<") { zip(bytes) } else { bytes.to_vec() };
    let Some(content) = cohort_fuzz::unpacked(&file) else { return };
    // Otherwise all three fuzzers would turn to CSV, where new paths are easiest to find.
    let own = match content[..] {
        [b'P', b'A', b'R', b'1', 0x15, ..] => "parquet",
        [b'P', b'K', 3, 4, ..] => "workbooks",
        _ => "tables",
    };
    if std::env::var("FUZZER").is_ok_and(|name| name != own) {
        return;
    } else if own != "tables" {
        // A few bytes can hold millions of rows.
        options.limit = Some(100);
    }
    let files = if bytes.len().is_multiple_of(5) { 2 } else { 1 };
    let sources = vec![Source::bytes("table", file); files];
    let Ok(table) = open(sources.clone(), &options) else { return };
    let (mut at_once, mut by_row) = (Vec::new(), String::new());
    let written = table.write(&mut at_once);
    let read = table.for_each_row(|row| {
        row.write(&mut by_row);
        Ok(())
    });
    if let (Ok(written), Ok(read)) = (written, read) {
        assert_eq!((String::from_utf8_lossy(&at_once), written.rows), (by_row.into(), read.rows));
    }
    // The same rows as a request to a model that has learned from them.
    let needed = (0..table.layout.columns.len()).collect();
    let like = Some(Inputs { layout: table.layout, needed, ..Inputs::default() });
    let options = Options { like, is_request: true, limit: options.limit, ..Options::default() };
    let _ = open(sources, &options).and_then(|table| table.write(&mut std::io::sink()));
}

/// An archive with right checksums, and only the fields that are read.
fn zip(parts: &[u8]) -> Vec<u8> {
    let (mut files, mut list) = (Vec::new(), Vec::new());
    for (name, content) in PARTS.iter().zip(parts.split(|byte| *byte == 0)) {
        let (mut entry, mut crc) = ([0; 46], flate2::Crc::new());
        crc.update(content);
        let (size, length, start) = (content.len() as u32, name.len() as u32, files.len() as u32);
        for (at, value) in
            [(0, 0x0201_4b50), (16, crc.sum()), (20, size), (28, length), (42, start)]
        {
            entry[at..at + 4].copy_from_slice(&u32::to_le_bytes(value));
        }
        list.extend([&entry, name.as_bytes()].concat());
        files.extend([&b"PK\x03\x04"[..], &[0; 26], content].concat());
    }
    [&files, &list, &b"PK\x05\x06"[..], &[0; 12], &(files.len() as u32).to_le_bytes()].concat()
}
