//! Fuzzes all table formats. The input's length selects the options. XML parts separated by NUL
//! bytes become a workbook.

#![no_main]

use std::panic;

use table_reader::ranges::RowSyntax;
use table_reader::{ModelInputs, ReadOptions, Table, TableSource};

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
const WORKBOOK_PARTS: [&str; 5] = [
    "xl/workbook.xml",
    "xl/_rels/workbook.xml.rels",
    "xl/sharedStrings.xml",
    "xl/styles.xml",
    "xl/sheet.xml",
];

// The Parquet reader catches its library's panics. An uncaught panic is still a finding.
cohort_fuzz::fuzz!(fuzz_input, drop(panic::take_hook()));

fn fuzz_input(bytes: &[u8]) {
    check_row_start(bytes);

    let mut options: ReadOptions =
        serde_json::from_str(OPTIONS[bytes.len() % OPTIONS.len()]).unwrap();
    let open = [Table::open, Table::open_sampled][bytes.len() % 2];
    let file = if bytes.starts_with(b"<") { build_workbook(bytes) } else { bytes.to_vec() };
    let Some(content) = cohort_fuzz::decompress(&file) else { return };
    // Otherwise all three fuzzers would turn to CSV, where new paths are easiest to find.
    let fuzzer_name = match content[..] {
        [b'P', b'A', b'R', b'1', 0x15, ..] => "parquet",
        [b'P', b'K', 3, 4, ..] => "workbooks",
        _ => "tables",
    };
    if std::env::var("FUZZER").is_ok_and(|name| name != fuzzer_name) {
        return;
    } else if fuzzer_name != "tables" {
        // A few bytes can hold millions of rows.
        options.limit = Some(100);
    }
    let file_count = if bytes.len().is_multiple_of(5) { 2 } else { 1 };
    let sources = vec![TableSource::from_bytes("table", file); file_count];
    let Ok(table) = open(sources.clone(), &options) else { return };
    let mut bulk_csv = Vec::new();
    let mut row_csv = String::new();
    let written = table.write_csv(&mut bulk_csv);
    let read = table.for_each_row(|row| {
        row.write_csv(&mut row_csv);
        Ok(())
    });
    if let (Ok(written), Ok(read)) = (written, read) {
        assert_eq!((String::from_utf8_lossy(&bulk_csv), written.rows), (row_csv.into(), read.rows));
    }
    // Read the same rows as an inference request to a model that was trained on them.
    let required_columns = (0..table.layout.columns.len()).collect();
    let model =
        Some(ModelInputs { layout: table.layout, required_columns, ..ModelInputs::default() });
    let options =
        ReadOptions { model, is_request: true, limit: options.limit, ..ReadOptions::default() };
    let _ = open(sources, &options).and_then(|table| table.write_csv(&mut std::io::sink()));
}

/// Treats the input as the rest of a file, in which a row can only start after a line feed.
fn check_row_start(bytes: &[u8]) {
    let syntax = RowSyntax { separator: b',', quote: b'"', width: 2 };
    let distance = syntax.find_row_start(1, bytes).unwrap() as usize - 1;
    assert!(distance == bytes.len() || bytes[distance - 1] == b'\n');
}

/// Builds a valid ZIP archive, so that the input reaches the XML reader.
fn build_workbook(parts: &[u8]) -> Vec<u8> {
    let mut archive = zip::ZipWriter::new(std::io::Cursor::new(Vec::new()));
    let options =
        zip::write::SimpleFileOptions::default().compression_method(zip::CompressionMethod::Stored);
    for (name, content) in WORKBOOK_PARTS.iter().zip(parts.split(|byte| *byte == 0)) {
        archive.start_file(name, options).unwrap();
        std::io::Write::write_all(&mut archive, content).unwrap();
    }
    archive.finish().unwrap().into_inner()
}
