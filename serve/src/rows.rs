//! Images in CSV, one a row.

use algorithms::ImageInput;

use crate::document::{Document, Input};
use crate::request::check_count;

/// Reads rows of numbers separated by commas, semicolons or tabs. A first row of names is skipped.
pub(crate) fn parse_rows(text: &str) -> Result<Vec<Document>, String> {
    let first = text.trim_start().lines().next().unwrap_or_default();
    let separator = [b'\t', b';'].into_iter().find(|byte| first.as_bytes().contains(byte));
    let mut rows = csv::ReaderBuilder::new()
        .has_headers(false)
        .flexible(true)
        .delimiter(separator.unwrap_or(b','))
        .trim(csv::Trim::All)
        .from_reader(text.as_bytes());
    let mut documents = Vec::new();
    for (at, row) in rows.records().enumerate() {
        let row = row.map_err(|error| error.to_string())?;
        if at == 0 && row.iter().all(is_name) || row.iter().all(str::is_empty) && row.len() == 1 {
            continue;
        }
        check_count(documents.len() + 1, "rows")?;
        let mut values = Vec::with_capacity(row.len());
        for (column, cell) in row.iter().enumerate() {
            let value = number(cell).ok_or_else(|| {
                let (row, column, hint) = (at + 1, column + 1, hint(cell));
                let cell: String = cell.chars().take(40).collect();
                format!("row {row}, column {column}: `{cell}` is not a number{hint}")
            })?;
            values.push(value);
        }
        let image = ImageInput::Pixels { shape: vec![values.len()], values };
        documents.push(Input::Image(image).into());
    }
    check_count(documents.len(), "rows of numbers")?;
    Ok(documents)
}

/// A number as JSON would have it, or as `True` and `False`, which Python writes.
fn number(cell: &str) -> Option<f32> {
    match cell {
        "true" | "True" | "TRUE" => Some(1.0),
        "false" | "False" | "FALSE" => Some(0.0),
        _ => cell.parse().ok(),
    }
}

/// Whether the cell may be a name in a header, and is not what a program writes for a missing number.
fn is_name(cell: &str) -> bool {
    let is_error = cell.starts_with('#') && (cell.ends_with(['!', '?']) || cell == "#N/A");
    let is_missing = ["na", "n/a", "<na>", "null", "none"].contains(&cell.to_lowercase().as_str());
    !is_error
        && !is_missing
        && number(&cell.replace(',', ".")).is_none()
        && cell.contains(char::is_alphabetic)
}

fn hint(cell: &str) -> &'static str {
    if number(&cell.replace(',', ".")).is_some() {
        ": write a decimal point, not a comma"
    } else if cell.split_whitespace().count() > 1 {
        ": separate cells by commas, semicolons or tabs"
    } else {
        ""
    }
}
