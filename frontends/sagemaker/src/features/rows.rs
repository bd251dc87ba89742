//! Paginates a query's CSV result for Athena's `GetQueryResults`.

use serde_json::{Value, json};

/// Parses up to `count` complete rows from the start of `csv`, and returns them with the number of
/// bytes consumed. Every value is quoted, and NULL is an empty cell.
pub(super) fn parse_page(csv: &[u8], count: usize) -> (Vec<Value>, usize) {
    let mut rows = Vec::new();
    let mut cells = Vec::new();
    let mut is_quoted = false;
    let mut cell_start = 0;
    let mut consumed_bytes = 0;

    for (offset, &byte) in csv.iter().enumerate() {
        is_quoted ^= byte == b'"';
        if is_quoted || !matches!(byte, b',' | b'\n') {
            continue;
        }

        cells.push(match &csv[cell_start..offset] {
            [b'"', text @ .., b'"'] => {
                json!({ "VarCharValue": String::from_utf8_lossy(text).replace("\"\"", "\"") })
            }
            _ => json!({}),
        });
        cell_start = offset + 1;

        if byte == b'\n' {
            rows.push(json!({ "Data": std::mem::take(&mut cells) }));
            consumed_bytes = cell_start;
            if rows.len() == count {
                break;
            }
        }
    }
    (rows, consumed_bytes)
}
