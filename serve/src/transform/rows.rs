//! Reads a file of a transform as a table: each row for the output, and for a model with a layout also as clean cells.

use api::spec::transform::{Batch, Header};
use sniff::{Column, Inputs, Options, Place, Row, Source, Table, Type};

use super::table::{Columns, quoted};

/// The rows that tell the separator and the header.
const FIRST_ROWS: u64 = 200;
const FIRST_ROW_NOTE: &str =
    "the first row is taken for a record; if it is a header, say `--header yes`";

/// An open table.
pub(super) struct Rows {
    table: Table,
    /// The header, with commas.
    pub(super) names: Option<String>,
    /// For a model with a layout: the columns that it gets, and their header unless it knows no names.
    pub(super) clean: Option<(Vec<usize>, Option<String>)>,
    /// What was guessed or skipped.
    pub(super) notes: Vec<String>,
}

fn joined<'a>(cells: impl Iterator<Item = &'a str>) -> String {
    cells.map(quoted).collect::<Vec<_>>().join(",")
}

/// Reads the first rows as text. `names`: the column names that show a header.
fn first_rows(source: &Source, names: Vec<String>, options: &Options) -> Result<Table, String> {
    let options =
        Options { names, limit: Some(FIRST_ROWS), rest: Some(Type::Text), ..options.clone() };
    Table::open(vec![source.clone()], &options)
}

impl Rows {
    /// Looks at all rows. `model`: how it reads tables, if that is known.
    pub(super) fn open(
        source: &Source,
        batch: &Batch,
        model: Option<&Inputs>,
    ) -> Result<Self, String> {
        let header = batch.header.map(|header| header != Header::No);
        let mut options = Options { is_request: true, is_file: true, header, ..Options::default() };
        options.read_content_type(batch.content_type.as_deref().unwrap_or_default());
        let (filter, mut notes) = (batch.input_filter.as_ref(), Vec::new());
        // The width of the file says nothing about a model that gets only some of its columns.
        if model.is_none() || filter.is_some() {
            let named = model.iter().filter(|it| it.layout.has_header);
            let names = named.flat_map(|it| &it.layout.columns).map(|it| it.name.clone()).collect();
            let first = first_rows(source, names, &options)?;
            if let Some(part) = first.parts.first() {
                // An answer too many is easier to notice than a record without one.
                let is_row = part.is_header_guessed;
                if is_row {
                    notes.push(FIRST_ROW_NOTE.into());
                } else if part.is_header_ambiguous {
                    return Err(format!(
                        "{}: its first row could be a record or the names of the columns: say `--header yes` or \
                         `--header no`",
                        source.name
                    ));
                }
                options.header = Some(part.header.is_some() && !is_row);
                options.separator = Some(char::from(part.separator).into());
                let names = part.header.as_ref().filter(|_| !is_row);
                let names = names.map(|names| joined(names.iter().map(String::as_str)));
                let mut columns = Columns::new(filter, names.as_deref());
                let only =
                    columns.places(part.width).map_err(|it| format!("{}: {it}", source.name))?;
                options.only = only.map(<[usize]>::to_vec);
                // Between commas, nothing is converted for a model without a layout.
                options.rest = (model.is_none() && part.separator == b',').then_some(Type::Text);
            }
        }
        options.like = model.cloned();
        let table = Table::open(vec![source.clone()], &options)?;
        // Only the decimal commas are converted for such a model.
        let matters = |note: &&String| {
            model.is_some() || !note.starts_with("column ") || note.contains("decimal")
        };
        notes.extend(table.notes.iter().filter(matters).cloned());
        let Some(part) = table.parts.first() else {
            return Ok(Self { table, names: None, clean: None, notes });
        };
        let is_positional = filter.is_none() && model.is_some_and(|it| !it.layout.has_header);
        if is_positional && header.is_none() && part.header.is_none() {
            let first = first_rows(source, Vec::new(), &Options { like: None, ..options.clone() });
            if first.is_ok_and(|first| first.parts.iter().any(|it| it.is_header_guessed)) {
                notes.push(FIRST_ROW_NOTE.into());
            }
        }

        let columns = || table.layout.columns.iter().zip(&part.places).enumerate();
        let folders =
            columns().filter(|(_, it)| model.is_some() && matches!(it.1, Place::Partition(_)));
        let names = part.header.as_ref().map(|names| {
            joined(names.iter().chain(folders.map(|(_, it)| &it.0.name)).map(String::as_str))
        });
        let clean = model.map(|model| {
            if !model.layout.has_header {
                let names = model.needed.iter().map(|at| &model.layout.columns[*at].name);
                return (names.filter_map(|name| table.layout.find(name)).collect(), None);
            }
            let is_sent = |place: &Place| match (place, &options.only) {
                (Place::Cell(at), Some(only)) => only.contains(at),
                _ => true,
            };
            let sent: Vec<usize> =
                columns().filter(|(_, it)| is_sent(it.1)).map(|it| it.0).collect();
            let names = joined(sent.iter().map(|at| table.layout.columns[*at].name.as_str()));
            (sent, Some(names))
        });
        Ok(Self { table, names, clean, notes })
    }

    /// Calls `each` with the line of each row, its text with commas, and the clean cells for the model. Without
    /// `needs_text`, a row that has these has no text. Returns further notes.
    pub(super) fn read(
        &self,
        needs_text: bool,
        mut each: impl FnMut(u64, &str, Option<String>) -> Result<(), String>,
    ) -> Result<Vec<String>, String> {
        let mut text = String::new();
        let read = self.table.for_each_row(|row| {
            let cells: Vec<&str> = if self.clean.is_some() || row.part.separator != b',' {
                row.cells().collect()
            } else {
                Vec::new()
            };
            let clean = self.clean.as_ref().map(|(sent, _)| {
                let mut clean = String::with_capacity(row.written.len() + 2);
                for (number, at) in sent.iter().enumerate() {
                    clean.extend([if number == 0 { "" } else { "," }, &quoted(cells[*at])]);
                }
                // A blank line would be no row.
                if clean.is_empty() { "\"\"".into() } else { clean }
            });
            text.clear();
            if needs_text || clean.is_none() {
                self.with_commas(row, &cells, &mut text)?;
            }
            each(row.line, &text, clean)
        })?;
        Ok(read.notes)
    }

    /// Writes a row as it was typed, but with commas and decimal points.
    fn with_commas(&self, row: &Row<'_>, clean: &[&str], to: &mut String) -> Result<(), String> {
        let (places, columns) = (&row.part.places, &self.table.layout.columns);
        // Only the reader knows what a backslash before a quote means.
        if row.part.separator == b','
            && row.part.format == sniff::Format::Csv
            && !row.written.contains("\\\"")
        {
            // Only empty cells can follow the last column.
            let cells = super::table::cells(row.written).chain(std::iter::repeat(""));
            match super::table::width(row.written) == row.part.width {
                true => to.push_str(row.written),
                false => to.push_str(&cells.take(row.part.width).collect::<Vec<_>>().join(",")),
            }
        } else {
            let mut cells: Vec<&str> = row.typed_cells().collect();
            for ((place, column), clean) in places.iter().zip(columns).zip(clean) {
                let Place::Cell(at) = place else { continue };
                let is_number =
                    |it: &str| ['.', ','].iter().any(|mark| sniff::number(it, *mark).is_some());
                if column.usual.is_some()
                    && self.clean.is_none()
                    && cells[*at].contains(',')
                    && is_number(cells[*at])
                {
                    let (place, name) = (row.part.place(row.line), &column.name);
                    return Err(format!("{place}: column `{name}`: {}", column.doubt));
                } else if is_formatted(column, cells[*at]) && !clean.is_empty() {
                    cells[*at] = clean;
                }
            }
            to.push_str(&joined(cells.into_iter()));
        }
        for place in places.iter().filter(|_| self.clean.is_some()) {
            if let Place::Partition(text) = place {
                to.extend([",", &quoted(text)]);
            }
        }
        Ok(())
    }
}

/// Whether a cell is a number with a decimal comma, or with marks between its thousands.
fn is_formatted(column: &Column, cell: &str) -> bool {
    matches!(column.kind, Type::Integer | Type::Number)
        && column.unit.is_none()
        && (cell.contains(',') || column.decimal == Some(','))
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use serde_json::{Value, json};

    use super::*;

    /// The header and the rows, between `|`. What a model with a layout gets follows `>`.
    fn read(bytes: impl AsRef<[u8]>, batch: Value, model: Option<&Inputs>) -> String {
        let batch: Batch = serde_json::from_value(batch).expect("valid");
        let all = || {
            let rows = Rows::open(&Source::bytes("a.csv", bytes.as_ref().into()), &batch, model)?;
            let mut text = rows.names.clone().unwrap_or_default();
            text.extend(rows.clean.iter().flat_map(|it| [">", it.1.as_deref().unwrap_or("")]));
            rows.read(true, |_, row, clean| {
                text.extend(["|", row].into_iter().chain(clean.iter().flat_map(|it| [">", it])));
                Ok(())
            })?;
            Ok(text)
        };
        all().unwrap_or_else(|error: String| error)
    }

    #[test]
    fn a_table_has_the_same_records_however_it_was_saved() {
        let plain = "name,size\n\"Jürgen\nMüller\",1.5\nGrößere Straße,2\n";
        let mut packed = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
        packed.write_all(plain.as_bytes()).expect("written");
        let outside =
            |end: &str| plain.replace("e\n", &format!("e{end}")).replace("5\n", &format!("5{end}"));
        for saved in [
            plain.as_bytes().to_vec(),
            format!("\u{feff}{}", plain.trim_end()).into_bytes(),
            format!("\n{} \n\x1a", outside("\r\n\r\n")).into_bytes(),
            format!("sep=;\n{}", plain.replace(',', ";")).into_bytes(),
            plain.replace(',', "\t").into_bytes(),
            format!("Sizes\n\n{}", plain.replace(',', ";").replace('.', ",")).into_bytes(),
            format!("Sizes,\n,\n{plain}Total,3.5\n,\n").into_bytes(),
            format!("\u{feff}{plain}").encode_utf16().flat_map(u16::to_le_bytes).collect(),
            encoding_rs::WINDOWS_1252.encode(plain).0.into_owned(),
            packed.finish().expect("packed"),
            zstd::encode_all(plain.as_bytes(), 1).expect("packed"),
        ] {
            let expected = "name,size|\"Jürgen\nMüller\",1.5|Größere Straße,2";
            assert_eq!(read(&saved, json!({}), None), expected, "{}", saved.escape_ascii());
        }
    }

    #[test]
    fn a_model_without_a_layout_gets_cells_as_they_were_typed() {
        for (saved, expected) in [
            ("1,5;2,125\n3;4\n", "|1.5,2.125|3,4"),
            ("a;b\n007;1.234,5\n", "a,b|007,1234.5"),
            ("a,b\n\"\\\"x, y\\\"\",2\n", "a,b|\"\"\"x, y\"\"\",2"),
            ("a,b\n 007 ,\"1,5\"\nNA,2\n", "a,b| 007 ,\"1,5\"|NA,2"),
            ("this is a very good film\nbad\n", "|this is a very good film|bad"),
            ("u1,good\nu22,bad\n", "|u1,good|u22,bad"),
            ("a good film\ndull\nnot for me\n", "|a good film|dull|not for me"),
            ("anna,good\nben,bad\n", "|anna,good|ben,bad"),
            ("a,2020,2021\nb,1,2\nc,3,4\n", "|a,2020,2021|b,1,2|c,3,4"),
            ("a,b\n1,2\n,\n,\n", "a,b|1,2"),
            ("Loved it!\nbad\n", "|Loved it!|bad"),
            ("ann@a.example,new\nbo@b.example,old\n", "|ann@a.example,new|bo@b.example,old"),
        ] {
            assert_eq!(read(saved, json!({}), None), expected);
        }
        for (saved, expected) in [
            ("1,2\n3,4\n\n3\n", "line 4 has 1 cells, expected 2"),
            ("a;b\n1,234;2\n7;3\n", "can be read in two ways"),
            ("id,2020\n1,5\n", "say `--header yes` or `--header no`"),
        ] {
            let found = read(saved, json!({}), None);
            assert!(found.contains(expected), "{found}");
        }
        assert_eq!(
            read("user,review\nu1,good\n", json!({ "header": "yes" }), None),
            "user,review|u1,good"
        );
    }

    #[test]
    fn a_model_with_a_layout_gets_its_own_columns() {
        let columns =
            json!([{ "name": "cap", "type": "text" }, { "name": "price", "type": "number" }]);
        let model = json!({ "layout": { "columns": columns }, "needed": [0, 1] });
        let mut model: Inputs = serde_json::from_value(model).expect("valid");
        let filter = |path: &str| json!({ "input_filter": path });
        for (saved, batch, expected) in [
            ("PRICE,Cap\n$5,NA\n", json!({}), "PRICE,Cap>price,cap|$5,NA>5,NA"),
            ("a;b,NA\n", json!({}), ">cap,price|a;b,NA>a;b,"),
            ("1,5;2,5;007\n", filter("$[2,1]"), ">price,cap|1.5,2.5,007>2.5,007"),
            ("id,price,cap\n7,1,x\n", filter("$[1:]"), "id,price,cap>price,cap|7,1,x>1,x"),
        ] {
            assert_eq!(read(saved, batch, Some(&model)), expected);
        }
        let found = read("id,price,cap\n7,1,x\n", filter("$[:2]"), Some(&model));
        assert!(found.contains("missing: `cap`"), "{found}");
        model.layout.has_header = false;
        assert_eq!(
            read("id,b,a\n7,1,x\n", filter("$['a','b']"), Some(&model)),
            "id,b,a>|7,1,x>x,1"
        );
    }
}
