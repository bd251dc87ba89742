//! Combines files into one table: matches their columns, scans their cells, and infers the layout.

use std::collections::HashSet;
use std::sync::Arc;

use crate::columns::ColumnProfile;
use crate::head::NO_SEPARATOR;
use crate::layout::{ColumnType, TableLayout};
use crate::matching::match_columns;
use crate::notes::NoteCollector;
use crate::options::ReadOptions;
use crate::part::TablePart;
use crate::shared_scan::{DistributedScan, ScanPeers, SharedScan};
use crate::source::{TableFormat, TableSource};
use crate::tally::Tally;
use crate::{excerpt, tail};

/// How much `open_sampled` reads.
const SAMPLE_BYTES: usize = 1 << 19;

/// A set of files with an inferred layout.
#[derive(Clone)]
pub struct Table {
    /// The columns and how they are parsed.
    pub layout: TableLayout,
    /// Describes anything guessed or skipped. Callers must show these to the user.
    pub notes: Vec<String>,
    /// The files that have cells.
    pub parts: Vec<TablePart>,
    /// Whether inference saw every row, rather than a sample.
    pub is_fully_scanned: bool,
}

impl Table {
    /// Infers the layout from all rows.
    ///
    /// # Errors
    /// Fails if a file is not a table, the files disagree, or cells do not fit a declared type or
    /// the model.
    pub fn open(sources: Vec<TableSource>, options: &ReadOptions) -> Result<Self, String> {
        Self::new(sources, options, usize::MAX, None)
    }

    /// Infers the layout from the first rows. If a later row does not fit, [`Table::open`] gives
    /// the precise reason.
    ///
    /// # Errors
    /// As for `open`.
    pub fn open_sampled(sources: Vec<TableSource>, options: &ReadOptions) -> Result<Self, String> {
        let sampled = Self::new(sources.clone(), options, SAMPLE_BYTES, None);
        // Later rows may resolve a blank or mixed column.
        let is_conclusive = |table: &Self| {
            table.is_fully_scanned
                || table.parts.iter().all(|it| it.format == TableFormat::Parquet)
                || table.layout.columns.iter().all(|it| it.majority_type.is_none() && !it.is_blank)
        };
        sampled.ok().filter(is_conclusive).map_or_else(|| Self::open(sources, options), Ok)
    }

    /// Opens this process's share of a file. Every peer must call this with the same options, which
    /// must not have a `limit`.
    ///
    /// All peers get `None` if the file cannot be sliced, or any slice cannot be parsed.
    /// [`Table::open`] then reads the file, or reports what is wrong with it.
    ///
    /// # Errors
    /// As for `open`. Also fails if the exchange does.
    pub fn open_share(
        source: TableSource,
        options: &ReadOptions,
        peers: &dyn ScanPeers,
    ) -> Result<Option<Self>, String> {
        let scan = SharedScan::new(peers);
        let result = Self::new(vec![source], options, usize::MAX, Some(&scan));
        if scan.is_abandoned() { Ok(None) } else { result.map(Some) }
    }

    pub(crate) fn new(
        sources: Vec<TableSource>,
        options: &ReadOptions,
        mut byte_budget: usize,
        shared_scan: Option<&dyn DistributedScan>,
    ) -> Result<Self, String> {
        options.validate()?;
        let options = Arc::new(options.with_model_defaults());
        let is_sample = byte_budget < usize::MAX;
        let mut notes = NoteCollector::new(sources.len());
        let mut parts = Vec::<TablePart>::new();
        for source in sources {
            let previous_header =
                parts.first().map(|first_part| first_part.header.as_deref().unwrap_or_default());
            let name = source.name.clone();
            let mut part_notes = Vec::new();
            let part = TablePart::open(
                source,
                &options,
                previous_header,
                is_sample || shared_scan.is_some(),
                b'"',
                &mut part_notes,
            );
            parts.extend(
                Some(part.map_err(|error| format!("{name} {error}"))?).filter(|it| it.width > 0),
            );
            notes.add_for_file(&name, part_notes);
        }

        if let Some(shared_scan) = shared_scan {
            parts = shared_scan.select_parts(parts)?;
        }

        let column_hints = match_columns(&mut parts, &options, &mut notes)?;
        let expected_types = Vec::from_iter(column_hints.iter().map(|it| it.expected_type));
        let mut tallies = Vec::new();
        let mut limit = options.limit.unwrap_or(u64::MAX);
        for part in &mut parts {
            let mut part_notes = Vec::new();
            if is_sample && byte_budget > 0 && part.format == TableFormat::Parquet {
                part.load_sample()?;
            }
            let tally =
                scan_part(part, &expected_types, limit, byte_budget, shared_scan, &mut part_notes)?;
            notes.add_for_file(&part.name, part_notes);
            limit -= if options.limit.is_some() { tally.rows.min(limit) } else { 0 };
            byte_budget -= if is_sample { tally.bytes.min(byte_budget) } else { 0 };
            tallies.push(tally);
        }

        let counts = |column_index: usize| {
            Vec::from_iter(
                parts.iter().zip(&tallies).map(|(part, it)| (part, &it.columns[column_index])),
            )
        };
        let profiles =
            Vec::from_iter(column_hints.iter().enumerate().map(|(column_index, hints)| {
                ColumnProfile::new(hints, &counts(column_index), &options)
            }));
        let table_styles = Vec::from_iter(HashSet::<(u32, usize)>::from_iter(
            profiles.iter().flat_map(ColumnProfile::unambiguous_styles),
        ));

        let mut columns = Vec::new();
        let mut rules = Vec::new();
        let mut retained_columns = Vec::new();
        let header = parts.iter().find_map(|part| part.header.as_ref());
        for (column_index, profile) in profiles.iter().enumerate() {
            let name = excerpt(&column_hints[column_index].name);
            let mut column_notes = Vec::new();
            let (mut column, rule) = profile
                .infer_column(&parts, &table_styles, &mut column_notes)
                .map_err(|it| format!("column `{name}`: {it}"))?;

            let is_unnamed = column_hints[column_index].model_column.is_none()
                && column.name == format!("_c{column_index}")
                && header.is_none_or(|it| it.get(column_index) != Some(&column.name));
            // Spreadsheets leave empty columns around a table, and some programs end each line with a separator.
            let is_padding = is_unnamed
                && column.is_blank
                && column_index + column_hints.len() > 1
                && (header.is_some() || column_index + 1 == column_hints.len());
            // `__index_level_N__` is pandas' name for an unnamed index, which is dropped.
            if !is_padding && !column.name.starts_with("__index_level_") {
                column.is_index = column_index == 0
                    && header.is_some()
                    && (is_unnamed || column.name == "Unnamed: 0");
                column_notes.extend(
                    (is_unnamed && header.is_some() && options.model.is_none())
                        .then(|| format!("it is column {}, which has no name", column_index + 1)),
                );
                column_notes.into_iter().for_each(|note| notes.add_for_column(&name, note));
                columns.push(column);
                rules.push(rule);
                retained_columns.push(column_index);
            }
        }

        let styles = Vec::from_iter(profiles.into_iter().map(|it| it.styles));
        let first_separator = parts.first().map_or(b',', |part| part.separator);
        let has_decimal_commas = columns.iter().any(|it| it.decimal == Some(','));
        let separator = if first_separator == NO_SEPARATOR {
            if has_decimal_commas { ';' } else { ',' }
        } else {
            first_separator.into()
        };
        let layout = TableLayout {
            separator,
            has_header: header.is_some(),
            missing_markers: options.missing_markers.clone(),
            columns,
        };

        let rules = Arc::new(rules);
        for (part_index, part) in parts.iter_mut().enumerate() {
            part.column_sources = retained_columns
                .iter()
                .map(|column_index| part.column_sources[*column_index].clone())
                .collect();
            part.styles = retained_columns
                .iter()
                .map(|column_index| styles[*column_index][part_index])
                .collect();
            part.rules = rules.clone();
            part.is_normalized =
                part.is_already_normalized(&tallies[part_index], &retained_columns);
        }

        Ok(Self {
            layout,
            notes: notes.finish(),
            is_fully_scanned: parts.iter().all(|part| part.is_fully_scanned),
            parts,
        })
    }
}

/// Tallies a file's cells, excluding lines that turn out not to be data rows.
fn scan_part(
    part: &mut TablePart,
    expected_types: &[Option<ColumnType>],
    limit: u64,
    byte_budget: usize,
    shared_scan: Option<&dyn DistributedScan>,
    notes: &mut Vec<String>,
) -> Result<Tally, String> {
    let scan = |part: &mut TablePart| match shared_scan {
        Some(shared_scan) => shared_scan.tally(part, expected_types),
        None => Tally::scan(part, expected_types, limit, byte_budget),
    };

    let mut tally = scan(part);
    // Most tab-separated files do not use quoting, so retry with quotes as ordinary characters.
    if part.separator == b'\t'
        && tally
            .as_ref()
            .map_or_else(|it| it.contains("quote"), |it| it.runaway_quote_line.is_some())
    {
        part.quote = b'\n';
        notes.push("a quote is not closed in its line, so all quotes are read as text".into());
        tally = scan(part);
    }

    let mut tally = tally?;
    notes.extend(tally.runaway_quote_line.map(|line| {
        format!("a quote in line {line} merges several lines that look like rows into one cell")
    }));
    notes.extend(
        tally
            .encoding
            .as_ref()
            .filter(|_| part.options.encoding.is_none())
            .map(|it| format!("the text is not UTF-8, and is converted from {it}")),
    );
    notes.extend(
        tally
            .repeated_headers
            .first()
            .map(|line| format!("line {line} is skipped: it contains the header again")),
    );

    part.skipped_lines = tally.repeated_headers.iter().map(|line| *line..line + 1).collect();
    if tally.is_complete && tally.rows < limit {
        let end = tail::find_data_end(
            part,
            &tally.tail_rows,
            tally.trailing_empty_lines,
            shared_scan,
            notes,
        )?;
        part.skipped_lines.retain(|skipped_range| end.is_none_or(|end| skipped_range.end <= end));
        part.skipped_lines.extend(end.map(|end| end..u64::MAX));
    }
    if !part.skipped_lines.is_empty() {
        tally = scan(part)?;
    }

    part.is_transcoded = tally.encoding.is_some();
    part.is_fully_scanned = tally.is_complete || (byte_budget == usize::MAX);
    Ok(tally)
}
