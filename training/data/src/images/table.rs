//! Images in text tables: one image per line, its pixel values and its label, separated by commas,
//! semicolons or tabs, in UTF-8 or UTF-16.
//!
//! `columns` finds the label and the pixels. A first line `# 32x32x3` (height, width, channels;
//! values channel last) gives the shape; without it images are square and grey.

mod head;

use csv::ByteRecord;
use encoding_rs_io::DecodeReaderBytesBuilder;
use rayon::prelude::*;

use self::head::Head;
use crate::error::DataError;
use crate::files::source::Source;
use crate::findings::Findings;
use crate::images::labels::excerpt;
use crate::rows::columns::Columns;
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
    let file = source.path.file_name().unwrap_or_default().to_string_lossy();
    let mut block = next()?.unwrap_or(Block { text: Vec::new(), line: 1 });
    let head = head::read(&block.text, &file, rows, findings).map_err(|m| source.malformed(m))?;
    let Some(Head { columns, separator, line, offset }) = head else {
        // Spark writes such files for parts without rows.
        findings.not_data("holds no rows", source.path.display().to_string());
        return Ok(());
    };
    let table = Table { columns, separator };
    block.text.drain(..offset);
    block.line = line;
    while !block.text.is_empty() {
        let following = next()?;
        let end = if following.is_some() { end_of_rows(&block.text) } else { block.text.len() };
        let open = block.text.split_off(end);
        let parsed: Vec<Result<Piece, String>> =
            pieces(&block).into_par_iter().map(|(line, text)| table.parse(line, text)).collect();
        for piece in parsed {
            let piece = piece.map_err(|m| source.malformed(m))?;
            rows.append(source, "line", piece, findings)?;
        }
        let Some(following) = following else { break };
        block = following;
        block.line -= line_breaks(&open);
        block.text.splice(..0, open);
    }
    findings.used_file();
    Ok(())
}

fn quotes(text: &[u8]) -> usize {
    text.iter().filter(|b| **b == b'"').count()
}

fn line_breaks(text: &[u8]) -> u64 {
    text.iter().filter(|b| **b == b'\n').count() as u64
}

/// Where the whole rows of a block end: its last lines may stop inside a quoted cell.
fn end_of_rows(text: &[u8]) -> usize {
    /// A quote that is open for more lines is a mistake, or a letter of a label.
    const LINES_MAX: usize = 64;
    let (mut end, mut before) = (text.len(), quotes(text));
    for line in text.split_inclusive(|b| *b == b'\n').rev().take(LINES_MAX) {
        if before.is_multiple_of(2) {
            return end;
        }
        (end, before) = (end - line.len(), before - quotes(line));
    }
    text.len()
}

/// A piece for each thread, with the number of its first line. None ends inside a quoted cell.
fn pieces(block: &Block) -> Vec<(u64, &[u8])> {
    let (mut joined, mut end) = (Vec::new(), 0);
    // The first line and byte of the piece that has begun, and the quotes in it.
    let mut open: Option<(u64, usize, usize)> = None;
    for (line, piece) in block.pieces(rayon::current_num_threads()) {
        let (line, start, seen) = open.take().unwrap_or((line, end, 0));
        let seen = seen + quotes(piece);
        end += piece.len();
        match seen.is_multiple_of(2) || end == block.text.len() {
            true => joined.push((line, &block.text[start..end])),
            false => open = Some((line, start, seen)),
        }
    }
    joined
}

/// How the rows of a table are read.
struct Table {
    columns: Columns,
    separator: u8,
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
            let start = lines.position().byte() as usize;
            if !lines.read_byte_record(&mut record).map_err(|e| e.to_string())? {
                return Ok(piece);
            }
            // Spreadsheets write lines of separators at the end.
            if record.iter().all(|cell| cell.trim_ascii().is_empty()) {
                continue;
            }
            let (breaks, written) =
                (line_breaks(record.as_slice()), &text[start..lines.position().byte() as usize]);
            // An open quote takes the last line end with it.
            let is_open = breaks > 0 && quotes(written) % 2 == 1;
            let line = line + lines.position().line() - 1 - breaks - u64::from(!is_open);
            if is_open || (breaks > 0 && record.iter().any(|cell| self.holds_rows(cell))) {
                return Err(format!("line {line}: a quote is not closed"));
            }
            let label = record.get(self.columns.label).unwrap_or_default();
            let label = std::str::from_utf8(label).map_err(|_| {
                format!("line {line}: the label is not UTF-8: save the table as UTF-8")
            })?;
            if label.trim().contains('\n') {
                let shown = excerpt(label);
                piece.fault(line, format!("the quoted label has a line break (`{shown}`)"));
                continue;
            }
            match self.image(&record, &mut values) {
                Ok(()) => piece.push(line, label, Ok(&values)),
                Err(Fault::Row(reason)) => piece.push(line, label, Err(reason)),
                Err(Fault::Table(reason)) => return Err(format!("line {line}: {reason}")),
            }
        }
    }

    /// Whether a quote that should not be there has made one cell of several rows.
    fn holds_rows(&self, cell: &[u8]) -> bool {
        let separators = cell.iter().filter(|b| **b == self.separator).count();
        cell.contains(&b'\n') && separators + 1 >= self.columns.count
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
            ("0,1,2,3,4\n\"1,2,3,4,5\n\"2,2,3,4,5\n", None, "line 2: a quote is not closed"),
            ("a,b,c,d,label\n1,2,3,4,\"x\ny\"\n", None, "line 2: the quoted label has a line"),
            ("\"a\n1\",b,c,d,label\n1,2,3,4,\"x\n\"\n1,2,?,4,y\n", None, "line 5: column 3: `?`"),
            ("a,b,c,d,label\n#DIV/0!,2,3,4,x\n", None, "line 2: column 1: `#DIV/0!` is not a"),
            ("a,b,c,d,label\n#####,2,3,4,x\n", None, "line 2: column 1: `#####` is not a"),
            ("#N/A,#N/A,#N/A,4,x\n1,2,3,4,x\n", None, "line 1: column 1: `#N/A` is not a"),
            ("x,1,#WERT!,3,4\nx,1,2,3,4\n", None, "line 1: column 3: `#WERT!` is not a"),
            ("a,b,c,d,label\n#?,NA,NA,NA,x\n", None, "line 2: column 1: `#?` is not a"),
            ("#REF!,1,2,3,4\nx,1,2,3,4\n", None, "line 1: the label is missing"),
            ("x,1\nx,1,2,3,4\ny,1,2,3,4\n", None, "line 2: 5 cells, expected 2"),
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
    fn titles_and_quoted_line_breaks_change_no_data() {
        let (header, rows) = ("p0,p1,p2,p3,label\n", "0,1,2,3,cat\n4,5,6,7,dog\n1,1,1,1,cat\n");
        let clean = open(&format!("{header}{rows}"), None).expect("reads");
        for (text, titles) in [
            (format!("Report,,,,\n,,,,\n{header}{rows}"), 1),
            (format!("Animals; 5\" wide\nYear,2024\nMade by,me,today\n\n{header}{rows}"), 3),
            (format!("\"Two\nlines\",,,,\n{header}{rows}").replace(',', ";"), 1),
            (format!("Class,Report,,,\n{header}{rows}"), 1),
            (format!("Report\n{rows}"), 1),
            (format!("# 5\" wide\n# 0,1,2,3,label\n{rows}"), 0),
            (format!("\"p\n0\",\"p\n1\",\"p\n2\",\"p\n3\",label\n{rows}"), 0),
            (header.to_owned() + &rows.replace("cat", "\"cat\r\n\""), 0),
        ] {
            let found = open(&text, None).unwrap_or_else(|error| panic!("{text:?}: {error}"));
            assert_eq!(found.digest(), clean.digest(), "{text:?}");
            let notes = found.report().notes.concat();
            assert_eq!(notes.matches("a.csv line").count(), titles, "{text:?}: {notes}");
        }
    }

    #[test]
    fn no_block_ends_inside_a_quoted_cell() {
        assert_eq!(super::end_of_rows(b"1,\"a\"\n2,\"b\nc\n"), 6);
        assert_eq!(super::end_of_rows(b"1,\"a\nb\"\n"), 8);
    }

    #[test]
    fn labels_that_are_joined_are_named() {
        let set = open("1.1,5\n1.10,6\n2,7\n", None).expect("reads");
        assert!(set.report().notes.concat().contains("`1.1` and `1.10` as `1.1`"));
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
