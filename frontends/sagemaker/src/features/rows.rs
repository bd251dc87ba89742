//! Pages of the CSV file of a query, for Athena's `GetQueryResults`.

use serde_json::{Value, json};

/// Up to `count` whole rows at the start of `csv`, and the bytes that they take. Each value is in quotes, and NULL is empty.
pub(super) fn page(csv: &[u8], count: usize) -> (Vec<Value>, usize) {
    let (mut rows, mut cells) = (Vec::new(), Vec::new());
    let (mut is_quoted, mut start, mut taken) = (false, 0, 0);
    for (at, &byte) in csv.iter().enumerate() {
        is_quoted ^= byte == b'"';
        if is_quoted || !matches!(byte, b',' | b'\n') {
            continue;
        }
        cells.push(match &csv[start..at] {
            [b'"', text @ .., b'"'] => {
                json!({ "VarCharValue": String::from_utf8_lossy(text).replace("\"\"", "\"") })
            }
            _ => json!({}),
        });
        start = at + 1;
        if byte == b'\n' {
            rows.push(json!({ "Data": std::mem::take(&mut cells) }));
            taken = start;
            if rows.len() == count {
                break;
            }
        }
    }
    (rows, taken)
}
