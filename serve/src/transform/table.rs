//! Splits and filters comma-separated rows in outputs and responses. Cells keep their original
//! quotes and digits.

use api::json_path::{JsonPath, PathStep};
pub(super) use table_reader::quote_cell;

/// Tracks CSV quoting byte by byte. A quote opens only at the start of a cell.
#[derive(Clone, Copy)]
pub(super) struct QuoteTracker {
    pub(super) is_inside: bool,
    can_open: bool,
}

impl QuoteTracker {
    pub(super) fn new() -> Self {
        Self { is_inside: false, can_open: true }
    }

    /// Consumes a byte, and returns whether it is outside quotes.
    pub(super) fn advance(&mut self, byte: u8) -> bool {
        if self.is_inside {
            // An escaped quote (`""`) is treated as closing and reopening.
            self.is_inside = byte != b'"';
            self.can_open = true;
            return false;
        }

        self.is_inside = self.can_open && byte == b'"';
        self.can_open = byte == b',' || byte == b'\n';
        !self.is_inside
    }
}

fn split_outside_quotes(text: &str, separator: u8) -> impl Iterator<Item = &str> {
    let mut quotes = QuoteTracker::new();
    let mut rest = Some(text);
    std::iter::from_fn(move || {
        let text = rest?;
        let index = text.bytes().position(|byte| quotes.advance(byte) && byte == separator);
        rest = index.map(|index| &text[index + 1..]);
        Some(&text[..index.unwrap_or(text.len())])
    })
}

pub(super) fn cells(row: &str) -> impl Iterator<Item = &str> {
    split_outside_quotes(row, b',')
}

pub(super) fn rows(text: &str) -> impl Iterator<Item = &str> {
    split_outside_quotes(text, b'\n')
}

pub(super) fn cell_count(row: &str) -> usize {
    match row.contains('"') {
        true => cells(row).count(),
        false => row.bytes().filter(|byte| *byte == b',').count() + 1,
    }
}

/// Returns a cell's content without its quoting.
pub(super) fn unquote(cell: &str) -> String {
    let inner = cell.strip_prefix('"').and_then(|rest| rest.strip_suffix('"'));
    inner.map_or_else(|| cell.trim().to_owned(), |inner| inner.replace("\"\"", "\""))
}

/// Removes the quotes around numbers, which many handlers cannot parse.
pub(super) fn unquote_numbers(row: &str) -> String {
    let as_number =
        |cell| Some(str::trim_matches(cell, '"')).filter(|it| it.parse::<f64>().is_ok());
    cells(row).map(|cell| as_number(cell).unwrap_or(cell)).collect::<Vec<_>>().join(",")
}

/// Selects columns with a JSONPath filter.
pub(super) struct ColumnSelector<'a> {
    filter: Option<&'a JsonPath>,
    header_row: Option<&'a str>,
    /// The width of the last row, and its selected columns.
    cached_selection: (usize, Vec<usize>),
}

impl<'a> ColumnSelector<'a> {
    pub(super) fn new(filter: Option<&'a JsonPath>, header_row: Option<&'a str>) -> Self {
        Self {
            filter: filter.filter(|path| !path.steps().is_empty()),
            header_row,
            cached_selection: (0, Vec::new()),
        }
    }

    /// Returns the selected columns for rows of this width, or `None` without a filter.
    pub(super) fn selected_indices(&mut self, width: usize) -> Result<Option<&[usize]>, String> {
        let Some(filter) = self.filter else { return Ok(None) };
        if width != self.cached_selection.0 {
            let indices = self.resolve_filter(filter, width);
            self.cached_selection =
                (width, indices.map_err(|reason| format!("the filter `{filter}`: {reason}"))?);
        }
        Ok(Some(&self.cached_selection.1))
    }

    /// Appends a row's selected columns to `output`.
    pub(super) fn write_selected(&mut self, row: &str, output: &mut String) -> Result<(), String> {
        if self.filter.is_none() {
            output.push_str(row);
            return Ok(());
        }

        let cells: Vec<&str> = cells(row).collect();
        for (position, index) in
            self.selected_indices(cells.len())?.into_iter().flatten().enumerate()
        {
            output.extend([if position == 0 { "" } else { "," }, cells[*index]]);
        }
        Ok(())
    }

    fn resolve_filter(&self, filter: &JsonPath, width: usize) -> Result<Vec<usize>, String> {
        let selected_names = match filter.steps() {
            [PathStep::Name(name)] => std::slice::from_ref(name),
            [PathStep::Names(names)] => names,
            [step] => {
                let indices = Some(step.positions(width)?).filter(|indices| !indices.is_empty());
                return indices.ok_or_else(|| format!("it selects none of {width} columns"));
            }
            _ => {
                return Err("a CSV row has only columns: expected a filter such as $[1:]".into());
            }
        };

        let names = self.header_row.ok_or(
            "found no header row: pass `--header yes`, or select columns by index, as in $[1:]",
        )?;
        let names: Vec<String> = cells(names).take(width).map(unquote).collect();
        let index_of = |name: &String| {
            let mut matches = (0..names.len()).filter(|index| names[*index] == *name);
            match (matches.next(), matches.next()) {
                (Some(index), None) => Ok(index),
                (Some(_), Some(_)) => Err(format!("two columns are named `{name}`")),
                _ => Err(format!("there is no column `{name}`, only {:.300}", names.join(", "))),
            }
        };
        selected_names.iter().map(index_of).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_keep_their_quotes() {
        let select = |path: &str| {
            let path = path.parse().expect("a path");
            let mut text = String::new();
            let mut columns = ColumnSelector::new(Some(&path), Some("id,\"the text\",size"));
            columns
                .write_selected("007,\"a,\"\"b\"\"\n\",5\" disk", &mut text)
                .map_or_else(|e| e, |()| text)
        };

        assert_eq!(select("$[1:]"), "\"a,\"\"b\"\"\n\",5\" disk");
        assert_eq!(select("$['size','id']"), "5\" disk,007");
        assert_eq!(
            select("$[3]"),
            "the filter `$[3]`: there is no index [3] in a list of length 3, counted from 0"
        );
    }
}
