//! Rows of CSV. A cell keeps its quotes and its digits as they were written.

use api::json_path::{JsonPath, Step};

/// So many rows tell whether a table has a header, and at most so many lines are titles.
pub(super) const HEAD_ROWS: usize = 20;
/// What programs write for a missing number.
const MISSING: [&str; 8] = ["na", "n/a", "<na>", "#n/a", "null", "none", "true", "false"];

/// Follows the quotes in a row. One counts only at the beginning of a cell.
#[derive(Clone, Copy)]
pub(super) struct Quotes {
    separator: u8,
    pub(super) is_inside: bool,
    can_open: bool,
}

impl Quotes {
    pub(super) fn new(separator: u8) -> Self {
        Self { separator, is_inside: false, can_open: true }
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
        self.can_open = byte == self.separator || byte == b'\n';
        !self.is_inside
    }
}

/// The parts of a text between those `end`s that are not in quotes.
fn parts(text: &str, separator: u8, end: u8) -> impl Iterator<Item = &str> {
    let (mut quotes, mut rest) = (Quotes::new(separator), Some(text));
    std::iter::from_fn(move || {
        let text = rest?;
        let at = text.bytes().position(|byte| quotes.step(byte) && byte == end);
        rest = at.map(|at| &text[at + 1..]);
        Some(&text[..at.unwrap_or(text.len())])
    })
}

pub(super) fn cells(row: &str, separator: u8) -> impl Iterator<Item = &str> {
    parts(row, separator, separator)
}

pub(super) fn rows(text: &str) -> impl Iterator<Item = &str> {
    parts(text, b',', b'\n')
}

/// The number of cells in a row.
pub(super) fn width(row: &str, separator: u8) -> usize {
    match row.contains('"') {
        true => cells(row, separator).count(),
        false => row.bytes().filter(|byte| *byte == separator).count() + 1,
    }
}

/// The text in a cell.
pub(super) fn unquoted(cell: &str) -> String {
    let inner = cell.strip_prefix('"').and_then(|rest| rest.strip_suffix('"'));
    inner.map_or_else(|| cell.trim().to_owned(), |inner| inner.replace("\"\"", "\""))
}

/// A cell with this text.
pub(super) fn quoted(text: &str) -> String {
    match text.contains([',', '"', '\n', '\r']) {
        true => format!("\"{}\"", text.replace('"', "\"\"")),
        false => text.to_owned(),
    }
}

/// The same row without quotes around numbers, which many handlers cannot read.
pub(super) fn with_bare_numbers(row: &str) -> String {
    let bare = |cell| Some(str::trim_matches(cell, '"')).filter(|it| it.parse::<f64>().is_ok());
    cells(row, b',').map(|cell| bare(cell).unwrap_or(cell)).collect::<Vec<_>>().join(",")
}

/// The separator of a table that begins with this text.
pub(super) fn separator_of(text: &str) -> u8 {
    let first = text.split(['\n', '\r']).find(|line| !line.trim().is_empty()).unwrap_or_default();
    let outside: String = first.split('"').step_by(2).collect();
    // In `1,5;2,5` the commas are the majority.
    let is_plain = |cell: &str| !cell.contains(',') || has_decimal_comma(cell.trim());
    match sniff::separator_of(outside.trim_end().as_bytes()) {
        b',' if outside.contains(';') && outside.split(';').all(is_plain) => b';',
        separator => separator,
    }
}

fn has_decimal_comma(text: &str) -> bool {
    text.contains(',') && text.replacen(',', ".", 1).parse::<f64>().is_ok()
}

fn is_number(cell: &str) -> bool {
    unquoted(cell).parse::<f64>().is_ok()
}

fn is_name(cell: &str) -> bool {
    let text = unquoted(cell).to_lowercase();
    text.contains(char::is_alphabetic) && !is_number(cell) && !MISSING.contains(&text.as_str())
}

/// Whether the numbers of a table clearly have decimal commas, and none has a point.
pub(super) fn has_decimal_commas(text: &str, separator: u8, line_end: u8) -> bool {
    let all =
        || parts(text, separator, line_end).flat_map(|row| cells(row, separator)).map(unquoted);
    separator != b','
        && all().any(|cell| has_decimal_comma(&cell) && sniff::is_clear_comma(&cell))
        && !all().any(|cell| cell.contains('.') && is_number(&cell))
}

/// The titles above a table, and the rest. Each record needs an answer, so a line is a title only above a header, or if it
/// is a single text above rows with numbers.
pub(super) fn split_titles(text: &str, line_end: u8) -> (&str, &str) {
    let plain = |cell: &str| quoted(&unquoted(cell).replace(',', "."));
    let is_table = |(above, rest): &(&str, &str)| {
        let separator = separator_of(rest);
        let lines = |text| parts(text, separator, line_end).map(|row| row.trim_end_matches('\r'));
        let is_filled = |row: &&str| !row.trim().is_empty();
        let rows = lines(rest).filter(is_filled).take(HEAD_ROWS);
        let rows: Vec<_> = rows
            .map(|row| cells(row, separator).map(plain).collect::<Vec<_>>().join(","))
            .collect();
        let rows: Vec<&str> = rows.iter().map(String::as_str).collect();
        let Some((first, next)) = rows.split_first() else { return false };
        let (columns, has_header) = (width(first, b','), is_header(first, next) == Some(true));
        let is_title = |row: &str| match width(row, separator) {
            own if has_header => {
                let filled = cells(row, separator).filter(is_filled).count();
                (filled == 0 || cells(row, separator).any(is_name))
                    && (own != columns || filled * 2 <= columns)
            }
            own => {
                let is_single = own == 1 && width(row, separator_of(row)) == 1 && is_name(row);
                is_single && columns > 2 && cells(first, b',').any(is_number)
            }
        };
        let mut titles = lines(above).filter(is_filled).peekable();
        titles.peek().is_some()
            && titles.all(is_title)
            && (cells(first, b',').filter(is_filled).count() + usize::from(first.starts_with(',')))
                * 2
                > columns.max(2)
            && next.first().is_none_or(|row| width(row, b',') == columns)
    };
    let ends = text.match_indices(char::from(line_end)).take(HEAD_ROWS);
    let mut splits = ends.map(|(at, _)| text.split_at(at + 1));
    splits.find(is_table).filter(|_| !text.starts_with("sep=")).unwrap_or(("", text))
}

/// The same row with commas and decimal points, which models expect.
pub(super) fn with_commas(row: &str, separator: u8, has_commas: bool) -> Result<String, String> {
    let convert = |cell: &str| {
        let text = unquoted(cell);
        let is_grouped = text.contains(',') && text.replace([',', '.'], "").parse::<f64>().is_ok();
        match is_grouped || has_commas && text.contains('.') && is_number(cell) {
            true if has_commas && has_decimal_comma(&text) => Ok(text.replace(',', ".")),
            true => {
                let mark = if has_commas { "comma" } else { "point" };
                Err(format!("found `{text}`, expected a decimal {mark} and no thousands separator"))
            }
            false => Ok(if cell.starts_with('"') { cell.to_owned() } else { quoted(cell) }),
        }
    };
    Ok(cells(row, separator).map(convert).collect::<Result<Vec<_>, _>>()?.join(","))
}

/// Whether the first row has names where the next ones have numbers. `None`: it could be both.
pub(super) fn is_header(first: &str, next: &[&str]) -> Option<bool> {
    let (names, next): (Vec<&str>, Vec<Vec<&str>>) =
        (cells(first, b',').collect(), next.iter().map(|row| cells(row, b',').collect()).collect());
    let has_numbers = |at: usize| {
        let column = || next.iter().filter_map(|row| row.get(at).copied());
        column().any(is_number) && !column().any(is_name)
    };
    // pandas writes these for columns without names, and an empty cell above its index.
    let numbered = names.strip_prefix(&[""]).unwrap_or(&names);
    if numbered.len() > 2 && numbered.iter().zip(0..).all(|(name, at)| *name == format!("{at}")) {
        return None;
    }
    let is_named = names.iter().enumerate().any(|(at, name)| is_name(name) && has_numbers(at));
    (!is_named || !names.iter().copied().any(is_number)).then_some(is_named)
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

    /// Adds these columns of a row to a text.
    pub(super) fn write(&mut self, row: &str, to: &mut String) -> Result<(), String> {
        let Some(filter) = self.filter else {
            to.push_str(row);
            return Ok(());
        };
        let cells: Vec<&str> = cells(row, b',').collect();
        if cells.len() != self.last.0 {
            let found = self.find(filter, cells.len());
            self.last =
                (cells.len(), found.map_err(|why| format!("the filter `{filter}`: {why}"))?);
        }
        for (number, at) in self.last.1.iter().enumerate() {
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
        let names: Vec<String> = cells(names, b',').take(width).map(unquoted).collect();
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
    fn a_header_has_names_above_numbers() {
        for (first, next, expected) in [
            ("id,\"age\"", "a,3", Some(true)),
            (",x,y", "0,1,2", Some(true)),
            ("a,1", "b,2", Some(false)),
            ("NA,1", "3,2", Some(false)),
            ("good,film", "bad,film", Some(false)),
            ("id,2020", "1,5", None),
            ("0,1,2", "5,6,7", None),
        ] {
            assert_eq!(is_header(first, &[next]), expected, "{first}");
        }
    }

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
