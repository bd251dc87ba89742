//! What stands below the rows of a table: totals, footers, and rows without cells.

use crate::excerpt;
use crate::form::{TOTALS, is_missing, is_text, is_total, is_value};
use crate::number::number;
use crate::part::{Block, Part};
use crate::source::Format;

/// The last rows that are looked at.
pub(crate) const ROWS: usize = 8;
const SUMMARIES: &str = "mean average avg median count min max";

/// A row with its line.
pub(crate) type Last = (u64, Vec<String>);

fn has_word(cell: &str, words: &str) -> bool {
    cell.len() < 40
        && cell
            .split([' ', ':', '('])
            .any(|word| words.split(' ').any(|it| it == word.to_lowercase()))
}

fn is_named(row: &Last) -> bool {
    row.1.iter().any(|cell| has_word(cell, TOTALS))
}

/// Whether a cell is nothing but a word such as `Mean`. `Max` and `Count` are names, too.
fn is_mean(row: &Last) -> bool {
    let words = || SUMMARIES.split(' ').take(4);
    row.1.iter().any(|cell| words().any(|it| it.eq_ignore_ascii_case(cell.trim_end_matches(':'))))
}

/// A remark, a fence, or a count of the rows. A row that was cut off is an error instead.
fn is_footer(part: &Part, (_, cells): &Last, above: &[Last]) -> bool {
    let is_alone =
        part.width > 1 && cells[1..].iter().all(String::is_empty) && !is_value(&cells[0]);
    let is_among_values = above.iter().any(|row| is_value(&row.1[0]));
    let is_remark = cells[0].starts_with(['#', '*', '(', '©']) || cells[0].contains(": ");
    cells[0] == "```"
        || (is_alone
            && !is_missing(&cells[0])
            && (is_remark || (is_among_values && cells[0].contains(' '))))
}

/// Whether half of a row's numbers are far above those of the rows before.
fn is_large(row: &Last, above: &[Last]) -> bool {
    let size = |cell: &String| number(cell, '.').or_else(|| number(cell, ',')).map(f64::abs);
    let is_above = |at: usize, own: f64| {
        own > 2.0 * above.iter().filter_map(|it| size(it.1.get(at)?)).fold(0.0, f64::max)
    };
    let all = Vec::from_iter(
        row.1.iter().enumerate().filter_map(|(at, it)| Some(is_above(at, size(it)?))),
    );
    above.len() >= 4 && !all.is_empty() && all.iter().filter(|it| **it).count() * 2 >= all.len()
}

/// The last rows of a text of whole rows.
pub(crate) fn last_rows(part: &Part, text: &[u8], line: u64) -> Vec<Last> {
    let mut rows = Vec::new();
    let _ = part.each_row(text, line, |line, _, cells| {
        rows.push((line, cells.iter().map(|cell| cell.text.to_string()).collect()));
        Ok(true)
    });
    rows
}

pub(crate) fn has_tail(part: &Part) -> bool {
    let options = &part.options;
    matches!(part.format, Format::Csv | Format::Workbook)
        && !options.is_exact
        && (part.header.is_some() || !options.is_request)
}

/// Whether the caller matches answers to rows by position, so that no row may be left out. A workbook is always a saved file.
fn answers_every_row(part: &Part) -> bool {
    part.options.is_request && !part.options.is_file && part.format == Format::Csv
}

/// Whether a line cannot be a record: it lacks cells, or has a text where the rows above have numbers or dates.
fn is_malformed(part: &Part, (_, cells): &Last, above: &[Last]) -> bool {
    let has_only_values = |at: usize| {
        let column = || above.iter().filter_map(|row| row.1.get(at));
        column().any(|cell| is_value(cell)) && !column().any(|cell| is_text(cell))
    };
    cells.len() < part.least
        || cells.iter().enumerate().any(|(at, cell)| is_text(cell) && has_only_values(at))
}

/// Whether the last block of a part may end with something that is no row.
pub(crate) fn is_doubtful(part: &Part, block: &Block) -> bool {
    let lines = block.text.split_inclusive(|byte| *byte == b'\n').rev();
    let mut filled = 0;
    let is_wanted = |line: &&[u8]| {
        filled += usize::from(line.iter().any(u8::is_ascii_alphanumeric));
        filled <= ROWS
    };
    let length: usize = lines.take_while(is_wanted).map(<[u8]>::len).sum();
    let rows = last_rows(part, &block.text[block.text.len() - length..], 0);
    let is_odd = |(last, above): (&Last, &[Last])| {
        above.len() < 4
            || rows.iter().any(is_named)
            || is_footer(part, last, above)
            || is_large(last, above)
            || (is_mean(last) && !above.iter().any(is_mean))
            || last.1.iter().all(String::is_empty)
    };
    has_tail(part) && rows.split_last().is_none_or(is_odd)
}

/// For each cell, the sum of the rows before a line, with either decimal mark.
fn sums(part: &Part, end: u64) -> Result<Vec<[f64; 2]>, String> {
    let (mut sums, mut blocks) = (vec![[0.0; 2]; part.width], part.reader(true)?);
    while let Some(block) = blocks.next()? {
        part.each_row(&block.text, block.line, |line, _, cells| {
            for (sum, cell) in sums.iter_mut().zip(cells).filter(|_| line < end) {
                *sum = [0, 1].map(|at| sum[at] + number(&cell.text, ['.', ','][at]).unwrap_or(0.0));
            }
            Ok(line < end)
        })?;
    }
    Ok(sums)
}

/// The line from which nothing is a row. `rows` are the last ones with cells, and `empty` are the lines of the empty ones after them.
pub(crate) fn end_of(
    part: &Part,
    mut rows: &[Last],
    empty: Option<(u64, u64)>,
    notes: &mut Vec<String>,
) -> Result<Option<u64>, String> {
    if !has_tail(part) || rows.is_empty() {
        return Ok(None);
    }
    let may_skip =
        |row: &Last, above: &[Last]| !answers_every_row(part) || is_malformed(part, row, above);
    let empty = empty.filter(|_| !answers_every_row(part));

    // A spreadsheet leaves several. A single one is more likely a record whose values are all missing.
    let mut end = empty.filter(|(first, last)| part.width > 1 && first < last).map(|it| it.0);
    notes.extend(end.map(|line| format!("the rows without cells from line {line} on are skipped")));
    while let [above @ .., last] = rows
        && !above.is_empty()
        && is_footer(part, last, above)
        && may_skip(last, above)
    {
        notes.push(format!(
            "below the rows, line {} (`{}`) is skipped",
            last.0,
            excerpt(&last.1[0])
        ));
        (end, rows) = (Some(last.0), above);
    }
    let is_summary = |row: &Last| row.1.iter().any(|cell| has_word(cell, SUMMARIES));
    let Some(at) = rows.iter().rposition(|row| !is_summary(row) || is_named(row)) else {
        return Ok(end);
    };
    let (row, above) = (&rows[at], &rows[..at]);
    if above.len() < 2 || !(is_named(row) || is_large(row, above)) {
        let mean = rows[at + 1..].iter().find(|it| is_mean(it) && !above.iter().any(is_mean));
        notes.extend(mean.map(|(line, _)| {
            format!(
                "line {line} is kept, although it looks like a row of means: remove it if it is one"
            )
        }));
        return Ok(end);
    }
    let is_sum = |(cell, sums): (&String, [f64; 2])| {
        let values = ['.', ','].map(|mark| number(cell, mark));
        let is_near = |(value, sum): (&Option<f64>, f64)| {
            value.is_some_and(|it| it != 0.0 && (it - sum).abs() <= 1e-3 * it.abs())
        };
        values.iter().any(Option::is_some).then(|| values.iter().zip(sums).any(is_near))
    };
    let all = Vec::from_iter(row.1.iter().zip(sums(part, row.0)?).filter_map(is_sum));
    let matches = all.iter().filter(|it| **it).count();
    let has_gap = row
        .1
        .iter()
        .zip(&above[above.len() - 1].1)
        .any(|(own, other)| own.is_empty() && !other.is_empty());
    let is_most = matches * 2 >= all.len();
    let is_totals = match is_named(row) {
        true => matches > 0 && (is_most || !part.options.is_earlier),
        false => is_most && matches + usize::from(has_gap) >= 2 && !part.options.is_earlier,
    };
    if is_totals && may_skip(row, above) {
        notes.push(format!(
            "line {} is skipped: it has the totals, which are the sums of the other rows",
            row.0
        ));
        return Ok(Some(row.0));
    } else if matches > 0 || row.1.iter().any(|cell| is_total(cell)) {
        notes.push(format!(
            "line {} is kept, although it looks like a row of totals: remove it if it is one",
            row.0
        ));
    }
    Ok(end)
}
