//! Reads tables with one scalar per column, in any format that `table_reader` supports. `table_reader` detects
//! the file's dialect; this module routes each cell to the label, a number or a category.
//!
//! A column's *slot* is its index among the numeric columns or among the categorical columns.

use std::collections::HashSet;
use std::ops::Range;

use data::excerpt;
use table_reader::split::{CellParser, DelimiterScanner, parse_short_integers};
use table_reader::{
    ColumnSource, ColumnType, RowBlock, Table, TableFormat, TablePart, TableSource,
};

use super::parse_in_parallel;
use crate::cell::{NumericCell, parse_decimal, parse_short_integer};
use crate::chunk::{ChunkBuilder, ParsedChunk};
use crate::collector::RowCollector;
use crate::columns::{CellRole, ColumnKind, find_label_column};
use crate::inputs::InputSchema;
use crate::options::parse_column_list;
use crate::plan::{ParsePlan, ReadPurpose};

/// Reads the rows of `sources` into the collector. Errors include the file name.
pub(crate) fn read(
    sources: Vec<TableSource>,
    plan: &mut ParsePlan<'_>,
    collector: &mut RowCollector,
) -> Result<(), String> {
    let mut options = table_reader::ReadOptions {
        header_names: plan.label_names(),
        ..plan.reader_options.clone()
    };
    let schema = plan.columns.is_some().then(|| plan.input_schema()).transpose()?;
    match &schema {
        Some(schema) => options.model = Some(schema.inputs.clone()),
        None => declare_string_columns(&sources, plan, &mut options)?,
    }

    options.is_request = plan.purpose == ReadPurpose::Request;
    // Outside requests, malformed rows are reported and skipped.
    options.drops_invalid_cells = !options.is_request;
    options.merges_spellings = schema.is_none();
    options.continues_table = schema.is_some() && plan.is_training();
    // The content type's `exact` parameter turns off format inference, so sampling one row
    // suffices. Every cell is still validated below.
    options.limit = (options.is_exact && options.is_request).then_some(1);

    let names: Vec<String> = sources.iter().map(|source| source.name.clone()).collect();
    let table = open_table(sources, &options, plan.needs_full_scan || options.is_request)?;
    if table.parts.is_empty() || table.layout.columns.is_empty() {
        names
            .into_iter()
            .for_each(|name| collector.findings.record_skipped_file("holds no rows", name));
        return Ok(());
    }

    // The reader does not guess if the first row has the label's or another listed column's name.
    let is_header_in_doubt = !options.is_request
        && table.notes.iter().any(|note| note.ends_with("although all cells are strings"));
    let doubtful_part = table.parts.iter().find(|it| is_header_in_doubt && it.is_header_guessed);

    let roles = match &schema {
        Some(schema) => roles_from_schema(&table, schema, plan),
        None => plan.init_from_table(&table),
    };
    let hint = match doubtful_part {
        Some(_) => "; if the first row is a record, add `; header=absent` to the content type",
        None => "",
    };
    let roles = roles.map_err(|message| format!("{}: {message}{hint}", table.parts[0].name))?;
    collector.is_inferred_category = plan.inferred_category_flags();
    if let Some(schema) = schema.as_ref().filter(|_| plan.is_training() && plan.layout.is_some()) {
        warn_of_new_columns(&table, schema, collector);
    }

    // `table_reader` notes that it reads mixed-type columns as strings. This module uses their
    // majority type and reports the invalid cells, so drop these notes.
    let mixed_columns = table.layout.columns.iter().filter(|column| column.majority_type.is_some());
    let suppressed_notes: Vec<String> =
        mixed_columns.map(|column| format!("it is text: {}", column.text_reason)).collect();
    let notes =
        table.notes.iter().filter(|note| !suppressed_notes.iter().any(|it| note.ends_with(it)));
    notes.for_each(|note| collector.findings.note(note));

    let plan = &*plan;
    let rows_before_table = collector.rows_seen;
    for name in names.into_iter().filter(|name| table.parts.iter().all(|it| it.name != *name)) {
        collector.findings.record_skipped_file("holds no rows", name);
    }

    for part in &table.parts {
        let mut parser = BlockParser::new(&table, part, &roles);
        let rows_before = collector.rows_seen;
        collector.start_file(
            &part.name,
            if part.format == TableFormat::Csv { "line" } else { "row" },
            0,
        );
        collector.is_layout_tentative = !table.is_fully_scanned;
        let requested_types = parser.select_column_types(plan);
        part.with_blocks(&requested_types, |blocks| {
            parse_in_parallel(blocks, plan, collector, |it| parser.parse(it, plan))
        })?;
        collector.is_layout_tentative = false;
        // A table without further rows is refused as empty instead.
        if let Some(doubtful_part) = doubtful_part
            && collector.rows_seen > rows_before_table
        {
            return Err(format!(
                "{}: all cells are strings, so its first row could be a record or a header: add \
                 `; header=present` or `; header=absent` to the channel's content type, or name \
                 the label column",
                doubtful_part.name
            ));
        }
        collector.finish_file(rows_before);
    }
    Ok(())
}

/// Warns of training columns that were absent from the rows that determined the schema.
fn warn_of_new_columns(table: &Table, schema: &InputSchema, collector: &mut RowCollector) {
    let known_names: HashSet<_> = schema.inputs.layout.columns.iter().map(|it| &it.name).collect();
    for column in table.layout.columns.iter().filter(|it| !known_names.contains(&it.name)) {
        collector.findings.warn(format!(
            "column `{}` is not used, because the first rows lack it",
            excerpt(&column.name)
        ));
    }
}

/// Reads a request that contains only plain numbers, known categories and commas. Returns `false`
/// for any other request. This fast path skips format detection, because inference latency matters.
pub(crate) fn try_read_plain_csv(
    body: &[u8],
    plan: &ParsePlan<'_>,
    collector: &mut RowCollector,
) -> Result<bool, String> {
    let first_line = body.split(|byte| *byte == b'\n').next().unwrap_or_default().trim_ascii_end();
    let width = first_line.iter().filter(|byte| **byte == b',').count() + 1;
    let is_eligible = width > 1
        && first_line.last() != Some(&b',')
        // This may be the header of a data frame with numbered columns.
        && !first_line.starts_with(b"0,1,2")
        && plan.accepts_plain_csv();
    let Some(Ok(roles)) = is_eligible.then(|| plan.roles_by_position(width, plan.label_size))
    else {
        return Ok(false);
    };

    let is_plain = |byte: &u8| byte.is_ascii_digit() | matches!(byte, b',' | b'.' | b'-' | b'\n');
    let has_only_numbers =
        plan.categories.is_empty() && body.iter().fold(true, |all, byte| all & is_plain(byte));
    if !(has_only_numbers
        || str::from_utf8(body).is_ok_and(|text| matches_training_values(text, &roles, plan)))
    {
        return Ok(false);
    }

    let spec_for_role = |role| CellSpec {
        role,
        is_text: matches!(role, CellRole::Category(_)),
        ..CellSpec::default()
    };
    let cell_specs = roles.into_iter().map(spec_for_role).collect();
    let parser = BlockParser {
        part: None,
        cell_specs,
        constant_columns: Vec::new(),
        binary_columns: Vec::new(),
        is_layout_certain: true,
    };
    collector.start_file("request", "line", 0);
    let block = RowBlock { text: [body, b"\n"].concat(), line: 1, numbers: Vec::new() };
    collector.add_chunk(plan, parser.parse(&block, plan)).map(|()| true)
}

/// Returns whether every cell is valid for its training column. Each line must also contain a
/// number, which shows that it is not a header.
fn matches_training_values(text: &str, roles: &[CellRole], plan: &ParsePlan<'_>) -> bool {
    let is_valid_cell = |(cell, role): (&str, &CellRole)| match role {
        _ if cell.is_empty() => true,
        CellRole::Number(_) => parse_decimal(cell.as_bytes(), cell.len()).is_some(),
        CellRole::Category(slot) => {
            plan.categories.get(*slot as usize).is_some_and(|it| it.contains_exact(cell))
        }
        _ => cell.bytes().all(|byte| byte.is_ascii_alphanumeric() || b".-_".contains(&byte)),
    };
    let is_number =
        |(cell, role): (&str, &CellRole)| matches!(role, CellRole::Number(_)) && !cell.is_empty();
    !text.contains('"')
        && text.lines().all(|line| {
            let cells = || line.split(',').zip(roles);
            let commas = line.bytes().filter(|byte| *byte == b',').count();
            commas + 1 == roles.len() && cells().any(is_number) && cells().all(is_valid_cell)
        })
}

fn open_table(
    sources: Vec<TableSource>,
    options: &table_reader::ReadOptions,
    scan_all_rows: bool,
) -> Result<Table, String> {
    // A sample of the first rows can mislead. Later rows may use another unit (such as a currency),
    // or have values in a trailing column that looked empty.
    let is_layout_reliable = |table: &Table| {
        let columns = &table.layout.columns;
        let is_padded = |it: &TablePart| it.format == TableFormat::Csv && it.width > columns.len();
        table.is_fully_scanned
            || !(columns.iter().any(|it| it.unit.is_some()) || table.parts.iter().any(is_padded))
    };

    let sampled_table =
        (!scan_all_rows).then(|| Table::open_sampled(sources.clone(), options)).transpose()?;
    sampled_table.filter(is_layout_reliable).map_or_else(|| Table::open(sources, options), Ok)
}

/// Forces categorical and ignored columns to be read as strings, so that `007` and `7` stay
/// distinct and ignored cells never cause errors.
fn declare_string_columns(
    sources: &[TableSource],
    plan: &ParsePlan<'_>,
    options: &mut table_reader::ReadOptions,
) -> Result<(), String> {
    let listed_columns = [&plan.options.categorical_columns, &plan.options.ignored_columns];
    let listed_columns: Vec<String> =
        listed_columns.into_iter().flat_map(|list| parse_column_list(list)).collect();
    if listed_columns.is_empty() {
        return Ok(());
    }

    options.header_names.extend(listed_columns.iter().cloned());
    let sample_options = table_reader::ReadOptions { limit: Some(100), ..options.clone() };
    let sampled_table = Table::open(sources.to_vec(), &sample_options)?;
    let columns = crate::columns::ColumnSchema::from_table(&sampled_table);
    for index in listed_columns.iter().filter_map(|name| columns.find_column("", name).ok()) {
        options.types.insert(sampled_table.layout.columns[index].name.clone(), ColumnType::Text);
    }
    Ok(())
}

/// Returns the column roles of a table that was read with the training schema.
fn roles_from_schema(
    table: &Table,
    schema: &InputSchema,
    plan: &ParsePlan<'_>,
) -> Result<Vec<CellRole>, String> {
    let columns = &table.layout.columns;
    let training_layout = &schema.inputs.layout;
    let json_parts = table
        .parts
        .iter()
        .filter(|part| part.format == TableFormat::Json && !training_layout.has_header);
    if let Some(names) = json_parts.filter_map(|part| part.header.as_ref()).next() {
        return Err(format!(
            "has the fields {}, but the training data had no column names: write `{{\"features\": [1, 2, …]}}`",
            crate::columns::format_name_list(names)
        ));
    }

    let mut roles = schema.roles_of(columns.iter().map(|column| column.name.as_str()));
    let has_unit = |(column, role): &(&table_reader::Column, &CellRole)| {
        plan.is_legacy_model && column.unit.is_some() && matches!(role, CellRole::Number(_))
    };
    if let Some((column, _)) = columns.iter().zip(&roles).find(has_unit) {
        return Err(format!(
            "column `{}` has amounts, which a model from an earlier release cannot read: write \
             numbers as in 1234.5, or retrain it",
            excerpt(&column.name)
        ));
    }

    // In anomaly detection, only the `test` channel has labels.
    let names: Vec<&str> = columns.iter().map(|column| column.name.as_str()).collect();
    let label =
        find_label_column(&names, plan.target).filter(|index| roles[*index] == CellRole::Skip);
    if let Some(index) = label
        .filter(|_| plan.count_columns(ColumnKind::Label) == 0 && !roles.contains(&CellRole::Label))
    {
        roles[index] = CellRole::Label;
    }
    Ok(roles)
}

/// Returns whether `text` starts with a 0 followed by a digit, as identifiers such as `007` do.
#[inline(always)]
fn has_leading_zero(text: &[u8]) -> bool {
    text.first_chunk().is_some_and(|[first, next]| (*first == b'0') & next.is_ascii_digit())
}

/// Parses the first `length` bytes if they are a short number that needs no normalization.
#[inline(always)]
fn parse_plain_number(text: &[u8], length: usize, has_custom_decimals: bool) -> Option<f32> {
    if (length > 2) & has_leading_zero(text) {
        return None;
    }
    match text.first_chunk().and_then(|bytes| parse_short_integer(*bytes, length)) {
        None if !(has_custom_decimals && text[..length].contains(&b'.')) => {
            parse_decimal(text, length)
        }
        parsed => parsed,
    }
}

/// How to parse the cell at one position of each row.
#[derive(Clone, Copy, Default)]
struct CellSpec {
    role: CellRole,
    /// The column index in the table.
    column: usize,
    /// Whether `.` may not be the decimal mark in this column. If so, cells that contain it must be
    /// normalized.
    has_custom_decimals: bool,
    /// Whether the column holds strings, where `1.0` differs from `1` and `NA` is not a missing
    /// value.
    is_text: bool,
    /// Whether the column holds only numbers.
    is_numeric: bool,
}

/// Parses the blocks of one file.
struct BlockParser<'a> {
    /// `None` on the plain CSV fast path.
    part: Option<&'a TablePart>,
    /// The spec for each cell of a row.
    cell_specs: Vec<CellSpec>,
    /// Partition columns and absent columns, with their fixed values.
    constant_columns: Vec<(CellSpec, &'a str)>,
    /// The spec for each column that a block delivers as binary numbers.
    binary_columns: Vec<CellSpec>,
    /// Whether the column types are final, rather than inferred from the first rows only.
    is_layout_certain: bool,
}

impl<'a> BlockParser<'a> {
    fn new(table: &Table, part: &'a TablePart, roles: &[CellRole]) -> Self {
        let mut cell_specs = vec![CellSpec::default(); part.width];
        let mut constant_columns = Vec::new();
        for (column, (cell_source, role)) in part.column_sources.iter().zip(roles).enumerate() {
            let mut normalized = String::new();
            let column_layout = &table.layout.columns[column];
            let has_custom_decimals =
                part.normalize_cell(column, "1.250", true, &mut normalized).is_err()
                    || normalized != "1.250";
            let is_text =
                column_layout.majority_type.unwrap_or(column_layout.kind) == ColumnType::Text;
            let is_numeric = matches!(column_layout.kind, ColumnType::Integer | ColumnType::Number);
            let spec = CellSpec { role: *role, column, has_custom_decimals, is_text, is_numeric };

            match cell_source {
                ColumnSource::Cell(index) => cell_specs[*index] = spec,
                ColumnSource::Partition(text) => constant_columns.push((spec, text.as_str())),
                ColumnSource::Absent => constant_columns.push((spec, "")),
            }
        }
        Self {
            part: Some(part),
            cell_specs,
            constant_columns,
            binary_columns: Vec::new(),
            is_layout_certain: table.is_fully_scanned,
        }
    }

    /// Returns the type to request for each cell. Numbers that the file stores in binary are read
    /// directly, without formatting.
    fn select_column_types(&mut self, plan: &ParsePlan<'_>) -> Vec<Option<ColumnType>> {
        let requested_type = |spec: &mut CellSpec| match spec.role {
            CellRole::Skip => None,
            CellRole::Label if plan.purpose == ReadPurpose::Request => None,
            CellRole::Label if plan.has_classes() => Some(ColumnType::Text),
            CellRole::Number(_) | CellRole::Label
                if self.part.is_some_and(|part| part.stores_numbers(spec.column)) =>
            {
                self.binary_columns.push(std::mem::take(spec));
                Some(ColumnType::Number)
            }
            _ => Some(ColumnType::Text),
        };
        self.cell_specs.iter_mut().map(requested_type).collect()
    }

    /// Finds the longest run of at least 16 cells that fill consecutive numeric slots, ignoring the
    /// row's first cell. Returns the run's starting cell index and its slots. The index is
    /// `usize::MAX` if there is no such run.
    fn longest_numeric_run(&self) -> (usize, Range<usize>) {
        let is_consecutive = |a: &CellSpec, b: &CellSpec| matches!((a.role, b.role), (CellRole::Number(a), CellRole::Number(b)) if a + 1 == b);
        let run = self.cell_specs[1..].chunk_by(is_consecutive).max_by_key(|run| run.len());
        match run.filter(|run| run.len() >= 16) {
            Some(run @ [CellSpec { role: role @ CellRole::Number(slot), .. }, ..]) => {
                let index =
                    self.cell_specs.iter().position(|it| it.role == *role).expect("one of them");
                (index, *slot as usize..*slot as usize + run.len())
            }
            _ => (usize::MAX, 0..0),
        }
    }

    #[inline(always)]
    fn parse_cell(
        &self,
        spec: CellSpec,
        cell: &[u8],
        is_quoted: bool,
        chunk: &mut ChunkBuilder<'_>,
    ) {
        match spec.role {
            CellRole::Skip => {}
            CellRole::Label if chunk.plan.purpose == ReadPurpose::Request => {}
            CellRole::Category(_) | CellRole::Label
                if spec.is_text && chunk.try_set_known_category(spec.role, cell) => {}
            _ if Self::try_parse_plain_cell(spec, cell.trim_ascii(), chunk) => {}
            _ => self.normalize_and_parse_cell(spec, cell, is_quoted, chunk),
        }
    }

    /// Stores the cell if it is a number that normalization would not change. Returns whether it
    /// was stored.
    fn try_parse_plain_cell(spec: CellSpec, cell: &[u8], chunk: &mut ChunkBuilder<'_>) -> bool {
        let is_short = || parse_decimal(cell, cell.len()).is_some();
        match spec.role {
            _ if has_leading_zero(cell) || (spec.has_custom_decimals && cell.contains(&b'.')) => {
                return false;
            }
            CellRole::Number(_) if cell.is_empty() => chunk.set_number(spec.role, f32::NAN),
            CellRole::Number(slot) => match NumericCell::parse(cell) {
                NumericCell::Number(value)
                    if (!spec.has_custom_decimals && cell.contains(&b'.')) || is_short() =>
                {
                    chunk.values[slot as usize] = value;
                }
                _ => return false,
            },
            _ if spec.is_numeric && !cell.starts_with(b"-0") && is_short() => {
                chunk.set_cell(spec.role, cell)
            }
            _ => return false,
        }
        true
    }

    fn normalize_and_parse_cell(
        &self,
        spec: CellSpec,
        cell: &[u8],
        is_quoted: bool,
        chunk: &mut ChunkBuilder<'_>,
    ) {
        let Ok(text) = str::from_utf8(cell) else {
            return chunk
                .reject_row(|| "is not UTF-8, unlike the rest: save the file as UTF-8".into());
        };
        let part = match self.part {
            Some(part) => part,
            None if spec.is_text => return chunk.set_new_category(spec.role, cell, text),
            None => return chunk.set_cell(spec.role, cell),
        };

        let mut normalized = std::mem::take(&mut chunk.scratch);
        normalized.clear();
        let is_number = match spec.role {
            CellRole::Label => !chunk.plan.has_classes(),
            role => matches!(role, CellRole::Number(_)),
        };
        let has_unit = || {
            let is_unit_char = |it: char| !(it.is_ascii_digit() || ".,+-eE \r".contains(it));
            text.contains(is_unit_char) && text.contains(|it: char| it.is_ascii_digit())
        };

        match part.normalize_cell(spec.column, text, is_quoted, &mut normalized) {
            // Only a full scan can check that the column has a single unit. Rejecting a row while
            // the layout is uncertain makes the caller retry with one.
            Ok(())
                if !self.is_layout_certain && is_number && !normalized.is_empty() && has_unit() =>
            {
                chunk.reject_row(String::new);
            }
            Ok(()) if spec.is_text && !is_number => {
                chunk.set_new_category(spec.role, cell, &normalized)
            }
            Ok(()) => chunk.set_cell(spec.role, normalized.as_bytes()),
            Err(_) if self.is_layout_certain && !is_number => chunk.set_cell(spec.role, cell),
            Err(_) if spec.role == CellRole::Label && !chunk.plan.needs_label() => {
                chunk.set_label(cell)
            }
            Err(reason) => {
                let advice = chunk.non_numeric_hint();
                chunk
                    .reject_row(|| reason + if spec.role == CellRole::Label { "" } else { advice });
            }
        }
        chunk.scratch = normalized;
    }

    fn parse(&self, block: &RowBlock, plan: &ParsePlan<'_>) -> ParsedChunk {
        ops::vectorized!(self.parse_rows(block, plan))
    }

    #[inline(always)]
    fn parse_rows(&self, block: &RowBlock, plan: &ParsePlan<'_>) -> ParsedChunk {
        let text = &block.text[..];
        let mut line = block.line;
        let mut row = 0;
        let mut chunk = ChunkBuilder::new(plan);
        let width = self.cell_specs.len();
        chunk.start_cell_row();
        let (separator, quote, min_cells, format) = match self.part {
            Some(part) => (part.separator, part.quote, part.min_width, part.format),
            None => (b',', b'"', width, TableFormat::Csv),
        };
        let mut cells = CellParser::new(text, separator, quote);
        let mut ends = DelimiterScanner::new(text, separator);
        let blank_line_is_row =
            width == 1 || matches!(format, TableFormat::Json | TableFormat::Parquet);
        let is_blank = |byte: &&u8| **byte == separator || b" \r\t\"".contains(byte);
        let mut start = 0;
        let (run_start, run) = self.longest_numeric_run();

        while start < text.len() {
            let blanks = &text[start..start + text[start..].iter().take_while(is_blank).count()];
            if text[start + blanks.len()] == b'\n' {
                let has_cells = blanks.contains(&separator);
                if width == 1 && format == TableFormat::Csv && !blanks.contains(&b'"') {
                    chunk.parsed.notes.push(("a blank line is read as a missing value", line));
                }
                // In a request, a row of empty cells still needs a prediction.
                if !(blank_line_is_row || (has_cells && plan.purpose == ReadPurpose::Request)) {
                    let note = ("rows with only empty cells are skipped", line);
                    chunk.parsed.notes.extend(has_cells.then_some(note));
                    start = start + blanks.len() + 1;
                    line += 1;
                    ends.seek(start);
                    continue;
                }
            }

            let mut column = 0;
            let mut has_extra_cells = false;
            loop {
                if column == run_start {
                    let values = &mut chunk.values[run.clone()];
                    column += parse_short_integers(text, &mut start, separator, values);
                    ends.seek(start);
                }
                let mut end = ends.next();
                let spec = self.cell_specs.get(column);
                let rest = &text[start..];
                let length = end - start;
                match spec {
                    Some(CellSpec { role: CellRole::Skip, .. }) if length == 0 => {}
                    Some(CellSpec {
                        role: CellRole::Number(slot), has_custom_decimals, ..
                    }) if let Some(value) =
                        parse_plain_number(rest, length, *has_custom_decimals) =>
                    {
                        chunk.values[*slot as usize] = value;
                    }
                    _ => {
                        let Some((cell, cell_end)) = cells.parse_cell(start, end) else {
                            chunk.reject_file(line, "a quote is not closed".into());
                            return chunk.finish(0);
                        };
                        match spec {
                            Some(spec) => {
                                self.parse_cell(*spec, cell, text[start] == quote, &mut chunk)
                            }
                            None => has_extra_cells |= !cell.trim_ascii().is_empty(),
                        }
                        if cell_end != end {
                            end = cell_end;
                            ends.seek(end + 1);
                        }
                    }
                }
                start = end + 1;
                column += 1;
                if text[end] == b'\n' {
                    break;
                }
            }

            let missing_cells = self.cell_specs.iter().skip(column).map(|spec| (spec, ""));
            for (spec, text) in
                missing_cells.chain(self.constant_columns.iter().map(|(spec, text)| (spec, *text)))
            {
                self.parse_cell(*spec, text.as_bytes(), false, &mut chunk);
            }
            for (spec, values) in self.binary_columns.iter().zip(&block.numbers) {
                match values[row] {
                    // Let the string parser decide what such a large number means.
                    huge if huge.abs() > i64::MAX as f64 => {
                        self.normalize_and_parse_cell(
                            *spec,
                            format!("{huge:?}").as_bytes(),
                            false,
                            &mut chunk,
                        );
                    }
                    value => chunk.set_number(spec.role, value as f32),
                }
            }

            if column < min_cells || has_extra_cells {
                chunk.override_row_error(table_reader::describe_wrong_width(column, width));
            }
            chunk.finish_row(line);
            line = line + 1 + std::mem::take(&mut cells.line_breaks);
            row += 1;
        }
        // Row positions are absolute line numbers here, so the collector's offset must not advance.
        chunk.finish(0)
    }
}
