//! Gives the rows of a table with clean cells.

use std::collections::BTreeMap;
use std::io::Write;

use rayon::prelude::*;
use serde::Serialize;

use crate::form::{CLEAN, DATE, EMPTY, NUMBER, WHOLE};
use crate::layout::Type;
use crate::options::Ragged;
use crate::part::{Block, Cell, Part, Place};
use crate::rule::{Rule, convert};
use crate::source::{Format, quote};
use crate::table::Table;
use crate::tally::{BATCH, Tally};
use crate::{excerpt, form};

impl Part {
    /// Whether cleaning would change no byte of its rows. `kept`: for each column, its index in the tally.
    pub(crate) fn is_clean_with(&self, tally: &Tally, kept: &[usize]) -> bool {
        let is_same = |(at, rule): (usize, &Rule)| {
            let (needed, excluded) = match rule.kind {
                Type::Text => return rule.spellings.is_empty() && rule.categories.is_none(),
                Type::Integer => (CLEAN | NUMBER | WHOLE[0], 0),
                Type::Number => (CLEAN | NUMBER, 0),
                Type::Date => (CLEAN | DATE | WHOLE[0], 0),
                Type::Timestamp => (CLEAN | DATE, WHOLE[0]),
                Type::Boolean => return false,
            };
            let mut forms = tally.columns[kept[at]].groups.iter().map(|group| group.form);
            (rule.doubt.is_none() && rule.date_format.is_none() && rule.categories.is_none())
                && self.styles[at].unwrap_or(rule.style) == 0
                && forms.all(|form| form == EMPTY || form & (needed | excluded) == needed)
        };
        let is_bare = tally.is_whole && tally.bare_bytes == tally.bytes;
        (is_bare && self.format == Format::Csv && self.separator == b',' && self.width > 1)
            && (self.options.limit.is_none() && self.options.missing.is_empty())
            && self.places.iter().cloned().eq((0..self.width).map(Place::Cell))
            && self.rules.iter().enumerate().all(is_same)
    }

    /// Appends a cell of a column of the table as its type, or as its `usual` one. A missing value is empty.
    ///
    /// # Errors
    /// What is wrong with the cell, and its column.
    #[inline]
    pub fn clean(
        &self,
        column: usize,
        cell: &str,
        is_quoted: bool,
        to: &mut String,
    ) -> Result<(), String> {
        let (rule, start) = (&self.rules[column], to.len());
        let cell = if cell.ends_with(|it: char| it.is_ascii_graphic()) {
            cell.trim_start()
        } else {
            cell.trim()
        };
        if cell.is_empty() || self.options.is_missing(cell, rule.kind == Type::Text) {
            return Ok(());
        } else if rule.kind == Type::Text {
            to.push_str(if rule.spellings.is_empty() {
                cell
            } else {
                rule.spellings.get(cell).map_or(cell, |it| it)
            });
            return Ok(());
        } else if let Some(doubt) = &rule.doubt {
            return Err(format!("column `{}`: {doubt}", excerpt(&rule.name)));
        }
        let is_native = self.format != Format::Csv && !is_quoted;
        let style = if is_native { 0 } else { self.styles[column].unwrap_or(rule.style) };
        if convert(rule, cell, style, to).is_some() {
            return Ok(());
        }
        to.truncate(start);
        let wrong = || {
            format!(
                "column `{}` has `{}`, expected {}",
                excerpt(&rule.name),
                excerpt(cell),
                rule.kind.expected()
            )
        };
        form::is_missing(cell).then_some(()).ok_or_else(wrong)
    }
}

/// A row of a table.
pub struct Row<'a> {
    /// Its file.
    pub part: &'a Part,
    /// Its line there.
    pub line: u64,
    /// Its text there, without the line end.
    pub written: &'a str,
    typed: &'a [Cell<'a>],
    text: &'a str,
    ends: &'a [usize],
}

impl Row<'_> {
    /// The clean cell of each column. A missing value is empty.
    pub fn cells(&self) -> impl Iterator<Item = &str> {
        self.ends.windows(2).map(|two| &self.text[two[0]..two[1]])
    }

    /// The cells of its file in their order, without quotes.
    pub fn typed_cells(&self) -> impl Iterator<Item = &str> {
        (0..self.part.width).map(|at| self.typed.get(at).map_or("", |cell| &*cell.text))
    }

    /// The cell of a column as the file has it, without quotes.
    pub fn as_typed(&self, column: usize) -> &str {
        match &self.part.places[column] {
            Place::Cell(at) => self.typed.get(*at).map_or("", |cell| &cell.text),
            Place::Partition(text) => text,
            Place::Absent => "",
        }
    }

    /// The same with the spaces around it.
    pub(crate) fn as_written(&self, column: usize) -> &str {
        let cell = self.as_typed(column);
        // A cell that had to be unescaped is a copy, and no part of the line.
        let start = cell.as_ptr().addr().wrapping_sub(self.written.as_ptr().addr());
        let with_spaces = || {
            let (before, rest) = self.written.split_at_checked(start)?;
            let after = rest.get(cell.len()..)?.trim_start_matches(' ');
            self.written.get(before.trim_end_matches(' ').len()..self.written.len() - after.len())
        };
        with_spaces().filter(|_| self.part.separator != b' ').unwrap_or(cell)
    }
}

/// What has happened while the rows were read.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Read {
    /// Those that were given.
    pub rows: u64,
    /// By column, the cells with a category that the model does not know.
    pub unknown: BTreeMap<String, u64>,
    /// By column, the cells that `drops_misfits` has made missing.
    pub misfits: BTreeMap<String, u64>,
    /// Rows with another number of cells.
    pub skipped: u64,
    /// For users, after those of the table.
    pub notes: Vec<String>,
    /// Wherever a row is not in the line after that before: the index of the row and of its part, and its line.
    pub origins: Vec<(u64, usize, u64)>,
    /// The first note of each topic, and how often it occurred.
    #[serde(skip)]
    remarks: BTreeMap<(u8, usize), (String, u64)>,
}

impl Read {
    fn remark(&mut self, topic: (u8, usize), note: impl FnOnce() -> String) {
        self.remarks.entry(topic).or_insert_with(|| (note(), 0)).1 += 1;
    }

    fn add(&mut self, other: Self) {
        for (own, more) in [(&mut self.unknown, other.unknown), (&mut self.misfits, other.misfits)]
        {
            more.into_iter().for_each(|(name, count)| *own.entry(name).or_default() += count);
        }
        for (topic, (note, count)) in other.remarks {
            self.remarks.entry(topic).or_insert((note, 0)).1 += count;
        }
        self.origins
            .extend(other.origins.iter().map(|(row, part, line)| (self.rows + row, *part, *line)));
        (self.rows, self.skipped) = (self.rows + other.rows, self.skipped + other.skipped);
    }

    fn finish(mut self) -> Self {
        let whole = |(note, count): (String, u64)| {
            if count > 1 { format!("{note} ({count} times)") } else { note }
        };
        self.notes = std::mem::take(&mut self.remarks).into_values().map(whole).collect();
        self
    }
}

impl Table {
    /// Calls `each` for all rows, in their order.
    ///
    /// # Errors
    /// Those of `each`, and for a row that does not fit.
    pub fn for_each_row(
        &self,
        mut each: impl FnMut(&Row<'_>) -> Result<(), String>,
    ) -> Result<Read, String> {
        let mut all = Read::default();
        for (index, part) in self.parts.iter().enumerate() {
            for block in part.blocks() {
                if self.left(&all) == 0 {
                    return Ok(all.finish());
                }
                all.add(self.rows_of(index, &block?, self.left(&all), &mut each)?);
            }
        }
        Ok(all.finish())
    }

    /// Writes all rows as clean CSV, without a header.
    ///
    /// # Errors
    /// For a row that does not fit, and those of `out`.
    pub fn write(&self, out: &mut dyn Write) -> Result<Read, String> {
        let mut all = Read::default();
        for (index, part) in self.parts.iter().enumerate() {
            let (mut blocks, count) =
                (part.blocks(), if part.options.limit.is_some() { 1 } else { BATCH });
            while self.left(&all) > 0 {
                let batch = blocks.by_ref().take(count).collect::<Result<Vec<_>, _>>()?;
                let write = |block: &Block| {
                    if part.is_clean
                        && let Ok(text) = str::from_utf8(&block.text)
                        && !text.contains('"')
                        && !text.contains('\r')
                    {
                        let rows = text.bytes().filter(|byte| *byte == b'\n').count() as u64;
                        let origins = vec![(0, index, block.line)];
                        return Ok((text.to_owned(), Read { rows, origins, ..Read::default() }));
                    }
                    let mut text = String::with_capacity(block.text.len() + 64);
                    let read = self.rows_of(index, block, self.left(&all), &mut |row| {
                        row.write(&mut text);
                        Ok(())
                    });
                    read.map(|read| (text, read))
                };
                let written: Vec<_> = if batch.len() > 1 {
                    batch.par_iter().map(write).collect()
                } else {
                    batch.iter().map(write).collect()
                };
                for it in written {
                    let (text, read) = it?;
                    out.write_all(text.as_bytes())
                        .map_err(|error| format!("cannot write the rows: {error}"))?;
                    all.add(read);
                }
                if batch.len() < count {
                    break;
                }
            }
        }
        Ok(all.finish())
    }

    fn left(&self, read: &Read) -> u64 {
        self.parts[0].options.limit.map_or(u64::MAX, |limit| limit - read.rows)
    }

    fn rows_of(
        &self,
        index: usize,
        block: &Block,
        limit: u64,
        each: &mut dyn FnMut(&Row<'_>) -> Result<(), String>,
    ) -> Result<Read, String> {
        let (part, mut read) = (&self.parts[index], Read::default());
        let (options, mut text, mut ends, mut next) =
            (&*part.options, String::new(), Vec::new(), 0);
        part.each_row(&block.text, block.line, |line, bytes, cells| {
            if !part.is_even(cells) {
                let found = || {
                    format!(
                        "{} has {} cells, expected {}",
                        part.place(line),
                        cells.len(),
                        part.width
                    )
                };
                match options.ragged {
                    Ragged::Skip => {
                        read.skipped += 1;
                        read.remark((0, 0), || format!("a row is skipped: {}", found()));
                        return Ok(true);
                    }
                    Ragged::Fill if (2..part.least).contains(&cells.len()) => {
                        read.remark((1, 0), || {
                            format!("the last columns of a row count as empty: {}", found())
                        });
                    }
                    _ if cells.len() > part.width => {
                        return Err(format!(
                            "{}: put quotes around texts with the separator",
                            found()
                        ));
                    }
                    _ => return Err(format!("{}: complete or remove the row", found())),
                }
            }
            if part.width == 1
                && part.format == Format::Csv
                && cells[0].text.is_empty()
                && !cells[0].is_quoted
            {
                read.remark((2, 0), || {
                    format!("a blank line is read as a missing value: {}", part.place(line))
                });
            }
            text.clear();
            ends.clear();
            ends.push(0);
            for (at, (place, column)) in part.places.iter().zip(&self.layout.columns).enumerate() {
                let (cell, is_quoted) = match place {
                    Place::Cell(at) => {
                        cells.get(*at).map_or(("", false), |cell| (&*cell.text, cell.is_quoted))
                    }
                    Place::Partition(text) => (text.as_str(), false),
                    Place::Absent => ("", false),
                };
                let is_fraction = || cell.contains('.') && cell.parse::<f64>().is_ok();
                if options.asks
                    && (part.format == Format::Json && !is_quoted && is_fraction())
                    && options.types.get(&column.name) == Some(&Type::Text)
                {
                    return Err(format!(
                        "{}: column `{}` is text, but has the number {}: send it in quotes, as the source has it",
                        part.place(line),
                        excerpt(&column.name),
                        excerpt(cell)
                    ));
                }
                let (start, is_mixed) = (text.len(), column.usual.is_some());
                if is_mixed && !options.is_lenient {
                    text.push_str(if options.is_missing(cell, true) { "" } else { cell });
                } else if let Err(error) = part.clean(at, cell, is_quoted, &mut text) {
                    match is_mixed {
                        true => text.push_str(cell),
                        false if options.drops_misfits => {
                            *read.misfits.entry(column.name.clone()).or_default() += 1
                        }
                        false => return Err(format!("{}: {error}", part.place(line))),
                    }
                }
                if let Some(known) =
                    part.rules[at].categories.as_ref().filter(|_| text.len() > start)
                {
                    match known.find(&text[start..]).map(|found| &known.texts()[found]) {
                        Some(found) if *found == text[start..] => {}
                        Some(found) => {
                            let names = || [&column.name, &text[start..], found].map(excerpt);
                            read.remark((3, at), || {
                                format!(
                                    "column `{0}`: `{1}` is read as `{2}`",
                                    names()[0],
                                    names()[1],
                                    names()[2]
                                )
                            });
                            text.replace_range(start.., found);
                        }
                        None => *read.unknown.entry(column.name.clone()).or_default() += 1,
                    }
                }
                ends.push(text.len());
            }
            if line != std::mem::replace(&mut next, line + 1) {
                read.origins.push((read.rows, index, line));
            }
            read.rows += 1;
            let written =
                str::from_utf8(&block.text[bytes]).unwrap_or_default().trim_end_matches('\r');
            each(&Row { part, line, written, typed: cells, text: &text, ends: &ends })?;
            Ok(read.rows < limit)
        })?;
        Ok(read)
    }
}

impl Row<'_> {
    /// Appends it as a line of clean CSV.
    pub fn write(&self, to: &mut String) {
        let is_special = |byte: &u8| matches!(byte, b',' | b'"' | b'\n' | b'\r');
        let is_plain = !self.text.as_bytes().iter().fold(false, |any, byte| any | is_special(byte));
        for (at, cell) in self.cells().enumerate() {
            to.push_str(if at > 0 { "," } else { "" });
            // A blank line would be no row.
            let needs_quotes = (!is_plain && cell.as_bytes().iter().any(is_special))
                || (self.ends.len() == 2 && cell.is_empty());
            if needs_quotes { quote(cell, to) } else { to.push_str(cell) }
        }
        to.push('\n');
    }
}
