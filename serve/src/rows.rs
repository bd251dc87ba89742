//! Parses CSV with one image per row.

use algorithms::ImageInput;
use table_reader::{ColumnType, ReadOptions, Table, TableSource, excerpt};

use crate::document::{DocumentInput, RequestDocument};
use crate::request::check_count;

/// Parses rows of numbers. Anything guessed or skipped, such as a title line, is described in
/// `notes`.
pub(crate) fn parse_rows(
    text: &str,
    notes: &mut Vec<String>,
) -> Result<Vec<RequestDocument>, String> {
    let column_type = Some(ColumnType::Number);
    let options = ReadOptions {
        is_request: true,
        default_type: column_type,
        drops_invalid_cells: true,
        ..ReadOptions::default()
    };
    let table = Table::open(vec![TableSource::from_bytes("the body", text.into())], &options)?;

    let mut documents = Vec::new();
    let summary = table.for_each_row(|row| {
        check_count(documents.len() + 1, "rows")?;
        let parse_cell = |(index, cell): (usize, &str)| {
            cell.parse().map_err(|_| {
                let line = row.line;
                let column = index + 1;
                let cell = excerpt(row.raw_cell(index));
                format!("row {line}, column {column}: `{cell}` is not a number")
            })
        };
        let values = row.cells().enumerate().map(parse_cell).collect::<Result<Vec<f32>, _>>()?;
        documents.push(
            DocumentInput::Image(ImageInput::Pixels { shape: vec![values.len()], values }).into(),
        );
        Ok(())
    })?;

    notes.extend(table.notes.into_iter().chain(summary.notes));
    check_count(documents.len(), "rows of numbers")?;
    Ok(documents)
}
