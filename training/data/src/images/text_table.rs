//! Reads images from CSV-like tables, with one image's pixel values and label per line. The `table_reader`
//! crate detects the table's dialect, and the `columns` module finds the label and pixel columns.
//!
//! A first line such as `# 32x32x3` declares the height, width and channels, with values in
//! channels-last order. Without it, images are square and greyscale.

use std::io::{BufRead, Read};

use rayon::prelude::*;
use table_reader::{Cell, ColumnSource, ReadOptions, RowBlock, Table, TablePart};

use crate::error::{ContentError, DataError};
use crate::files::source::DataSource;
use crate::findings::ChannelFindings;
use crate::images::geometry::ImageShape;
use crate::images::labels::excerpt;
use crate::rows::columns::{ImageColumns, LABEL_COLUMN_NAMES, canonical_label};
use crate::rows::{RowBatch, RowCollector};

/// The number of leading rows inspected to detect the header and decimal separator. Later rows need
/// no inspection, because their pixel cells are known to be numbers.
const SNIFFED_ROWS: u64 = 300;
/// Number of row blocks parsed in parallel.
const BLOCKS_PER_BATCH: usize = 32;

/// Appends the images in one file to `rows`.
pub(crate) fn read(
    source: &DataSource<'_>,
    rows: &mut RowCollector<'_>,
    findings: &mut ChannelFindings,
) -> Result<(), DataError> {
    let header_shape = read_declared_shape(source)?;
    // Names that mark a row as a header. The last one, `y`, is left out because it could be a
    // label.
    let names = LABEL_COLUMN_NAMES[..LABEL_COLUMN_NAMES.len() - 1]
        .iter()
        .map(|name| (*name).to_owned())
        .collect();
    let mut declared = ReadOptions::default();
    declared.apply_content_type(source.content_type.unwrap_or_default());
    let options = ReadOptions {
        header_names: names,
        sheet: declared.sheet,
        keeps_doubtful_data: declared.keeps_doubtful_data || source.uses_earlier_rules,
        encoding: source.charset.map(str::to_owned),
        limit: Some(SNIFFED_ROWS),
        ..ReadOptions::default()
    };
    let table =
        Table::open(vec![table_reader::TableSource::from_file(source.path, source.path)], &options);
    let table = table.map_err(|message| source.malformed(message))?;

    let mut blocks = table.parts.iter().flat_map(TablePart::blocks).peekable();
    let (Some(part), Some(first_block)) = (table.parts.first(), blocks.peek()) else {
        // Spark writes such files for empty partitions.
        findings.record_skipped_file("holds no rows", source.path.display().to_string());
        return Ok(());
    };

    let first_block = first_block.as_ref().map_err(|message| source.malformed(message))?;
    let line = first_block.line;
    let columns = detect_columns(&table, first_block, rows).and_then(|columns| {
        let pixel_count = columns.pixels.len();
        rows.start_table(columns, pixel_count, header_shape, findings)
    });
    let columns = columns.map_err(|error| source.malformed(error.at_line(line)))?;

    // Drop the table reader's note about skipping the `# HxWxC` line, and most of its column notes.
    // Non-numeric pixels are reported below, and labels have their own checks.
    let is_about_shape_line = |note: &str| {
        header_shape.is_some() && note.contains("line 1 (`#") && !note.contains(" more ")
    };
    let is_relevant = |note: &&String| {
        !is_about_shape_line(note) && (!note.starts_with("column ") || note.contains("decimal"))
    };
    table.notes.iter().filter(is_relevant).for_each(|note| findings.note_file(note, &part.name));

    let mut cell_columns = vec![None; part.width];
    for (index, (origin, column)) in
        part.column_sources.iter().zip(&table.layout.columns).enumerate()
    {
        if let ColumnSource::Cell(cell) = origin {
            cell_columns[*cell] = Some((index, column.decimal == Some(',')));
        }
    }

    let parser = RowParser { part, columns, cell_columns };
    while blocks.peek().is_some() {
        let batch: Vec<_> = blocks.by_ref().take(BLOCKS_PER_BATCH).collect();
        let row_batches: Vec<_> =
            batch.into_par_iter().map(|block| parser.parse(&block?)).collect();
        for row_batch in row_batches {
            rows.append(source, "line", row_batch.map_err(|m| source.malformed(m))?, findings)?;
        }
    }

    findings.count_used_file();
    Ok(())
}

/// Parses a first line such as `# 32x32x3`. Returns `None` for any other first line.
fn read_declared_shape(source: &DataSource<'_>) -> Result<Option<ImageShape>, DataError> {
    let mut line = String::new();
    // Ignore read errors here, because the table reader reports them.
    let _ = source.utf8_reader()?.take(100).read_line(&mut line);

    let text = line.strip_prefix('#').unwrap_or_default().trim();
    let numbers: Option<Vec<usize>> = text.split('x').map(|it| it.trim().parse().ok()).collect();
    let shape = match numbers.as_deref() {
        None => Ok(None),
        Some(&[height, width, channels]) => ImageShape::new(height, width, channels).map(Some),
        Some(_) => Err(format!("shape `{}`, expected height x width x channels", excerpt(text))),
    };
    shape.map_err(|message| source.malformed(format!("line 1: {message}")))
}

/// Finds the label and pixel columns. Without a header, the label is normally the first column. It
/// is the last column if, in the first row, the last cell is text and the first is not.
fn detect_columns(
    table: &Table,
    first_block: &RowBlock,
    rows: &RowCollector<'_>,
) -> Result<ImageColumns, ContentError> {
    let part = &table.parts[0];
    let column_count = table.layout.columns.len();
    if let Some(names) = &part.header {
        return ImageColumns::from_header(&names.iter().map(String::as_str).collect::<Vec<_>>());
    }

    let mut label_column = 0;
    part.for_each_raw_row(&first_block.text, first_block.line, |_, _, cells| {
        let is_number = |text: &str| {
            ['.', ','].iter().any(|mark| table_reader::parse_number(text, *mark).is_some())
        };
        let is_text = |index: usize| {
            cells
                .get(index)
                .is_some_and(|it| !is_number(&it.text) && canonical_label(&it.text).is_some())
        };
        label_column =
            column_count.checked_sub(1).filter(|last| is_text(*last) && !is_text(0)).unwrap_or(0);
        // Stop after the first row.
        Ok(false)
    })?;

    Ok(rows
        .inherited_columns(part.width)
        .map_or_else(|| ImageColumns::without_header(column_count, label_column), Ok)?)
}

/// Parses the rows of one file.
struct RowParser<'a> {
    part: &'a TablePart,
    columns: ImageColumns,
    /// For each cell position, its table column and whether that column uses decimal commas.
    cell_columns: Vec<Option<(usize, bool)>>,
}

impl RowParser<'_> {
    /// Parses a block of rows. An error means that the whole table is unusable.
    fn parse(&self, block: &RowBlock) -> Result<RowBatch, String> {
        let mut row_batch = RowBatch::default();
        let mut values = Vec::new();
        self.part.for_each_raw_row(&block.text, block.line, |line, _, cells| {
            let label = cells.get(self.columns.label).map_or("", |cell| &*cell.text);
            if label.contains('\n') {
                row_batch.push_invalid(
                    line,
                    format!("the quoted label has a line break (`{}`)", excerpt(label)),
                );
            } else {
                let parse_result = self.parse_pixels(cells, &mut values);
                row_batch.push(line, label, parse_result.map(|()| &values[..]));
            }
            Ok(true)
        })?;
        Ok(row_batch)
    }

    /// Reads the pixels of a row.
    fn parse_pixels(&self, cells: &[Cell<'_>], values: &mut Vec<f32>) -> Result<(), String> {
        if !self.part.has_expected_width(cells) {
            return Err(table_reader::describe_wrong_width(cells.len(), self.part.width));
        }

        values.clear();
        for &index in &self.columns.pixels {
            let cell = cells.get(index).map_or("", |cell| &*cell.text);
            let not_a_number =
                || format!("column {}: `{}` is not a number", index + 1, excerpt(cell));
            values.push(self.parse_number(index, cell).ok_or_else(not_a_number)?);
        }
        Ok(())
    }

    /// Parses a cell as a finite number.
    fn parse_number(&self, index: usize, cell: &str) -> Option<f32> {
        // Nearly all cells are integers of up to three digits. Avoid branching on the length, which
        // the CPU cannot predict.
        if let (bytes, length @ 1..=3) = (cell.as_bytes(), cell.len()) {
            let digit = |index: usize| u16::from(bytes[index].wrapping_sub(b'0'));
            let first = digit(0);
            let middle = digit(length / 2);
            let last = digit(length - 1);
            if first.max(middle).max(last) < 10 {
                let [first_weight, middle_weight] = [[0, 0], [0, 0], [10, 0], [100, 10]][length];
                return Some(f32::from(first * first_weight + middle * middle_weight + last));
            }
        }

        let (column, uses_decimal_comma) = self.cell_columns[index]?;
        let parse_normalized = || {
            let mut normalized_cell = String::new();
            self.part.normalize_cell(column, cell, false, &mut normalized_cell).ok()?;
            normalized_cell.parse().ok()
        };
        // Parse as f64 first, to get the same value as other formats that store f64.
        let value: f64 =
            cell.parse().ok().filter(|_| !uses_decimal_comma).or_else(parse_normalized)?;
        Some(value as f32).filter(|value| value.is_finite())
    }
}

#[cfg(test)]
mod tests {
    use crate::dataset::Dataset;
    use crate::testing::TestFolder;
    use crate::{Channel, ImageDataset, ImageGeometry, check_channels};

    fn open_csv(
        text: &str,
        expected_geometry: Option<&ImageGeometry>,
    ) -> Result<ImageDataset, String> {
        TestFolder::with_files(&[("a.csv", text.as_bytes())]).open_image_dataset(
            "a.csv",
            "train",
            expected_geometry,
        )
    }

    #[test]
    fn label_position_and_line_endings_do_not_change_the_dataset() {
        let label_first = open_csv("7,0,1,2,255\n3,4,5,6,7\n", None).expect("no header");
        let label_last =
            open_csv("p0,p1,p2,p3,label\r\n0,1,2,255,7\r\n4,5,6,7,3\r\n", None).expect("header");
        let label_in_middle =
            open_csv("# 2x2x1\n# made by hand\np0,p1, Label ,p2,p3\n0,1,7,2,255\n4,5,3,6,7", None);
        let label_in_middle = label_in_middle.expect("declared");

        assert_eq!(label_first.digest(), label_last.digest());
        assert_eq!(label_first.digest(), label_in_middle.digest());
        assert_eq!(
            (label_first.geometry().height, label_first.geometry().labels.join(" ")),
            (2, "3 7".into())
        );

        let text_labels = open_csv("cat,0.5,1\ndog,-1e-3,1\n", None);
        assert!(text_labels.expect_err("2 values").contains("not a square image"));
        let text_labels = open_csv("# 1x2x1\ncat,0.5,1\ndog,-1e-3,1\n", None).expect("declared");
        assert_eq!(text_labels.geometry().labels, ["cat", "dog"]);
    }

    #[test]
    fn errors_name_their_line() {
        let training = open_csv("0,1,2,3,4\n1,1,2,3,4\n", None).expect("reads");
        let expected_geometry = Some(training.geometry());
        for (text, expected_geometry, message) in [
            ("", None, "holds no rows: expected a table"),
            ("p0,label\n", None, "holds no rows: expected a table"),
            ("0,1\n1,2\n0,3,4\n1,5\n", None, "line 3: 3 cells, expected 2 (a value that contains"),
            ("0,1,2,3,4\n\n1,2,3,4\n", None, "line 3: 4 cells, expected 5"),
            ("0,1,2,3,4\n1,2,x3,4,5\n", None, "line 2: column 3: `x3` is not a number"),
            ("0,1,2,3,4\n1,2,,4,5\n", None, "line 2: column 3: `` is not a number"),
            ("# 2x2x1\n0,1,2,3,NaN\n", None, "line 2: column 5: `NaN` is not"),
            ("0,1,2,3,4\n1,2,3,inf,5\n", None, "line 2: column 4: `inf` is not a number"),
            ("# 2x2x1\n\n0,1,2,3,4\n1,2,y,4,5\n", None, "line 4: column 3: `y`"),
            ("0,1,2,3,4\r\n\r\n\r\n1,2,3,4,y\r\n", None, "line 4: column 5: `y` is not"),
            ("0,1,2,3,4\n,2,3,4,5\n", None, "line 2: the label is missing"),
            (
                "0,1,2,3,4\n#1,2,3,4,5\n\"2,2,3,4,5\n3,1,1,1,1\n",
                None,
                "line 3: a quote is not closed",
            ),
            ("0,1,2,3,4\n\"1,2,3,4,5\n\"2,2,3,4,5\n", None, "line 2: a quote is not closed"),
            ("a,b,c,d,label\n1,2,3,4,\"x\ny\"\n", None, "line 2: the quoted label has a line"),
            ("\"a\n1\",b,c,d,label\n1,2,3,4,\"x\n\"\n1,2,?,4,y\n", None, "line 5: column 3: `?`"),
            ("a,b,c,d,label\n#DIV/0!,2,3,4,x\n", None, "line 2: column 1: `#DIV/0!` is not a"),
            ("a,b,c,d,label\n#####,2,3,4,x\n", None, "line 2: column 1: `#####` is not a"),
            ("#N/A,#N/A,#N/A,4,x\n1,2,3,4,x\n", None, "line 1: column 1: `#N/A` is not a"),
            ("x,1,#WERT!,3,4\nx,1,2,3,4\n", None, "line 1: column 3: `#WERT!` is not a"),
            ("a,b,c,d,label\n#?,NA,NA,NA,x\n", None, "line 2: column 1: `#?` is not a"),
            ("#REF!,1,2,3,4\nx,1,2,3,4\n", None, "line 1: the label is missing"),
            ("7,1\n7,1,2,3,4\n8,1,2,3,4\n", None, "line 1: 2 cells, expected 5"),
            ("a,b,c,d,e\n1,2,3,4,5\n", None, "no column is named `label`"),
            ("5\n", None, "line 1: 1 cells, expected a label and at least one pixel"),
            ("# 2x2x3\n0,1,2,3,4\n", None, "line 2: 4 pixel values, expected 12 for the declared"),
            ("# 2x2\n0,1,2,3,4\n", None, "line 1: shape `2x2`, expected height x width x channels"),
            ("# 99999x99999x3\n0,1\n", None, "line 1: images of 99999x99999x3 values"),
            (
                "0,1\n",
                expected_geometry,
                "line 1: 1 pixel values, expected 4 (2x2x1) as in the training",
            ),
            ("# 1x4x1\n0,1,2,3,4\n", expected_geometry, "images of 1x4x1"),
            ("0,1,2,3,4\n2,1,2,3,4\n", expected_geometry, "line 2: label `2` is not among the 2"),
        ] {
            let error = open_csv(text, expected_geometry).expect_err(text);
            assert!(error.contains(message), "{text:?}: found `{error}`, expected `{message}`");
        }
    }

    #[test]
    fn a_table_without_a_job_file_names_the_option_that_skips_rows() {
        let folder = tempfile::tempdir().expect("a folder");
        let path = folder.path().join("a.csv");
        std::fs::write(&path, "0,1\n1,2\n0,3,4\n1,5\n").expect("writes");
        for (has_job_file, advice) in [(true, "allow_skipped = true"), (false, "--allow-skipped")] {
            let channel = Channel { has_job_file, ..Channel::new("train", &path) };
            let error = check_channels(&[channel]).expect_err("an extra cell").to_string();
            assert!(error.contains(advice), "{error}");
        }
    }

    #[test]
    fn titles_and_quoted_line_breaks_change_no_data() {
        let header = "p0,p1,p2,p3,label\n";
        let rows = "0,1,2,3,cat\n4,5,6,7,dog\n1,1,1,1,cat\n";
        let reference = open_csv(&format!("{header}{rows}"), None).expect("reads");
        for (text, titles) in [
            (format!("Report,,,,\n,,,,\n{header}{rows}"), 1),
            (format!("Animals; 5\" wide\nYear,2024\nMade by,me,today\n\n{header}{rows}"), 1),
            (format!("\"Two\nlines\",,,,\n{header}{rows}").replace(',', ";"), 1),
            (format!("Class,Report,,,\n{header}{rows}"), 1),
            (format!("Report\n{rows}"), 1),
            (format!("# 5\" wide\n# 0,1,2,3,label\n{rows}"), 1),
            (format!("\"p\n0\",\"p\n1\",\"p\n2\",\"p\n3\",label\n{rows}"), 0),
            (header.to_owned() + &rows.replace("cat", "\"cat\r\n\""), 0),
        ] {
            let dataset = open_csv(&text, None).unwrap_or_else(|error| panic!("{text:?}: {error}"));
            assert_eq!(dataset.digest(), reference.digest(), "{text:?}");
            let notes = dataset.report().notes.concat();
            assert_eq!(notes.matches("is skipped: a.csv").count(), titles, "{text:?}: {notes}");
        }
    }

    #[test]
    fn merged_numeric_labels_are_reported() {
        let dataset = open_csv("1.1,5\n1.10,6\n2,7\n", None).expect("reads");
        assert!(dataset.report().notes.concat().contains("`1.1` and `1.10` as `1.1`"));
    }

    #[test]
    fn labels_may_begin_like_a_comment() {
        let dataset = open_csv("#a,0,1,2,3\nb,4,5,6,7\n#c,1,1,1,1\n", None).expect("reads");
        assert_eq!(dataset.geometry().labels, ["#a", "#c", "b"]);
    }

    #[test]
    fn a_folder_of_tables_is_read_in_order() {
        let folder = TestFolder::with_files(&[("b.csv", b"1,9\n"), ("a.csv", b"0,8\n1,7\n")]);
        let dataset = folder.open_image_dataset("", "train", None).expect("reads");
        assert_eq!(dataset.digest(), open_csv("0,8\n1,7\n1,9\n", None).expect("reads").digest());

        folder.write("c.csv", "1,9,9,9,9\n");
        let error = folder.open_image_dataset("", "train", None).expect_err("other shape");
        assert!(error.contains("c.csv") && error.contains("4 pixel values, expected 1"), "{error}");
    }
}
