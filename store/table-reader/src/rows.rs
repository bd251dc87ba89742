//! Iterates over a table's rows, normalizing each cell to its column's type.

use std::collections::BTreeMap;
use std::io::Write;

use rayon::prelude::*;
use serde::Serialize;

use crate::form::{CANONICAL, DATE, EMPTY, NUMBER, WHOLE};
use crate::layout::ColumnType;
use crate::options::RaggedRows;
use crate::part::{Cell, ColumnSource, RowBlock, TablePart};
use crate::rule::{NormalizationRule, normalize_value};
use crate::source::{TableFormat, push_quoted};
use crate::table::Table;
use crate::tally::{PARALLEL_BLOCKS, Tally};
use crate::{excerpt, form};

impl TablePart {
    /// Returns whether normalization would leave every byte unchanged. `tally` holds the cell
    /// statistics from type inference. `tally_indices` gives each table column's index in `tally`.
    pub(crate) fn is_already_normalized(&self, tally: &Tally, tally_indices: &[usize]) -> bool {
        let is_unchanged = |(position, rule): (usize, &NormalizationRule)| {
            let (required_flags, excluded_flags) = match rule.kind {
                ColumnType::Text => {
                    return rule.spelling_fixes.is_empty() && rule.categories.is_none();
                }
                ColumnType::Integer => (CANONICAL | NUMBER | WHOLE[0], 0),
                ColumnType::Number => (CANONICAL | NUMBER, 0),
                ColumnType::Date => (CANONICAL | DATE | WHOLE[0], 0),
                ColumnType::Timestamp => (CANONICAL | DATE, WHOLE[0]),
                ColumnType::Boolean => return false,
            };

            let mut forms =
                tally.columns[tally_indices[position]].groups.iter().map(|group| group.form);
            (rule.error.is_none() && rule.date_format.is_none() && rule.categories.is_none())
                && self.styles[position].unwrap_or(rule.style) == 0
                && forms.all(|form| {
                    form == EMPTY || form & (required_flags | excluded_flags) == required_flags
                })
        };

        let has_no_padding = tally.is_complete && tally.unpadded_bytes == tally.bytes;
        (has_no_padding
            && self.format == TableFormat::Csv
            && self.separator == b','
            && self.width > 1)
            && (self.options.limit.is_none() && self.options.missing_markers.is_empty())
            && self.column_sources.iter().cloned().eq((0..self.width).map(ColumnSource::Cell))
            && self.rules.iter().enumerate().all(is_unchanged)
    }

    /// Appends a cell in the canonical form of its column's type, or of the majority type in a
    /// mixed column. A missing value is empty.
    ///
    /// # Errors
    /// Fails if the cell does not fit the type. The message names the column.
    #[inline]
    pub fn normalize_cell(
        &self,
        column: usize,
        cell: &str,
        is_quoted: bool,
        output: &mut String,
    ) -> Result<(), String> {
        let rule = &self.rules[column];
        let start = output.len();
        let cell = if cell.ends_with(|it: char| it.is_ascii_graphic()) {
            cell.trim_start()
        } else {
            cell.trim()
        };

        if cell.is_empty() || self.options.is_missing_marker(cell, rule.kind == ColumnType::Text) {
            return Ok(());
        } else if rule.kind == ColumnType::Text {
            output.push_str(if rule.spelling_fixes.is_empty() {
                cell
            } else {
                rule.spelling_fixes.get(cell).map_or(cell, |it| it)
            });
            return Ok(());
        } else if let Some(reason) = &rule.error {
            return Err(format!("column `{}`: {reason}", excerpt(&rule.name)));
        }

        let is_typed = self.format != TableFormat::Csv && !is_quoted;
        let style = if is_typed { 0 } else { self.styles[column].unwrap_or(rule.style) };
        if normalize_value(rule, cell, style, output).is_some() {
            return Ok(());
        }

        output.truncate(start);
        let type_error = || {
            format!(
                "column `{}` has `{}`, expected {}",
                excerpt(&rule.name),
                excerpt(cell),
                rule.kind.description()
            )
        };
        form::is_missing(cell).then_some(()).ok_or_else(type_error)
    }
}

/// A row of a table.
pub struct Row<'a> {
    /// The file that holds the row.
    pub part: &'a TablePart,
    /// The row's line number.
    pub line: u64,
    /// The row's original text, without the line ending.
    pub raw_line: &'a str,
    raw_cells: &'a [Cell<'a>],
    normalized_text: &'a str,
    cell_bounds: &'a [usize],
}

impl Row<'_> {
    /// Returns each column's normalized cell. A missing value is empty.
    pub fn cells(&self) -> impl Iterator<Item = &str> {
        self.cell_bounds.windows(2).map(|bounds| &self.normalized_text[bounds[0]..bounds[1]])
    }

    /// Returns the original cells in file order, without quotes.
    pub fn source_cells(&self) -> impl Iterator<Item = &str> {
        (0..self.part.width)
            .map(|position| self.raw_cells.get(position).map_or("", |cell| &*cell.text))
    }

    /// Returns a column's original cell, without quotes.
    pub fn raw_cell(&self, column: usize) -> &str {
        match &self.part.column_sources[column] {
            ColumnSource::Cell(position) => {
                self.raw_cells.get(*position).map_or("", |cell| &cell.text)
            }
            ColumnSource::Partition(text) => text,
            ColumnSource::Absent => "",
        }
    }

    /// Returns a column's original cell, including the spaces around it.
    pub(crate) fn untrimmed_cell(&self, column: usize) -> &str {
        let cell = self.raw_cell(column);
        // A cell that had to be unescaped is a copy, so its address lies outside the line.
        let start = cell.as_ptr().addr().wrapping_sub(self.raw_line.as_ptr().addr());
        let with_spaces = || {
            let (before, rest) = self.raw_line.split_at_checked(start)?;
            let after = rest.get(cell.len()..)?.trim_start_matches(' ');
            self.raw_line.get(before.trim_end_matches(' ').len()..self.raw_line.len() - after.len())
        };
        with_spaces().filter(|_| self.part.separator != b' ').unwrap_or(cell)
    }
}

/// Counts and notes collected while reading rows.
#[derive(Clone, Debug, Default, Serialize)]
pub struct ReadSummary {
    /// The number of rows returned.
    pub rows: u64,
    /// Per column, the number of cells with a category that the model does not know.
    #[serde(rename = "unknown")]
    pub unknown_categories: BTreeMap<String, u64>,
    /// Per column, the number of cells treated as missing because of `drops_invalid_cells`.
    #[serde(rename = "misfits")]
    pub invalid_cells: BTreeMap<String, u64>,
    /// Rows skipped for having the wrong number of cells.
    #[serde(rename = "skipped")]
    pub skipped_rows: u64,
    /// Notes for the user, in addition to the table's.
    pub notes: Vec<String>,
    /// Maps rows back to their source lines, as (row index, file index, line number). Rows on
    /// consecutive lines share the entry of the first such row.
    pub origins: Vec<(u64, usize, u64)>,
    /// The first note of each topic, and how often it occurred. A topic is (type, column index).
    /// The types are 0 skipped row, 1 padded row, 2 blank line and 3 respelled category.
    #[serde(skip)]
    notes_by_topic: BTreeMap<(u8, usize), (String, u64)>,
}

impl ReadSummary {
    fn add_note(&mut self, topic: (u8, usize), note: impl FnOnce() -> String) {
        self.notes_by_topic.entry(topic).or_insert_with(|| (note(), 0)).1 += 1;
    }

    fn merge(&mut self, other: Self) {
        for (counts, other_counts) in [
            (&mut self.unknown_categories, other.unknown_categories),
            (&mut self.invalid_cells, other.invalid_cells),
        ] {
            other_counts
                .into_iter()
                .for_each(|(name, count)| *counts.entry(name).or_default() += count);
        }
        for (topic, (note, count)) in other.notes_by_topic {
            self.notes_by_topic.entry(topic).or_insert((note, 0)).1 += count;
        }

        self.origins
            .extend(other.origins.iter().map(|(row, part, line)| (self.rows + row, *part, *line)));
        (self.rows, self.skipped_rows) =
            (self.rows + other.rows, self.skipped_rows + other.skipped_rows);
    }

    fn finish(mut self) -> Self {
        let with_count = |(note, count): (String, u64)| {
            if count > 1 { format!("{note} ({count} times)") } else { note }
        };
        self.notes =
            std::mem::take(&mut self.notes_by_topic).into_values().map(with_count).collect();
        self
    }
}

impl Table {
    /// Calls `visit` for each row, in order.
    ///
    /// # Errors
    /// Fails if `visit` does, or a row is invalid.
    pub fn for_each_row(
        &self,
        mut visit: impl FnMut(&Row<'_>) -> Result<(), String>,
    ) -> Result<ReadSummary, String> {
        let mut total = ReadSummary::default();
        for (part_index, part) in self.parts.iter().enumerate() {
            for block in part.blocks() {
                if self.remaining_rows(&total) == 0 {
                    return Ok(total.finish());
                }
                total.merge(self.read_block(
                    part_index,
                    &block?,
                    self.remaining_rows(&total),
                    &mut visit,
                )?);
            }
        }
        Ok(total.finish())
    }

    /// Writes all rows as normalized CSV, without a header.
    ///
    /// # Errors
    /// Fails if a row is invalid, or writing fails.
    pub fn write_csv(&self, out: &mut dyn Write) -> Result<ReadSummary, String> {
        let mut total = ReadSummary::default();
        for (part_index, part) in self.parts.iter().enumerate() {
            let mut blocks = part.blocks();
            let batch_size = if part.options.limit.is_some() { 1 } else { PARALLEL_BLOCKS };
            while self.remaining_rows(&total) > 0 {
                let batch = blocks.by_ref().take(batch_size).collect::<Result<Vec<_>, _>>()?;
                let render_block = |block: &RowBlock| {
                    if part.is_normalized
                        && let Ok(text) = str::from_utf8(&block.text)
                        && !text.contains('"')
                        && !text.contains('\r')
                    {
                        let rows = text.bytes().filter(|byte| *byte == b'\n').count() as u64;
                        let origins = vec![(0, part_index, block.line)];
                        return Ok((
                            text.to_owned(),
                            ReadSummary { rows, origins, ..ReadSummary::default() },
                        ));
                    }

                    let mut text = String::with_capacity(block.text.len() + 64);
                    let summary = self.read_block(
                        part_index,
                        block,
                        self.remaining_rows(&total),
                        &mut |row| {
                            row.write_csv(&mut text);
                            Ok(())
                        },
                    );
                    summary.map(|summary| (text, summary))
                };

                let outputs: Vec<_> = if batch.len() > 1 {
                    batch.par_iter().map(render_block).collect()
                } else {
                    batch.iter().map(render_block).collect()
                };
                for result in outputs {
                    let (text, summary) = result?;
                    out.write_all(text.as_bytes())
                        .map_err(|error| format!("cannot write the rows: {error}"))?;
                    total.merge(summary);
                }

                if batch.len() < batch_size {
                    break;
                }
            }
        }
        Ok(total.finish())
    }

    fn remaining_rows(&self, summary: &ReadSummary) -> u64 {
        self.parts[0].options.limit.map_or(u64::MAX, |limit| limit - summary.rows)
    }

    fn read_block(
        &self,
        part_index: usize,
        block: &RowBlock,
        limit: u64,
        visit: &mut dyn FnMut(&Row<'_>) -> Result<(), String>,
    ) -> Result<ReadSummary, String> {
        let part = &self.parts[part_index];
        let mut summary = ReadSummary::default();
        let options = &*part.options;
        let mut text = String::new();
        let mut cell_bounds = Vec::new();
        let mut expected_line = 0;

        part.for_each_raw_row(&block.text, block.line, |line, bytes, cells| {
            if !part.has_expected_width(cells) {
                let width_mismatch = || {
                    format!(
                        "{} has {} cells, expected {}",
                        part.describe_line(line),
                        cells.len(),
                        part.width
                    )
                };
                match options.ragged {
                    RaggedRows::Skip => {
                        summary.skipped_rows += 1;
                        summary.add_note((0, 0), || format!("a row is skipped: {}", width_mismatch()));
                        return Ok(true);
                    }
                    RaggedRows::Fill if (2..part.min_width).contains(&cells.len()) => {
                        summary.add_note((1, 0), || {
                            format!("the last columns of a row are treated as empty: {}", width_mismatch())
                        });
                    }
                    _ if cells.len() > part.width => {
                        return Err(format!(
                            "{}: put quotes around values that contain the separator",
                            width_mismatch()
                        ));
                    }
                    _ => return Err(format!("{}: complete or remove the row", width_mismatch())),
                }
            }

            if part.width == 1
                && part.format == TableFormat::Csv
                && cells[0].text.is_empty()
                && !cells[0].is_quoted
            {
                summary.add_note((2, 0), || {
                    format!("a blank line is read as a missing value: {}", part.describe_line(line))
                });
            }

            text.clear();
            cell_bounds.clear();
            cell_bounds.push(0);
            for (position, (source, column)) in part.column_sources.iter().zip(&self.layout.columns).enumerate() {
                let (cell, is_quoted) = match source {
                    ColumnSource::Cell(position) => {
                        cells.get(*position).map_or(("", false), |cell| (&*cell.text, cell.is_quoted))
                    }
                    ColumnSource::Partition(text) => (text.as_str(), false),
                    ColumnSource::Absent => ("", false),
                };

                let is_fraction = || cell.contains('.') && cell.parse::<f64>().is_ok();
                if options.rejects_ambiguity
                    && (part.format == TableFormat::Json && !is_quoted && is_fraction())
                    && options.types.get(&column.name) == Some(&ColumnType::Text)
                {
                    return Err(format!(
                        "{}: column `{}` is text, but has the number {}: send it in quotes, as in the source data",
                        part.describe_line(line),
                        excerpt(&column.name),
                        excerpt(cell)
                    ));
                }

                let start = text.len();
                let is_mixed = column.majority_type.is_some();
                if is_mixed && !options.is_lenient {
                    text.push_str(if options.is_missing_marker(cell, true) { "" } else { cell });
                } else if let Err(error) = part.normalize_cell(position, cell, is_quoted, &mut text) {
                    match is_mixed {
                        true => text.push_str(cell),
                        false if options.drops_invalid_cells => {
                            *summary.invalid_cells.entry(column.name.clone()).or_default() += 1
                        }
                        false => return Err(format!("{}: {error}", part.describe_line(line))),
                    }
                }

                if let Some(categories) =
                    part.rules[position].categories.as_ref().filter(|_| text.len() > start)
                {
                    match categories.find(&text[start..]).map(|category| &categories.values()[category]) {
                        Some(category) if *category == text[start..] => {}
                        Some(category) => {
                            let names = || [&column.name, &text[start..], category].map(excerpt);
                            summary.add_note((3, position), || {
                                format!(
                                    "column `{0}`: `{1}` is read as `{2}`",
                                    names()[0],
                                    names()[1],
                                    names()[2]
                                )
                            });
                            text.replace_range(start.., category);
                        }
                        None => *summary.unknown_categories.entry(column.name.clone()).or_default() += 1,
                    }
                }
                cell_bounds.push(text.len());
            }

            if line != std::mem::replace(&mut expected_line, line + 1) {
                summary.origins.push((summary.rows, part_index, line));
            }
            summary.rows += 1;
            let raw_line =
                str::from_utf8(&block.text[bytes]).unwrap_or_default().trim_end_matches('\r');
            visit(&Row { part, line, raw_line, raw_cells: cells, normalized_text: &text, cell_bounds: &cell_bounds })?;
            Ok(summary.rows < limit)
        })?;
        Ok(summary)
    }
}

impl Row<'_> {
    /// Appends the row as a line of normalized CSV.
    pub fn write_csv(&self, output: &mut String) {
        let is_special = |byte: &u8| matches!(byte, b',' | b'"' | b'\n' | b'\r');
        let is_plain =
            !self.normalized_text.as_bytes().iter().fold(false, |any, byte| any | is_special(byte));

        for (position, cell) in self.cells().enumerate() {
            output.push_str(if position > 0 { "," } else { "" });
            // A blank line would not count as a row.
            let needs_quotes = (!is_plain && cell.as_bytes().iter().any(is_special))
                || (self.cell_bounds.len() == 2 && cell.is_empty());
            if needs_quotes { push_quoted(cell, output) } else { output.push_str(cell) }
        }
        output.push('\n');
    }
}
