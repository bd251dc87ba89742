//! Reads a transform's input file as a table. Yields each row as CSV for the output, and as
//! normalized cells for a model with a layout (a description of its columns).

use api::spec::transform::{BatchConfig, CsvHeaderMode};
use table_reader::{
    Column, ColumnSource, ColumnType, ModelInputs, ReadOptions, Row, ScanPeers, Table, TablePart,
    TableSource,
};

use super::table::{ColumnSelector, quote_cell};

/// The number of rows used to detect the separator and the header.
const SAMPLE_ROWS: u64 = 200;

/// An open table.
pub(super) struct TableReader {
    table: Table,
    /// The header, comma-separated.
    pub(super) header_row: Option<String>,
    /// For a model with a layout: the indices of the columns to send, and the header to send if the
    /// model uses column names.
    pub(super) model_columns: Option<(Vec<usize>, Option<String>)>,
    /// Describes anything guessed or skipped.
    pub(super) notes: Vec<String>,
}

fn join_cells<'a>(cells: impl Iterator<Item = &'a str>) -> String {
    cells.map(quote_cell).collect::<Vec<_>>().join(",")
}

/// Reads the first rows as text. `names` are column names that identify a header.
fn read_sample(
    source: &TableSource,
    names: Vec<String>,
    options: &ReadOptions,
) -> Result<Table, String> {
    // Parquet's schema suffices, and its first rows would cost a page of every column.
    let is_parquet =
        source.open().is_ok_and(|(_, magic, _)| table_reader::parquet::has_signature(&magic));
    let options = ReadOptions {
        header_names: names,
        limit: Some(if is_parquet { 0 } else { SAMPLE_ROWS }),
        default_type: Some(ColumnType::Text),
        ..options.clone()
    };
    Table::open(vec![source.clone()], &options)
}

/// Returns whether a row has a cell that no header would have: a word for a missing value, or a
/// category that the model knows.
fn has_data_cell(row: &[String], model: Option<&ModelInputs>) -> bool {
    let columns = model.map_or(&[][..], |model| &model.layout.columns[..]);
    let is_category = |cell: &str| {
        columns.iter().filter_map(|it| it.categories.as_ref()).any(|it| it.find(cell).is_some())
    };
    row.iter().any(|cell| !cell.is_empty() && (table_reader::is_missing(cell) || is_category(cell)))
}

/// Returns a sample's header. Fails if that row could also be a record, because either mistake would
/// put every prediction next to the wrong row.
fn certain_header<'a>(
    sample: &'a TablePart,
    model: Option<&ModelInputs>,
) -> Result<Option<&'a [String]>, String> {
    match sample.header.as_deref() {
        Some(row) if sample.is_header_guessed && has_data_cell(row, model) => Ok(None),
        Some(_) if sample.is_header_guessed || sample.is_header_ambiguous => Err(format!(
            "{}: its first row could be a record or a header: pass `--header yes` or `--header no`, \
             or resume with `--set header=yes` or `no`",
            sample.name
        )),
        header => Ok(header),
    }
}

impl TableReader {
    /// Opens the table, scanning all rows. `model` describes the model's input columns, if known.
    pub(super) fn open(
        source: &TableSource,
        batch: &BatchConfig,
        model: Option<&ModelInputs>,
    ) -> Result<Self, String> {
        let options = Self::choose_options(source, batch, model)?;
        let table = Table::open(vec![source.clone()], &options)?;
        Ok(Self::new(table, &options))
    }

    /// Like `open`, but reads only this process's share. Returns `None` if the file cannot be shared.
    pub(super) fn open_share(
        source: &TableSource,
        batch: &BatchConfig,
        model: Option<&ModelInputs>,
        peers: &dyn ScanPeers,
    ) -> Result<Option<Self>, String> {
        let options = Self::choose_options(source, batch, model)?;
        let table = Table::open_share(source.clone(), &options, peers)?;
        Ok(table.map(|table| Self::new(table, &options)))
    }

    /// Returns the options for reading the table.
    fn choose_options(
        source: &TableSource,
        batch: &BatchConfig,
        model: Option<&ModelInputs>,
    ) -> Result<ReadOptions, String> {
        let header = batch.header.map(|header| header != CsvHeaderMode::No);
        let mut options =
            ReadOptions { is_request: true, is_file: true, header, ..ReadOptions::default() };
        options.apply_content_type(batch.content_type.as_deref().unwrap_or_default());
        let filter = batch.input_filter.as_ref();

        // Detect the separator and the header from a sample. With an input filter, the model's
        // layout is no guide to the file's width, because the model gets only some columns.
        if model.is_none() || filter.is_some() {
            let models_with_header = model.iter().filter(|it| it.layout.has_header);
            let names = models_with_header
                .flat_map(|it| &it.layout.columns)
                .map(|it| it.name.clone())
                .collect();
            let sample = read_sample(source, names, &options)?;
            if let Some(part) = sample.parts.first() {
                let names = certain_header(part, model)?;
                options.header = Some(names.is_some());
                options.separator = Some(char::from(part.separator).into());
                let names = names.map(|names| join_cells(names.iter().map(String::as_str)));
                let mut columns = ColumnSelector::new(filter, names.as_deref());
                let selected_columns = columns
                    .selected_indices(part.width)
                    .map_err(|it| format!("{}: {it}", source.name))?;
                options.selected_cells = selected_columns.map(<[usize]>::to_vec);
                // A model without a layout gets comma-separated files unconverted.
                options.default_type =
                    (model.is_none() && part.separator == b',').then_some(ColumnType::Text);
            }
        } else if options.header.is_none() {
            Self::check_first_row(source, &options, model)?;
        }

        options.model = model.cloned();
        Ok(options)
    }

    /// Fails if the model would get a first row that may be a header whose names it does not know.
    fn check_first_row(
        source: &TableSource,
        options: &ReadOptions,
        model: Option<&ModelInputs>,
    ) -> Result<(), String> {
        let sample = |options: ReadOptions| {
            // Errors are left to the full scan, which reports them with more context.
            read_sample(source, Vec::new(), &options).ok()?.parts.into_iter().next()
        };
        let with_model = sample(ReadOptions { model: model.cloned(), ..options.clone() });
        let Some(part) = with_model.filter(|it| it.header.is_none()) else { return Ok(()) };

        // With a model, the reader takes a doubtful row for data, and does not report the doubt.
        let separator = Some(char::from(part.separator).into());
        match sample(ReadOptions { separator, ..options.clone() }) {
            Some(part) if part.is_header_guessed => certain_header(&part, model).map(drop),
            _ => Ok(()),
        }
    }

    fn new(table: Table, options: &ReadOptions) -> Self {
        let model = options.model.as_ref();
        // Without a layout only decimal commas are converted, so other column notes do not apply.
        let is_relevant = |note: &&String| {
            model.is_some() || !note.starts_with("column ") || note.contains("decimal")
        };
        let notes: Vec<String> = table.notes.iter().filter(is_relevant).cloned().collect();

        let Some(part) = table.parts.first() else {
            return Self { table, header_row: None, model_columns: None, notes };
        };

        let columns = || table.layout.columns.iter().zip(&part.column_sources).enumerate();
        let partition_columns = columns()
            .filter(|(_, it)| model.is_some() && matches!(it.1, ColumnSource::Partition(_)));
        let header_row = part.header.as_ref().map(|header_row| {
            join_cells(
                header_row
                    .iter()
                    .chain(partition_columns.map(|(_, it)| &it.0.name))
                    .map(String::as_str),
            )
        });

        let model_columns = model.map(|model| {
            if !model.layout.has_header {
                let names =
                    model.required_columns.iter().map(|index| &model.layout.columns[*index].name);
                return (names.filter_map(|name| table.layout.column_index(name)).collect(), None);
            }

            let is_sent =
                |column_source: &ColumnSource| match (column_source, &options.selected_cells) {
                    (ColumnSource::Cell(index), Some(selected_columns)) => {
                        selected_columns.contains(index)
                    }
                    _ => true,
                };
            let sent_columns: Vec<usize> =
                columns().filter(|(_, it)| is_sent(it.1)).map(|it| it.0).collect();
            let names = join_cells(
                sent_columns.iter().map(|index| table.layout.columns[*index].name.as_str()),
            );
            (sent_columns, Some(names))
        });

        Self { table, header_row, model_columns, notes }
    }

    /// Calls `visit` with each row's line number, CSV text and normalized cells. Unless
    /// `needs_text`, the text is empty when there are normalized cells. Returns further notes.
    pub(super) fn for_each_row(
        &self,
        needs_text: bool,
        mut visit: impl FnMut(u64, &str, Option<String>) -> Result<(), String>,
    ) -> Result<Vec<String>, String> {
        let mut text = String::new();
        let summary = self.table.for_each_row(|row| {
            let cells: Vec<&str> = if self.model_columns.is_some() || row.part.separator != b',' {
                row.cells().collect()
            } else {
                Vec::new()
            };
            let normalized = self.model_columns.as_ref().map(|(sent_columns, _)| {
                let mut normalized = String::with_capacity(row.raw_line.len() + 2);
                for (position, index) in sent_columns.iter().enumerate() {
                    normalized
                        .extend([if position == 0 { "" } else { "," }, &quote_cell(cells[*index])]);
                }
                // A blank line would not count as a row.
                if normalized.is_empty() { "\"\"".into() } else { normalized }
            });

            text.clear();
            if needs_text || normalized.is_none() {
                self.write_as_csv(row, &cells, &mut text)?;
            }
            visit(row.line, &text, normalized)
        })?;
        Ok(summary.notes)
    }

    /// Writes a row verbatim, except for using comma separators and decimal points.
    fn write_as_csv(
        &self,
        row: &Row<'_>,
        normalized_cells: &[&str],
        output: &mut String,
    ) -> Result<(), String> {
        let column_sources = &row.part.column_sources;
        let columns = &self.table.layout.columns;
        // Copy a comma-separated line as it is, unless it has a backslash before a quote. Only the
        // table reader knows whether that is an escape.
        if row.part.separator == b','
            && row.part.format == table_reader::TableFormat::Csv
            && !row.raw_line.contains("\\\"")
        {
            // Pad or cut the row to the table's width. Any extra cells are empty, so nothing is
            // lost.
            let cells = super::table::cells(row.raw_line).chain(std::iter::repeat(""));
            match super::table::cell_count(row.raw_line) == row.part.width {
                true => output.push_str(row.raw_line),
                false => output.push_str(&cells.take(row.part.width).collect::<Vec<_>>().join(",")),
            }
        } else {
            let mut cells: Vec<&str> = row.source_cells().collect();
            for ((column_source, column), normalized_cell) in
                column_sources.iter().zip(columns).zip(normalized_cells)
            {
                let ColumnSource::Cell(index) = column_source else { continue };
                let is_number = |it: &str| {
                    ['.', ','].iter().any(|mark| table_reader::parse_number(it, *mark).is_some())
                };
                if column.majority_type.is_some()
                    && self.model_columns.is_none()
                    && cells[*index].contains(',')
                    && is_number(cells[*index])
                {
                    let location = row.part.describe_line(row.line);
                    let name = &column.name;
                    return Err(format!("{location}: column `{name}`: {}", column.text_reason));
                } else if is_localized_number(column, cells[*index]) && !normalized_cell.is_empty()
                {
                    cells[*index] = normalized_cell;
                }
            }
            output.push_str(&join_cells(cells.into_iter()));
        }

        for column_source in column_sources.iter().filter(|_| self.model_columns.is_some()) {
            if let ColumnSource::Partition(text) = column_source {
                output.extend([",", &quote_cell(text)]);
            }
        }
        Ok(())
    }
}

/// Returns whether a cell is a number with a decimal comma or thousands separators.
fn is_localized_number(column: &Column, cell: &str) -> bool {
    matches!(column.kind, ColumnType::Integer | ColumnType::Number)
        && column.unit.is_none()
        && (cell.contains(',') || column.decimal == Some(','))
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use serde_json::{Value, json};

    use super::*;

    /// Renders the header and rows, separated by `|`. The input for a model with a layout follows
    /// `>`.
    fn render_rows(bytes: impl AsRef<[u8]>, batch: Value, model: Option<&ModelInputs>) -> String {
        let batch: BatchConfig = serde_json::from_value(batch).expect("valid");
        let try_render = || {
            let reader = TableReader::open(
                &TableSource::from_bytes("a.csv", bytes.as_ref().into()),
                &batch,
                model,
            )?;
            let mut text = reader.header_row.clone().unwrap_or_default();
            text.extend(
                reader.model_columns.iter().flat_map(|it| [">", it.1.as_deref().unwrap_or("")]),
            );
            reader.for_each_row(true, |_, row, normalized| {
                text.extend(
                    ["|", row].into_iter().chain(normalized.iter().flat_map(|it| [">", it])),
                );
                Ok(())
            })?;
            Ok(text)
        };
        try_render().unwrap_or_else(|error: String| error)
    }

    #[test]
    fn a_table_has_the_same_records_however_it_was_saved() {
        let plain = "name,size\n\"Jürgen\nMüller\",1.5\nGrößere Straße,2\n";
        let mut gzip = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
        gzip.write_all(plain.as_bytes()).expect("written");
        let with_line_ending =
            |end: &str| plain.replace("e\n", &format!("e{end}")).replace("5\n", &format!("5{end}"));

        for content in [
            plain.as_bytes().to_vec(),
            format!("\u{feff}{}", plain.trim_end()).into_bytes(),
            format!("\n{} \n\x1a", with_line_ending("\r\n\r\n")).into_bytes(),
            format!("sep=;\n{}", plain.replace(',', ";")).into_bytes(),
            plain.replace(',', "\t").into_bytes(),
            format!("Sizes\n\n{}", plain.replace(',', ";").replace('.', ",")).into_bytes(),
            format!("Sizes,\n,\n{plain}Total,3.5\n,\n").into_bytes(),
            format!("\u{feff}{plain}").encode_utf16().flat_map(u16::to_le_bytes).collect(),
            gzip.finish().expect("packed"),
            zstd::encode_all(plain.as_bytes(), 1).expect("packed"),
        ] {
            let expected = "name,size|\"Jürgen\nMüller\",1.5|Größere Straße,2";
            assert_eq!(
                render_rows(&content, json!({}), None),
                expected,
                "{}",
                content.escape_ascii()
            );
        }
    }

    #[test]
    fn model_without_a_layout_gets_cells_verbatim() {
        for (content, expected) in [
            ("1,5;2,125\n3;4\n", "|1.5,2.125|3,4"),
            ("a;b\n007;1.234,5\n", "a,b|007,1234.5"),
            ("a,b\n\"\\\"x, y\\\"\",2\n", "a,b|\"\"\"x, y\"\"\",2"),
            ("a,b\n 007 ,\"1,5\"\nNA,2\n", "a,b| 007 ,\"1,5\"|NA,2"),
            ("u1,good\nu22,bad\nu3,good\n", "|u1,good|u22,bad|u3,good"),
            ("a,b\n1,2\n,\n,\n", "a,b|1,2"),
        ] {
            assert_eq!(render_rows(content, json!({}), None), expected);
        }

        for (content, expected) in [
            ("1,2\n3,4\n\n3\n", "line 4 has 1 cells, expected 2"),
            ("a;b\n1,234;2\n7;3\n", "can be read in two ways"),
            ("id,2020\n1,5\n", "pass `--header yes` or `--header no`"),
        ] {
            let actual = render_rows(content, json!({}), None);
            assert!(actual.contains(expected), "{actual}");
        }
    }

    #[test]
    fn a_first_row_that_may_be_a_header_needs_the_setting() {
        let question = "`--header no`, or resume with `--set header=yes` or `no`";
        let reviews = "user,review\nu1,good\n";
        for content in [reviews, "a good film\ndull\n", "a,2020,2021\nb,1,2\nc,3,4\n"] {
            let actual = render_rows(content, json!({}), None);
            assert!(actual.ends_with(question), "{actual}");
        }
        assert_eq!(render_rows(reviews, json!({ "header": "yes" }), None), "user,review|u1,good");
        assert_eq!(render_rows(reviews, json!({ "header": "no" }), None), "|user,review|u1,good");

        // A model's column names and categories remove the doubt.
        let columns = json!([{ "name": "cap" }, { "name": "odor" }]);
        let model = json!({ "layout": { "columns": columns }, "needed": [0, 1] });
        let mut model: ModelInputs = serde_json::from_value(model).expect("valid");
        model.layout.columns[0].categories = Some(vec!["flat".to_owned()].into());
        let render = |content: &str| render_rows(content, json!({}), Some(&model));
        assert_eq!(render("cap,odor\nflat,foul\n"), "cap,odor>cap,odor|flat,foul>flat,foul");
        assert_eq!(render("flat,foul\n"), ">cap,odor|flat,foul>flat,foul");
        assert!(render("hat,smell\nflat,foul\n").ends_with(question));
    }

    #[test]
    fn a_model_with_a_layout_gets_its_own_columns() {
        let columns =
            json!([{ "name": "cap", "type": "text" }, { "name": "price", "type": "number" }]);
        let model = json!({ "layout": { "columns": columns }, "needed": [0, 1] });
        let mut model: ModelInputs = serde_json::from_value(model).expect("valid");
        let filter = |path: &str| json!({ "input_filter": path });

        for (content, batch, expected) in [
            ("PRICE,Cap\n$5,NA\n", json!({}), "PRICE,Cap>price,cap|$5,NA>5,NA"),
            ("a;b,NA\n", json!({}), ">cap,price|a;b,NA>a;b,"),
            ("1,5;2,5;007\n", filter("$[2,1]"), ">price,cap|1.5,2.5,007>2.5,007"),
            ("id,price,cap\n7,1,x\n", filter("$[1:]"), "id,price,cap>price,cap|7,1,x>1,x"),
        ] {
            assert_eq!(render_rows(content, batch, Some(&model)), expected);
        }

        let actual = render_rows("id,price,cap\n7,1,x\n", filter("$[:2]"), Some(&model));
        assert!(actual.contains("missing: `cap`"), "{actual}");

        model.layout.has_header = false;
        assert_eq!(
            render_rows("id,b,a\n7,1,x\n", filter("$['a','b']"), Some(&model)),
            "id,b,a>|7,1,x>x,1"
        );
    }
}
