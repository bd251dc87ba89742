//! Rows of CSV with commas, in the output and in answers. A cell keeps its quotes and its digits as they were written.

use api::json_path::{JsonPath, Step};
pub(super) use sniff::quoted;

/// Follows the quotes in a row. One counts only at the beginning of a cell.
#[derive(Clone, Copy)]
pub(super) struct Quotes {
    pub(super) is_inside: bool,
    can_open: bool,
}

impl Quotes {
    pub(super) fn new() -> Self {
        Self { is_inside: false, can_open: true }
    }

    /// Whether the next byte is outside of quotes.
    pub(super) fn step(&mut self, byte: u8) -> bool {
        if self.is_inside {
            // `""` closes and opens.
            self.is_inside = byte != b'"';
            self.can_open = true;
            return false;
        }
        self.is_inside = self.can_open && byte == b'"';
        self.can_open = byte == b',' || byte == b'\n';
        !self.is_inside
    }
}

/// The parts of a text between those `end`s that are not in quotes.
fn parts(text: &str, end: u8) -> impl Iterator<Item = &str> {
    let (mut quotes, mut rest) = (Quotes::new(), Some(text));
    std::iter::from_fn(move || {
        let text = rest?;
        let at = text.bytes().position(|byte| quotes.step(byte) && byte == end);
        rest = at.map(|at| &text[at + 1..]);
        Some(&text[..at.unwrap_or(text.len())])
    })
}

pub(super) fn cells(row: &str) -> impl Iterator<Item = &str> {
    parts(row, b',')
}

pub(super) fn rows(text: &str) -> impl Iterator<Item = &str> {
    parts(text, b'\n')
}

/// The number of cells in a row.
pub(super) fn width(row: &str) -> usize {
    match row.contains('"') {
        true => cells(row).count(),
        false => row.bytes().filter(|byte| *byte == b',').count() + 1,
    }
}

/// The text in a cell.
pub(super) fn unquoted(cell: &str) -> String {
    let inner = cell.strip_prefix('"').and_then(|rest| rest.strip_suffix('"'));
    inner.map_or_else(|| cell.trim().to_owned(), |inner| inner.replace("\"\"", "\""))
}

/// The same row without quotes around numbers, which many handlers cannot read.
pub(super) fn with_bare_numbers(row: &str) -> String {
    let bare = |cell| Some(str::trim_matches(cell, '"')).filter(|it| it.parse::<f64>().is_ok());
    cells(row).map(|cell| bare(cell).unwrap_or(cell)).collect::<Vec<_>>().join(",")
}

/// The columns that a filter selects.
pub(super) struct Columns<'a> {
    filter: Option<&'a JsonPath>,
    /// The header row.
    names: Option<&'a str>,
    /// The width of the last row, and its selected columns.
    last: (usize, Vec<usize>),
}

impl<'a> Columns<'a> {
    pub(super) fn new(filter: Option<&'a JsonPath>, names: Option<&'a str>) -> Self {
        Self {
            filter: filter.filter(|path| !path.steps().is_empty()),
            names,
            last: (0, Vec::new()),
        }
    }

    /// Those among so many. None without a filter.
    pub(super) fn places(&mut self, width: usize) -> Result<Option<&[usize]>, String> {
        let Some(filter) = self.filter else { return Ok(None) };
        if width != self.last.0 {
            let found = self.find(filter, width);
            self.last = (width, found.map_err(|why| format!("the filter `{filter}`: {why}"))?);
        }
        Ok(Some(&self.last.1))
    }

    /// Adds these columns of a row to a text.
    pub(super) fn write(&mut self, row: &str, to: &mut String) -> Result<(), String> {
        if self.filter.is_none() {
            to.push_str(row);
            return Ok(());
        }
        let cells: Vec<&str> = cells(row).collect();
        for (number, at) in self.places(cells.len())?.into_iter().flatten().enumerate() {
            to.extend([if number == 0 { "" } else { "," }, cells[*at]]);
        }
        Ok(())
    }

    fn find(&self, filter: &JsonPath, width: usize) -> Result<Vec<usize>, String> {
        let wanted = match filter.steps() {
            [Step::Name(name)] => std::slice::from_ref(name),
            [Step::Names(names)] => names,
            [step] => {
                let found = Some(step.positions(width)?).filter(|found| !found.is_empty());
                return found.ok_or_else(|| format!("it selects none of {width} columns"));
            }
            _ => return Err("a row of CSV has only columns: expected such as $[1:]".into()),
        };
        let names =
            self.names.ok_or("found no header row: say `--header yes`, or count, as in $[1:]")?;
        let names: Vec<String> = cells(names).take(width).map(unquoted).collect();
        let place = |name: &String| {
            let mut places = (0..names.len()).filter(|at| names[*at] == *name);
            match (places.next(), places.next()) {
                (Some(at), None) => Ok(at),
                (Some(_), Some(_)) => Err(format!("two columns are named `{name}`")),
                _ => Err(format!("there is no column `{name}`, only {:.300}", names.join(", "))),
            }
        };
        wanted.iter().map(place).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_keep_their_quotes() {
        let select = |path: &str| {
            let (path, mut text) = (path.parse().expect("a path"), String::new());
            let mut columns = Columns::new(Some(&path), Some("id,\"the text\",size"));
            columns.write("007,\"a,\"\"b\"\"\n\",5\" disk", &mut text).map_or_else(|e| e, |()| text)
        };
        assert_eq!(select("$[1:]"), "\"a,\"\"b\"\"\n\",5\" disk");
        assert_eq!(select("$['size','id']"), "5\" disk,007");
        assert_eq!(select("$[3]"), "the filter `$[3]`: there is no [3] among 3, counted from 0");
    }
}
