//! Images in CSV, one a row.

use algorithms::ImageInput;
use sniff::{Options, Source, Table, Type, excerpt};

use crate::document::{Document, Input};
use crate::request::check_count;

/// Reads rows of numbers. What is guessed or skipped, such as a title, is added to `notes`.
pub(crate) fn parse_rows(text: &str, notes: &mut Vec<String>) -> Result<Vec<Document>, String> {
    let rest = Some(Type::Number);
    let options = Options { is_request: true, rest, drops_misfits: true, ..Options::default() };
    let table = Table::open(vec![Source::bytes("the body", text.into())], &options)?;
    let mut documents = Vec::new();
    let read = table.for_each_row(|row| {
        check_count(documents.len() + 1, "rows")?;
        let value = |(at, cell): (usize, &str)| {
            cell.parse().map_err(|_| {
                let (line, column, cell) = (row.line, at + 1, excerpt(row.as_typed(at)));
                format!("row {line}, column {column}: `{cell}` is not a number")
            })
        };
        let values = row.cells().enumerate().map(value).collect::<Result<Vec<f32>, _>>()?;
        documents
            .push(Input::Image(ImageInput::Pixels { shape: vec![values.len()], values }).into());
        Ok(())
    })?;
    notes.extend(table.notes.into_iter().chain(read.notes));
    check_count(documents.len(), "rows of numbers")?;
    Ok(documents)
}
