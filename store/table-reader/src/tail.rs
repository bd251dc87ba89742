//! Detects lines below a table's data: totals, footers and empty rows.

use crate::excerpt;
use crate::form::{TOTAL_WORDS, is_missing, is_number_or_date, is_text, is_total};
use crate::number::parse_number;
use crate::part::{RowBlock, TablePart};
use crate::shared_scan::DistributedScan;
use crate::source::TableFormat;

/// The number of trailing rows that are examined.
pub(crate) const TAIL_ROWS: usize = 8;
const SUMMARY_WORDS: &str = "mean average avg median count min max";

/// A row's line number and cells.
pub(crate) type TailRow = (u64, Vec<String>);

fn has_word(cell: &str, words: &str) -> bool {
    cell.len() < 40
        && cell
            .split([' ', ':', '('])
            .any(|word| words.split(' ').any(|it| it == word.to_lowercase()))
}

fn has_total_label(row: &TailRow) -> bool {
    row.1.iter().any(|cell| has_word(cell, TOTAL_WORDS))
}

/// Returns whether some cell is just a word such as `Mean`. `Max` and `Count` are excluded, as they
/// can be names.
fn has_mean_label(row: &TailRow) -> bool {
    let words = || SUMMARY_WORDS.split(' ').take(4);
    row.1.iter().any(|cell| words().any(|it| it.eq_ignore_ascii_case(cell.trim_end_matches(':'))))
}

/// Returns whether a row is a remark, a Markdown code fence or a row count. A truncated data row is
/// not a footer, and is reported as an error.
fn is_footer(part: &TablePart, (_, cells): &TailRow, above: &[TailRow]) -> bool {
    let is_lone_text =
        part.width > 1 && cells[1..].iter().all(String::is_empty) && !is_number_or_date(&cells[0]);
    let has_values_above = above.iter().any(|row| is_number_or_date(&row.1[0]));
    let is_remark = cells[0].starts_with(['#', '*', '(', '©']) || cells[0].contains(": ");

    cells[0] == "```"
        || (is_lone_text
            && !is_missing(&cells[0])
            && (is_remark || (has_values_above && cells[0].contains(' '))))
}

/// Returns whether at least half of a row's numbers are far larger than those above them.
fn has_outsized_numbers(row: &TailRow, above: &[TailRow]) -> bool {
    let magnitude =
        |cell: &String| parse_number(cell, '.').or_else(|| parse_number(cell, ',')).map(f64::abs);
    let is_outsized = |index: usize, value: f64| {
        value > 2.0 * above.iter().filter_map(|it| magnitude(it.1.get(index)?)).fold(0.0, f64::max)
    };

    let outsized_flags = Vec::from_iter(
        row.1.iter().enumerate().filter_map(|(index, it)| Some(is_outsized(index, magnitude(it)?))),
    );
    above.len() >= 4
        && !outsized_flags.is_empty()
        && outsized_flags.iter().filter(|it| **it).count() * 2 >= outsized_flags.len()
}

pub(crate) fn collect_rows(part: &TablePart, text: &[u8], line: u64) -> Vec<TailRow> {
    let mut rows = Vec::new();
    let _ = part.for_each_raw_row(text, line, |line, _, cells| {
        rows.push((line, cells.iter().map(|cell| cell.text.to_string()).collect()));
        Ok(true)
    });
    rows
}

pub(crate) fn may_have_footer(part: &TablePart) -> bool {
    let options = &part.options;
    matches!(part.format, TableFormat::Csv | TableFormat::Workbook)
        && !options.is_exact
        && !part.source.has_more_rows
        && (part.header.is_some() || !options.is_request)
}

/// Returns whether no row may be skipped, because the caller matches predictions to rows by
/// position. This applies to CSV requests, but not to saved files or workbooks.
fn must_keep_every_row(part: &TablePart) -> bool {
    part.options.is_request && !part.options.is_file && part.format == TableFormat::Csv
}

/// Returns whether a line cannot be a record: it lacks cells, or has text where the rows above have
/// numbers or dates.
fn is_malformed(part: &TablePart, (_, cells): &TailRow, above: &[TailRow]) -> bool {
    let has_only_values = |index: usize| {
        let column = || above.iter().filter_map(|row| row.1.get(index));
        column().any(|cell| is_number_or_date(cell)) && !column().any(|cell| is_text(cell))
    };
    cells.len() < part.min_width
        || cells.iter().enumerate().any(|(index, cell)| is_text(cell) && has_only_values(index))
}

/// Returns whether a file's last block may end with lines that are not data.
pub(crate) fn may_end_with_footer(part: &TablePart, block: &RowBlock) -> bool {
    let lines = block.text.split_inclusive(|byte| *byte == b'\n').rev();
    let mut non_empty_lines = 0;
    let is_in_tail = |line: &&[u8]| {
        non_empty_lines += usize::from(line.iter().any(u8::is_ascii_alphanumeric));
        non_empty_lines <= TAIL_ROWS
    };
    let length: usize = lines.take_while(is_in_tail).map(<[u8]>::len).sum();
    let rows = collect_rows(part, &block.text[block.text.len() - length..], 0);

    let is_suspicious = |(last, above): (&TailRow, &[TailRow])| {
        above.len() < 4
            || rows.iter().any(has_total_label)
            || is_footer(part, last, above)
            || has_outsized_numbers(last, above)
            || (has_mean_label(last) && !above.iter().any(has_mean_label))
            || last.1.iter().all(String::is_empty)
    };
    may_have_footer(part) && rows.split_last().is_none_or(is_suspicious)
}

/// Sums each column over the rows before line `end`, once for each decimal mark.
pub(crate) fn column_sums(part: &TablePart, end: u64) -> Result<Vec<[f64; 2]>, String> {
    let mut sums = vec![[0.0; 2]; part.width];
    let mut blocks = part.block_reader(true)?;
    while let Some(block) = blocks.next_block()? {
        part.for_each_raw_row(&block.text, block.line, |line, _, cells| {
            for (sum, cell) in sums.iter_mut().zip(cells).filter(|_| line < end) {
                *sum = [0, 1].map(|index| {
                    sum[index] + parse_number(&cell.text, ['.', ','][index]).unwrap_or(0.0)
                });
            }
            Ok(line < end)
        })?;
    }
    Ok(sums)
}

/// Returns, for each number in a row, whether it equals its column's sum.
pub(crate) fn compare_with_sums(row: &TailRow, sums: Vec<[f64; 2]>) -> Vec<bool> {
    let is_sum = |(cell, sums): (&String, [f64; 2])| {
        let values = ['.', ','].map(|mark| parse_number(cell, mark));
        let is_near = |(value, sum): (&Option<f64>, f64)| {
            value.is_some_and(|it| it != 0.0 && (it - sum).abs() <= 1e-3 * it.abs())
        };
        values.iter().any(Option::is_some).then(|| values.iter().zip(sums).any(is_near))
    };
    row.1.iter().zip(sums).filter_map(is_sum).collect()
}

/// Returns the index of the last row, ignoring rows such as means, which can follow the totals.
fn last_row_before_summaries(rows: &[TailRow]) -> Option<usize> {
    let is_summary = |row: &TailRow| row.1.iter().any(|cell| has_word(cell, SUMMARY_WORDS));
    rows.iter().rposition(|row| !is_summary(row) || has_total_label(row))
}

fn looks_like_totals(row: &TailRow, above: &[TailRow]) -> bool {
    above.len() >= 2 && (has_total_label(row) || has_outsized_numbers(row, above))
}

/// Returns whether a row cannot pass as a record, whatever the sums are: it alone has a cell such
/// as `Total`, and its numbers are far larger than those above.
fn is_labeled_and_outsized(row: &TailRow, above: &[TailRow]) -> bool {
    let has_label = |row: &TailRow| row.1.iter().any(|cell| is_total(cell));
    has_label(row) && !above.iter().any(has_label) && has_outsized_numbers(row, above)
}

/// Returns whether a last row of means or of wrong totals is skipped or refused. In a request it
/// only gets a prediction of its own, which changes no other.
fn checks_summary_rows(part: &TablePart) -> bool {
    !part.options.is_request && !part.options.may_keep_doubtful_data()
}

/// Returns the row after `rows[index]` that is labeled like means, if no earlier row is.
fn find_mean_label(rows: &[TailRow], index: usize) -> Option<&TailRow> {
    let is_category = rows[..index].iter().any(has_mean_label);
    rows[index + 1..].iter().find(|it| has_mean_label(it) && !is_category)
}

/// Returns how many numbers a row has if they are all the means of `count` rows, and otherwise 0.
fn count_means(row: &TailRow, sums: &[[f64; 2]], count: f64) -> usize {
    let means = sums.iter().map(|pair| pair.map(|sum| sum / count));
    let checks = compare_with_sums(row, means.collect());
    if checks.contains(&false) { 0 } else { checks.len() }
}

/// Returns whether a row may have the means of an unknown number of rows with these sums.
pub(crate) fn may_have_means(row: &TailRow, sums: &[[f64; 2]]) -> bool {
    let implied_counts = row.1.iter().zip(sums).flat_map(|(cell, sums)| {
        [0, 1].map(|index| parse_number(cell, ['.', ','][index]).map(|mean| sums[index] / mean))
    });
    implied_counts.flatten().take(2).any(|count| count > 1.0 && count_means(row, sums, count) > 0)
}

/// A row at the end of a file that may be no record.
pub(crate) enum SummaryCandidate<'a> {
    /// The row looks like totals.
    Totals(&'a TailRow),
    /// The row is labeled like means.
    Means(&'a TailRow),
    /// The row is no record, whatever the sums are.
    NoRecord,
}

/// Returns the row of a saved file that [`find_data_end`] compares with the column sums, if any.
pub(crate) fn find_summary_candidate<'a>(
    part: &TablePart,
    mut rows: &'a [TailRow],
) -> Option<SummaryCandidate<'a>> {
    while let [above @ .., last] = rows
        && is_footer(part, last, above)
    {
        rows = above;
    }

    let index = last_row_before_summaries(rows)?;
    let (row, above) = (&rows[index], &rows[..index]);
    if !looks_like_totals(row, above) {
        let mean = find_mean_label(rows, index).filter(|_| checks_summary_rows(part));
        mean.map(SummaryCandidate::Means)
    } else if checks_summary_rows(part) && is_labeled_and_outsized(row, above) {
        Some(SummaryCandidate::NoRecord)
    } else {
        Some(SummaryCandidate::Totals(row))
    }
}

/// Returns the first line after the data, if a footer follows. `rows` are the last non-empty rows,
/// and `empty_lines` is the range of empty rows after them.
pub(crate) fn find_data_end(
    part: &TablePart,
    mut rows: &[TailRow],
    empty_lines: Option<(u64, u64)>,
    shared_scan: Option<&dyn DistributedScan>,
    notes: &mut Vec<String>,
) -> Result<Option<u64>, String> {
    if !may_have_footer(part) || rows.is_empty() {
        return Ok(None);
    }
    let may_skip = |row: &TailRow, above: &[TailRow]| {
        !must_keep_every_row(part) || is_malformed(part, row, above)
    };
    let empty_lines = empty_lines.filter(|_| !must_keep_every_row(part));

    // Spreadsheets leave several empty rows. A single one is more likely a record whose values are
    // all missing.
    let mut end = empty_lines.filter(|(first, last)| part.width > 1 && first < last).map(|it| it.0);
    notes.extend(end.map(|line| format!("the empty rows from line {line} onward are skipped")));

    while let [above @ .., last] = rows
        && !above.is_empty()
        && is_footer(part, last, above)
        && may_skip(last, above)
    {
        notes.push(format!(
            "below the data rows, line {} (`{}`) is skipped",
            last.0,
            excerpt(&last.1[0])
        ));
        end = Some(last.0);
        rows = above;
    }

    let sums_before = |line: u64| match shared_scan {
        Some(shared_scan) => shared_scan.column_sums(part, line),
        None => column_sums(part, line),
    };
    let Some(index) = last_row_before_summaries(rows) else {
        return Ok(end);
    };
    let row = &rows[index];
    let above = &rows[..index];
    if !looks_like_totals(row, above) {
        let mean = find_mean_label(rows, index);
        if let Some(mean) = mean.filter(|_| checks_summary_rows(part)) {
            // Rows such as `Count` can precede the means.
            let first_line = rows[index + 1].0;
            let sums = sums_before(first_line)?;
            // The lines can include empty ones.
            let lines = first_line.saturating_sub(part.data_start.0);
            let counts = lines.saturating_sub(2).max(2)..=lines;
            match counts.map(|count| count_means(mean, &sums, count as f64)).max() {
                None | Some(0) => {}
                Some(2..) if first_line == mean.0 => {
                    notes.push(format!(
                        "line {first_line} is skipped: it has the means of the other rows"
                    ));
                    return Ok(Some(first_line));
                }
                // One number can be the mean by chance, and a row such as `Max` can be a record.
                Some(_) => {
                    return Err(format!(
                        "may have the means of the other rows in line {}: remove the rows that are no records, or move that line up if it is one",
                        mean.0
                    ));
                }
            }
        }
        notes.extend(mean.map(|(line, _)| {
            format!(
                "line {line} is kept, although it looks like a row of means: remove it if it is one"
            )
        }));
        return Ok(end);
    }

    let sum_checks = compare_with_sums(row, sums_before(row.0)?);
    let matching_sums = sum_checks.iter().filter(|it| **it).count();

    let has_gap = row
        .1
        .iter()
        .zip(&above[above.len() - 1].1)
        .any(|(cell, previous_cell)| cell.is_empty() && !previous_cell.is_empty());
    let most_sums_match = matching_sums * 2 >= sum_checks.len();
    let is_totals = match has_total_label(row) {
        true => matching_sums > 0 && (most_sums_match || !part.options.uses_legacy_rules),
        false => {
            most_sums_match
                && matching_sums + usize::from(has_gap) >= 2
                && !part.options.uses_legacy_rules
        }
    };

    if is_totals && may_skip(row, above) {
        notes.push(format!(
            "line {} is skipped: it has the totals, which are the sums of the other rows",
            row.0
        ));
        return Ok(Some(row.0));
    } else if checks_summary_rows(part) && is_labeled_and_outsized(row, above) {
        return Err(format!(
            "has totals in line {} that are not the sums of the other rows: remove that line, or move it up if it is a record",
            row.0
        ));
    } else if matching_sums > 0 || row.1.iter().any(|cell| is_total(cell)) {
        notes.push(format!(
            "line {} is kept, although it looks like a row of totals: remove it if it is one",
            row.0
        ));
    }
    Ok(end)
}
