//! Images in text tables: one image per line, its pixel values and its label, separated by commas,
//! semicolons or tabs, in UTF-8 or UTF-16.
//!
//! `columns` finds the label and the pixels. A first line `# 32x32x3` (height, width, channels;
//! values channel last) gives the shape; without it images are square and grey.

use csv::ByteRecord;
use encoding_rs_io::DecodeReaderBytesBuilder;
use rayon::prelude::*;

use crate::error::DataError;
use crate::files::source::Source;
use crate::findings::Findings;
use crate::images::geometry::Shape;
use crate::images::labels::excerpt;
use crate::rows::columns::{Columns, FirstLine};
use crate::rows::{Piece, Rows};
use crate::text::blocks::{Block, Blocks};

/// Adds the images of one file.
pub(crate) fn read(
    source: &Source<'_>,
    rows: &mut Rows<'_>,
    findings: &mut Findings,
) -> Result<(), DataError> {
    // Without a byte order mark the bytes are not converted.
    let reader =
        DecodeReaderBytesBuilder::new().utf8_passthru(true).strip_bom(true).build(source.reader()?);
    let mut blocks = Blocks::new(reader);
    let mut next = || blocks.next().map_err(|e| source.unreadable(e));
    let first = next()?;
    let table = match &first {
        Some(block) => begin(source, block, rows, findings)?,
        None => None,
    };
    let Some(table) = table else {
        // Spark writes such files for parts without rows.
        findings.not_data("holds no rows", source.path.display().to_string());
        return Ok(());
    };
    let mut block = first;
    while let Some(here) = block {
        let pieces = here.pieces(rayon::current_num_threads());
        let parsed: Vec<Result<Piece, String>> =
            pieces.into_par_iter().map(|(line, text)| table.parse(line, text)).collect();
        for piece in parsed {
            let piece = piece.map_err(|m| source.malformed(m))?;
            rows.append(source, "line", piece, findings)?;
        }
        block = next()?;
    }
    findings.used_file();
    Ok(())
}

/// How the lines of a table are read.
struct Table {
    columns: Columns,
    separator: u8,
    /// Number of the first line that may be an image.
    begins_at: u64,
}

/// Finds separator, header, columns and shape in the first lines. None if there are only comments
/// and a header.
fn begin(
    source: &Source<'_>,
    block: &Block,
    rows: &mut Rows<'_>,
    findings: &mut Findings,
) -> Result<Option<Table>, DataError> {
    let (mut declared, mut separator, mut header, mut comment) = (None, None, None, None);
    for (line, text) in (block.line..).zip(block.text.split(|b| *b == b'\n')) {
        let fault = |message: String| source.malformed(format!("line {line}: {message}"));
        // Only the line end is removed: an empty last cell is a cell.
        let text = text.strip_suffix(b"\r").unwrap_or(text);
        let cells = |separator: u8, text: &[u8]| -> Result<Vec<String>, DataError> {
            let mut record = ByteRecord::new();
            let read = reader(separator, text).read_byte_record(&mut record);
            read.map_err(|e| fault(e.to_string()))?;
            Ok(record
                .iter()
                .map(|c| String::from_utf8_lossy(c.trim_ascii()).into_owned())
                .collect())
        };
        // A label may also begin with `#`.
        let is_image = |text: &[u8]| -> Result<bool, DataError> {
            let found = cells(separator_of(text), text)?;
            let found: Vec<&str> = found.iter().map(String::as_str).collect();
            Ok(found.len() > 1 && FirstLine::of(&found) != FirstLine::Header)
        };
        if let Some(comment_text) = text.strip_prefix(b"#")
            && !is_image(text)?
        {
            if line == 1 {
                declared = declared_shape(comment_text).map_err(fault)?;
            }
            comment = Some(comment_text);
            continue;
        }
        // Excel writes this line to name the separator.
        if line == 1
            && let Some([given]) = text.strip_prefix(b"sep=")
        {
            separator = Some(*given);
            continue;
        }
        if text.trim_ascii().is_empty() {
            continue;
        }
        let separator = *separator.get_or_insert_with(|| separator_of(text));
        let found = cells(separator, text)?;
        let found: Vec<&str> = found.iter().map(String::as_str).collect();
        let first = FirstLine::of(&found);
        // NumPy writes its header as a comment.
        if header.is_none()
            && let Some(names) = comment.take().map(|text| cells(separator, text)).transpose()?
            && names.len() == found.len()
        {
            header = Columns::named(&names.iter().map(String::as_str).collect::<Vec<_>>()).ok();
        }
        let columns = match (header.take(), first) {
            (Some(columns), _) => columns,
            (None, FirstLine::Header) => {
                match (Columns::named(&found), rows.continued(found.len())) {
                    (Ok(columns), _) => {
                        header = Some(columns);
                        continue;
                    }
                    // A further part without a header, whose first line has an empty cell.
                    (Err(_), Some(columns)) => columns,
                    (Err(message), None) => return Err(fault(message)),
                }
            }
            (None, FirstLine::Image { label }) => match rows.continued(found.len()) {
                Some(columns) => columns,
                None => Columns::unnamed(&found, label).map_err(fault)?,
            },
        };
        let values = columns.pixels.len();
        let columns = rows.begin(columns, values, declared, findings).map_err(fault)?;
        return Ok(Some(Table { columns, separator, begins_at: line }));
    }
    Ok(None)
}

/// The separator of a table by its first line. A semicolon is preferred to a comma, which may be a
/// decimal comma.
fn separator_of(line: &[u8]) -> u8 {
    let count = |separator: u8| line.iter().filter(|b| **b == separator).count();
    match (count(b'\t'), count(b';'), count(b',')) {
        (1.., ..) => b'\t',
        (0, 0, 0) if count(b'|') > 0 => b'|',
        (0, semicolons @ 1.., commas) if semicolons >= commas => b';',
        _ => b',',
    }
}

fn reader(separator: u8, text: &[u8]) -> csv::Reader<&[u8]> {
    csv::ReaderBuilder::new()
        .has_headers(false)
        .flexible(true)
        .delimiter(separator)
        // With `\n` alone as the end of a line (a `\r` is trimmed off the last cell) the reader always
        // stands one line behind the record.
        .terminator(csv::Terminator::Any(b'\n'))
        .from_reader(text)
}

impl Table {
    /// Parses whole lines, the first of which has the number `line`. An error means that the whole
    /// table is unusable.
    fn parse(&self, line: u64, text: &[u8]) -> Result<Piece, String> {
        let mut piece = Piece::default();
        let mut lines = reader(self.separator, text);
        let (mut record, mut values) = (ByteRecord::new(), Vec::new());
        loop {
            let before = line + lines.position().line() - 1;
            if !lines.read_byte_record(&mut record).map_err(|e| e.to_string())? {
                return Ok(piece);
            }
            let line = line + lines.position().line() - 2;
            // Spreadsheets write lines of separators at the end.
            let is_blank = record.iter().all(|cell| cell.trim_ascii().is_empty());
            if line < self.begins_at || is_blank {
                continue;
            }
            if record.iter().any(|cell| cell.contains(&b'\n')) {
                return Err(format!("line {before}: a quote is not closed"));
            }
            let label = record.get(self.columns.label).unwrap_or_default();
            let label = std::str::from_utf8(label).map_err(|_| {
                format!("line {line}: the label is not UTF-8: save the table as UTF-8")
            })?;
            match self.image(&record, &mut values) {
                Ok(()) => piece.push(line, label, Ok(&values)),
                Err(Fault::Row(reason)) => piece.push(line, label, Err(reason)),
                Err(Fault::Table(reason)) => return Err(format!("line {line}: {reason}")),
            }
        }
    }

    /// Reads the pixels of a line.
    fn image(&self, record: &ByteRecord, values: &mut Vec<f32>) -> Result<(), Fault> {
        let Columns { pixels, count, .. } = &self.columns;
        if record.len() != *count {
            return Err(Fault::Row(format!("{} cells, expected {count}", record.len())));
        }
        values.clear();
        for &at in pixels {
            let cell = record[at].trim_ascii();
            values.push(number(cell).ok_or_else(|| not_a_number(at, cell))?);
        }
        Ok(())
    }
}

/// What is wrong with a line.
enum Fault {
    /// The other lines may be right.
    Row(String),
    /// The whole table has the same mistake.
    Table(String),
}

fn not_a_number(at: usize, cell: &[u8]) -> Fault {
    let text = String::from_utf8_lossy(cell);
    let column = at + 1;
    let shown = excerpt(&text);
    if text.contains(',') && text.replace(',', ".").parse::<f32>().is_ok() {
        return Fault::Table(format!(
            "column {column}: `{shown}` has a decimal comma: write numbers with a decimal point"
        ));
    }
    Fault::Row(format!("column {column}: `{shown}` is not a number"))
}

/// A finite number.
pub(crate) fn number(cell: &[u8]) -> Option<f32> {
    // Nearly all cells are whole numbers of up to three digits.
    if (1..=3).contains(&cell.len()) && cell.iter().all(u8::is_ascii_digit) {
        return Some(cell.iter().fold(0.0, |sum, digit| sum * 10.0 + f32::from(digit - b'0')));
    }
    // Parsed as f64, which other formats of the same table hold.
    let value: f64 = std::str::from_utf8(cell).ok()?.parse().ok()?;
    Some(value as f32).filter(|value| value.is_finite())
}

/// The shape in a comment such as `# 32x32x3`; other comments have none.
fn declared_shape(comment: &[u8]) -> Result<Option<Shape>, String> {
    let text = String::from_utf8_lossy(comment).trim().to_owned();
    let parts: Vec<&str> = text.split('x').collect();
    let numbers: Option<Vec<usize>> = parts.iter().map(|p| p.trim().parse().ok()).collect();
    match numbers.as_deref() {
        None => Ok(None),
        Some(&[height, width, channels]) => Shape::new(height, width, channels).map(Some),
        Some(_) => Err(format!("shape `{}`, expected height x width x channels", excerpt(&text))),
    }
}

#[cfg(test)]
mod tests {
    use crate::dataset::Dataset;
    use crate::testing::Folder;
    use crate::{ImageDataset, ImageGeometry};

    fn open(text: &str, expect: Option<&ImageGeometry>) -> Result<ImageDataset, String> {
        Folder::of(&[("a.csv", text.as_bytes())]).images("a.csv", "train", expect)
    }

    #[test]
    fn label_first_label_last_and_windows_lines_give_the_same_set() {
        let first = open("7,0,1,2,255\n3,4,5,6,7\n", None).expect("no header");
        let last = open("p0,p1,p2,p3,label\r\n0,1,2,255,7\r\n4,5,6,7,3\r\n", None).expect("header");
        let middle =
            open("# 2x2x1\n# made by hand\np0,p1, Label ,p2,p3\n0,1,7,2,255\n4,5,3,6,7", None);
        let middle = middle.expect("declared");
        assert_eq!(first.digest(), last.digest());
        assert_eq!(first.digest(), middle.digest());
        assert_eq!((first.geometry().height, first.geometry().labels.join(" ")), (2, "3 7".into()));
        let words = open("cat,0.5,1\ndog,-1e-3,1\n", None);
        assert!(words.expect_err("2 values").contains("not a square image"));
        let words = open("# 1x2x1\ncat,0.5,1\ndog,-1e-3,1\n", None).expect("declared");
        assert_eq!(words.geometry().labels, ["cat", "dog"]);
    }

    #[test]
    fn errors_name_their_line() {
        let training = open("0,1,2,3,4\n1,1,2,3,4\n", None).expect("reads");
        let expect = Some(training.geometry());
        for (text, expect, message) in [
            ("", None, "holds no image"),
            ("p0,label\n", None, "holds no image"),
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
            ("a,b,c,d,e\n", None, "no column is named `label`"),
            ("5\n", None, "line 1: 1 cells, expected a label and at least one pixel"),
            ("# 2x2x3\n0,1,2,3,4\n", None, "line 2: 4 pixel values, expected 12 for the declared"),
            ("# 2x2\n0,1,2,3,4\n", None, "line 1: shape `2x2`, expected height x width x channels"),
            ("# 99999x99999x3\n0,1\n", None, "line 1: images of 99999x99999x3 values"),
            ("0,1\n", expect, "line 1: 1 pixel values, expected 4 (2x2x1) as in the training"),
            ("# 1x4x1\n0,1,2,3,4\n", expect, "images of 1x4x1"),
            ("0,1,2,3,4\n2,1,2,3,4\n", expect, "line 2: label `2` is not among the 2"),
        ] {
            let error = open(text, expect).expect_err(text);
            assert!(error.contains(message), "{text:?}: found `{error}`, expected `{message}`");
        }
    }

    #[test]
    fn labels_may_begin_like_a_comment() {
        let set = open("#a,0,1,2,3\nb,4,5,6,7\n#c,1,1,1,1\n", None).expect("reads");
        assert_eq!(set.geometry().labels, ["#a", "#c", "b"]);
    }

    #[test]
    fn a_folder_of_tables_is_read_in_order() {
        let folder = Folder::of(&[("b.csv", b"1,9\n"), ("a.csv", b"0,8\n1,7\n")]);
        let set = folder.images("", "train", None).expect("reads");
        assert_eq!(set.digest(), open("0,8\n1,7\n1,9\n", None).expect("reads").digest());
        folder.write("c.csv", "1,9,9,9,9\n");
        let error = folder.images("", "train", None).expect_err("other shape");
        assert!(error.contains("c.csv") && error.contains("4 pixel values, expected 1"), "{error}");
    }
}
