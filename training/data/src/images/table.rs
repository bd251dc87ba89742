//! Images in text tables: one image per line, its pixel values and its label. `sniff` decides how the table was saved.
//!
//! `columns` finds the label and the pixels. A first line `# 32x32x3` (height, width, channels;
//! values channel last) gives the shape; without it images are square and grey.

use std::io::{BufRead, Read};

use rayon::prelude::*;
use sniff::{Block, Cell, Options, Part, Place, Table};

use crate::error::{DataError, Flaw};
use crate::files::source::Source;
use crate::findings::Findings;
use crate::images::geometry::Shape;
use crate::images::labels::excerpt;
use crate::rows::columns::{Columns, LABELS, canonical_label};
use crate::rows::{Piece, Rows};

/// The rows that tell the header and the decimal mark. Every other cell is a number, so they need not be looked at twice.
const FIRST_ROWS: u64 = 300;
/// Blocks that are parsed at once.
const BLOCKS: usize = 32;

/// Adds the images of one file.
pub(crate) fn read(
    source: &Source<'_>,
    rows: &mut Rows<'_>,
    findings: &mut Findings,
) -> Result<(), DataError> {
    let declared = declared_shape(source)?;
    let names = LABELS[..LABELS.len() - 1].iter().map(|name| (*name).to_owned()).collect();
    let options = Options { names, limit: Some(FIRST_ROWS), ..Options::default() };
    let table = Table::open(vec![sniff::Source::file(source.path, source.path)], &options);
    let table = table.map_err(|message| source.malformed(message))?;
    let mut blocks = table.parts.iter().flat_map(Part::blocks).peekable();
    let (Some(part), Some(first)) = (table.parts.first(), blocks.peek()) else {
        // Spark writes such files for parts without rows.
        findings.not_data("holds no rows", source.path.display().to_string());
        return Ok(());
    };
    let first = first.as_ref().map_err(|message| source.malformed(message))?;
    let line = first.line;
    let columns = columns_of(&table, first, rows).and_then(|columns| {
        let values = columns.pixels.len();
        rows.begin(columns, values, declared, findings)
    });
    let columns = columns.map_err(|flaw| source.malformed(flaw.in_line(line)))?;
    // A pixel that is not a number is listed below, and labels have their own checks.
    let is_shape =
        |note: &str| declared.is_some() && note.contains("line 1 (`#") && !note.contains(" more ");
    let matters = |note: &&String| {
        !is_shape(note) && (!note.starts_with("column ") || note.contains("decimal"))
    };
    table.notes.iter().filter(matters).for_each(|note| findings.note_file(note, &part.name));
    let mut places = vec![None; part.width];
    for (at, (place, column)) in part.places.iter().zip(&table.layout.columns).enumerate() {
        if let Place::Cell(cell) = place {
            places[*cell] = Some((at, column.decimal == Some(',')));
        }
    }
    let reader = Reader { part, columns, places };
    while blocks.peek().is_some() {
        let batch: Vec<_> = blocks.by_ref().take(BLOCKS).collect();
        let pieces: Vec<_> = batch.into_par_iter().map(|block| reader.parse(&block?)).collect();
        for piece in pieces {
            rows.append(source, "line", piece.map_err(|m| source.malformed(m))?, findings)?;
        }
    }
    findings.used_file();
    Ok(())
}

/// The shape in a first line such as `# 32x32x3`; other comments have none.
fn declared_shape(source: &Source<'_>) -> Result<Option<Shape>, DataError> {
    let mut line = String::new();
    // The reader of tables says what is wrong with a text.
    let _ = source.decoded()?.take(100).read_line(&mut line);
    let text = line.strip_prefix('#').unwrap_or_default().trim();
    let numbers: Option<Vec<usize>> = text.split('x').map(|it| it.trim().parse().ok()).collect();
    let shape = match numbers.as_deref() {
        None => Ok(None),
        Some(&[height, width, channels]) => Shape::new(height, width, channels).map(Some),
        Some(_) => Err(format!("shape `{}`, expected height x width x channels", excerpt(text))),
    };
    shape.map_err(|message| source.malformed(format!("line 1: {message}")))
}

/// Without a header, the label is the last column if only that holds text in the `first` row, or else the first column.
fn columns_of(table: &Table, first: &Block, rows: &Rows<'_>) -> Result<Columns, Flaw> {
    let (part, count) = (&table.parts[0], table.layout.columns.len());
    if let Some(names) = &part.header {
        return Columns::named(&names.iter().map(String::as_str).collect::<Vec<_>>());
    }
    let mut label = 0;
    part.each_row(&first.text, first.line, |_, _, cells| {
        let is_number =
            |text: &str| ['.', ','].iter().any(|mark| sniff::number(text, *mark).is_some());
        let is_text = |at: usize| {
            cells
                .get(at)
                .is_some_and(|it| !is_number(&it.text) && canonical_label(&it.text).is_some())
        };
        label = count.checked_sub(1).filter(|last| is_text(*last) && !is_text(0)).unwrap_or(0);
        Ok(false)
    })?;
    Ok(rows.continued(part.width).map_or_else(|| Columns::unnamed(count, label), Ok)?)
}

/// How the rows of a file are read.
struct Reader<'a> {
    part: &'a Part,
    columns: Columns,
    /// For each cell, its column in the table, and whether that has decimal commas.
    places: Vec<Option<(usize, bool)>>,
}

impl Reader<'_> {
    /// An error means that the whole table is unusable.
    fn parse(&self, block: &Block) -> Result<Piece, String> {
        let (mut piece, mut values) = (Piece::default(), Vec::new());
        self.part.each_row(&block.text, block.line, |line, _, cells| {
            let label = cells.get(self.columns.label).map_or("", |cell| &*cell.text);
            if label.contains('\n') {
                piece.fault(
                    line,
                    format!("the quoted label has a line break (`{}`)", excerpt(label)),
                );
            } else {
                let image = self.image(cells, &mut values);
                piece.push(line, label, image.map(|()| &values[..]));
            }
            Ok(true)
        })?;
        Ok(piece)
    }

    /// Reads the pixels of a row.
    fn image(&self, cells: &[Cell<'_>], values: &mut Vec<f32>) -> Result<(), String> {
        if !self.part.is_even(cells) {
            return Err(format!("{} cells, expected {}", cells.len(), self.part.width));
        }
        values.clear();
        for &at in &self.columns.pixels {
            let cell = cells.get(at).map_or("", |cell| &*cell.text);
            let wrong = || format!("column {}: `{}` is not a number", at + 1, excerpt(cell));
            values.push(self.number(at, cell).ok_or_else(wrong)?);
        }
        Ok(())
    }

    /// A finite number.
    fn number(&self, at: usize, cell: &str) -> Option<f32> {
        // Nearly all cells are whole numbers of up to three digits. A processor cannot predict how many.
        if let (bytes, length @ 1..=3) = (cell.as_bytes(), cell.len()) {
            let digit = |at: usize| u16::from(bytes[at].wrapping_sub(b'0'));
            let (first, middle, last) = (digit(0), digit(length / 2), digit(length - 1));
            if first.max(middle).max(last) < 10 {
                let [high, low] = [[0, 0], [0, 0], [10, 0], [100, 10]][length];
                return Some(f32::from(first * high + middle * low + last));
            }
        }
        let (column, has_commas) = self.places[at]?;
        let cleaned = || {
            let mut clean = String::new();
            self.part.clean(column, cell, false, &mut clean).ok()?;
            clean.parse().ok()
        };
        // Parsed as f64, which other formats of the same table hold.
        let value: f64 = cell.parse().ok().filter(|_| !has_commas).or_else(cleaned)?;
        Some(value as f32).filter(|value| value.is_finite())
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
            (format!("Animals; 5\" wide\nYear,2024\nMade by,me,today\n\n{header}{rows}"), 1),
            (format!("\"Two\nlines\",,,,\n{header}{rows}").replace(',', ";"), 1),
            (format!("Class,Report,,,\n{header}{rows}"), 1),
            (format!("Report\n{rows}"), 1),
            (format!("# 5\" wide\n# 0,1,2,3,label\n{rows}"), 1),
            (format!("\"p\n0\",\"p\n1\",\"p\n2\",\"p\n3\",label\n{rows}"), 0),
            (header.to_owned() + &rows.replace("cat", "\"cat\r\n\""), 0),
        ] {
            let found = open(&text, None).unwrap_or_else(|error| panic!("{text:?}: {error}"));
            assert_eq!(found.digest(), clean.digest(), "{text:?}");
            let notes = found.report().notes.concat();
            assert_eq!(notes.matches("is skipped: a.csv").count(), titles, "{text:?}: {notes}");
        }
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
