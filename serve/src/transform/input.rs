//! Opens a file of a transform: finds its type, compression, encoding, separator and header, and reads its records.

use std::cell::Cell;
use std::io::{self, BufReader, Cursor, Read};
use std::rc::Rc;

use api::spec::transform::{Batch, Header, Split};
use encoding_rs::{Encoding, UTF_8};
use encoding_rs_io::DecodeReaderBytesBuilder;
use flate2::read::MultiGzDecoder;
use sniff::Content;

use super::records::Records;
use super::table::{self, HEAD_ROWS};
use crate::content::media_type;

/// So much of a file tells its encoding and whether it has a header.
const HEAD_BYTES: u64 = 64 << 10;
const BOM: &str = "\u{feff}";
const BLANK: &str = "it is blank, which may be a missing value in a table of one column: write `\"\"` there, or remove the line";

/// The endings of names, with the type of the content and its records.
const TYPES: [(&[&str], &str, Split); 12] = [
    (&["csv", "tsv"], "text/csv", Split::Line),
    (&["jsonl", "ndjson", "jsonlines"], "application/jsonlines", Split::Line),
    (&["txt"], "text/plain", Split::Line),
    (&["libsvm", "svm"], "text/libsvm", Split::Line),
    (&["json"], "application/json", Split::None),
    (&["rec", "recordio"], "application/x-recordio", Split::RecordIo),
    (&["tfrecord", "tfrecords"], "application/x-tfexample", Split::TfRecord),
    (&["npy"], "application/x-npy", Split::None),
    (&["parquet"], "application/x-parquet", Split::None),
    (&["png"], "image/png", Split::None),
    (&["jpg", "jpeg"], "image/jpeg", Split::None),
    (&["bmp", "gif", "tif", "tiff", "webp"], "application/x-image", Split::None),
];

/// What can be taken apart.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Syntax {
    Csv,
    Json,
    /// Other text.
    Text,
    Binary,
}

impl Syntax {
    pub(super) fn of(content_type: &str) -> Self {
        match media_type(content_type).as_str() {
            "text/csv" | "csv" => Self::Csv,
            "application/json" | "application/jsonlines" => Self::Json,
            other if other.starts_with("text/") => Self::Text,
            _ => Self::Binary,
        }
    }
}

/// What the records of a file are.
#[derive(Clone, Debug)]
pub(super) struct Format {
    /// The file's path below the address of the data.
    pub(super) name: String,
    pub(super) content_type: Option<String>,
    pub(super) syntax: Syntax,
    pub(super) split: Split,
    /// Most records in a request.
    pub(super) records: usize,
    /// The header row of CSV.
    pub(super) names: Option<String>,
}

impl Format {
    /// `records`: the most that the model takes.
    pub(super) fn of(name: &str, batch: &Batch, records: u32) -> Result<Self, String> {
        let lower = name.to_lowercase();
        let ending = lower.trim_end_matches(".gz").rsplit_once('.').unwrap_or_default().1;
        let by_name = TYPES.iter().find(|(endings, ..)| endings.contains(&ending));
        let given = batch.content_type.as_deref();
        let Some(kind) = given.or(by_name.map(|it| it.1)).or(batch.is_verbatim.then_some(""))
        else {
            let advice = "name it, such as with `--content-type text/csv`, or move the file away";
            return Err(format!("`{name}`: the name does not tell its type: {advice}"));
        };
        let media = media_type(kind);
        // Each line of JSON Lines is JSON.
        let lines =
            by_name.filter(|it| it.1 == "application/jsonlines" && media == "application/json");
        let by_type = lines.or(TYPES.iter().find(|it| it.1 == media)).or(by_name).map(|it| it.2);
        let split = batch.split.or(by_type.filter(|_| !batch.is_verbatim)).unwrap_or(Split::None);
        // A model would take several lines of these for one record.
        let is_one = ["text/plain", "application/json"].contains(&media.as_str())
            && !batch.is_verbatim
            && batch.records.is_none();
        let syntax = Syntax::of(kind);
        let needs_parts = batch.joins || batch.input_filter.is_some();
        if needs_parts && syntax == Syntax::Csv && split != Split::Line {
            return Err(format!("`{name}`: to filter or join CSV, split it into lines"));
        } else if needs_parts && !matches!(syntax, Syntax::Csv | Syntax::Json) {
            return Err(format!("`{name}`: filters and joins need CSV or JSON, found `{kind}`"));
        }
        Ok(Self {
            name: name.to_owned(),
            content_type: if batch.is_verbatim { given } else { Some(kind) }.map(str::to_owned),
            syntax,
            split,
            records: if is_one || split == Split::None { 1 } else { records as usize },
            names: None,
        })
    }

    /// "`a.csv`, lines 3 to 7".
    pub(super) fn place(&self, first: u64, last: u64) -> String {
        let (name, noun) = (&self.name, if self.split == Split::Line { "line" } else { "record" });
        match self.split {
            Split::None => format!("`{name}`"),
            _ if first == last => format!("`{name}`, {noun} {first}"),
            _ => format!("`{name}`, {noun}s {first} to {last}"),
        }
    }
}

/// Counts the bytes that pass.
struct Counted<R>(R, Rc<Cell<u64>>);

impl<R: Read> Read for Counted<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.0.read(buffer).inspect(|bytes| self.1.set(self.1.get() + *bytes as u64))
    }
}

type Reader<'a> = Box<dyn Read + 'a>;

/// The first bytes of a reader, and all of it.
fn peek(mut reader: Reader<'_>, bytes: u64) -> io::Result<(Vec<u8>, Reader<'_>)> {
    let mut head = Vec::new();
    (&mut reader).take(bytes).read_to_end(&mut head)?;
    Ok((head.clone(), Box::new(Cursor::new(head).chain(reader))))
}

fn encoding_of(head: &[u8]) -> io::Result<&'static Encoding> {
    if let Some((encoding, _)) = Encoding::for_bom(head) {
        return Ok(encoding);
    }
    // It must not end in the middle of a character.
    let is_cut = head.len() as u64 == HEAD_BYTES;
    let end = head.iter().rposition(|byte| is_cut && *byte < b'0').map_or(head.len(), |at| at & !1);
    let end = if head.contains(&0) { end } else { head.len().min(end + 1) };
    let is_utf8 = str::from_utf8(head).err().is_none_or(|e| is_cut && e.error_len().is_none());
    if is_utf8 && !head.contains(&0) {
        return Ok(UTF_8);
    }
    match sniff::decode(head[..end].to_vec()) {
        Content::Text(_, encoding) => Ok(encoding),
        Content::NotText if !is_utf8 => Err(io::Error::other("it is no text")),
        // The record will be named.
        _ => Ok(UTF_8),
    }
}

/// An open file.
pub(super) struct Input<'a> {
    records: Records<BufReader<Counted<Reader<'a>>>>,
    /// The bytes that were read from the file.
    stored: Rc<Cell<u64>>,
    /// Whether records are checked and lose what is not their content.
    is_text: bool,
    is_verbatim: bool,
    is_converted: bool,
    has_decimal_commas: bool,
    /// The number of lines above a table.
    titles: u64,
    /// The number of cells in the rows of CSV.
    width: Option<usize>,
    /// Records that were read to find the header, the next one last.
    ahead: Vec<(u64, Vec<u8>)>,
}

impl<'a> Input<'a> {
    /// Adds the header to `format`. An error comes with its line, or with 0.
    pub(super) fn open(
        file: impl Read + 'a,
        format: &mut Format,
        batch: &Batch,
        bytes_max: u64,
    ) -> Result<Self, (u64, io::Error)> {
        let mut input = Self::new(file, format, batch, bytes_max).map_err(|error| (0, error))?;
        if input.records.separator.is_none() || batch.is_verbatim && batch.header.is_none() {
            return Ok(input);
        }
        let (mut ahead, mut record, mut bytes) = (Vec::new(), Vec::new(), 0);
        while ahead.len() < HEAD_ROWS
            && (ahead.len() < 2 || bytes < HEAD_BYTES)
            && let Some(place) = input.next(&mut record)?
        {
            bytes += record.len() as u64;
            ahead.push((place, record.clone()));
        }
        let rows: Vec<&str> = ahead.iter().filter_map(|it| str::from_utf8(&it.1).ok()).collect();
        if let Some((first, next)) = rows.split_first() {
            let text = "it could be a record or the names of the columns: say `--header yes` or `--header no`";
            let given = batch.header.map(|header| header != Header::No);
            let has_names = given.or_else(|| table::is_header(first, next));
            if has_names.ok_or_else(|| (ahead[0].0, io::Error::other(text)))? {
                format.names = Some((*first).to_owned());
            }
        }
        input.ahead = ahead.into_iter().skip(usize::from(format.names.is_some())).rev().collect();
        Ok(input)
    }

    fn new(file: impl Read + 'a, format: &Format, batch: &Batch, max: u64) -> io::Result<Self> {
        let (stored, is_verbatim) = (Rc::default(), batch.is_verbatim);
        let (first, mut reader) = peek(Box::new(Counted(file, Rc::clone(&stored))), 2)?;
        let is_wanted = format.content_type.as_ref().is_some_and(|kind| kind.contains("gzip"));
        // The length of a TFRecord can look like gzip.
        let is_packed = first == [0x1f, 0x8b]
            && (format.split != Split::TfRecord || format.name.ends_with(".gz"));
        if !first.is_empty() && (batch.is_gzip || is_packed && !is_verbatim && !is_wanted) {
            reader = Box::new(MultiGzDecoder::new(reader));
        }
        let is_text = format.syntax != Syntax::Binary
            && matches!(format.split, Split::Line | Split::None)
            && (!is_verbatim || batch.has_filters());
        let (mut line_end, mut separator, mut is_converted) = (b'\n', b',', false);
        let is_csv = is_text && format.syntax == Syntax::Csv && format.split == Split::Line;
        let (mut titles, mut has_decimal_commas) = (0, false);
        if is_text && !is_verbatim {
            let (head, all) = peek(reader, HEAD_BYTES)?;
            let (encoding, is_cut) = (encoding_of(&head)?, head.len() as u64 == HEAD_BYTES);
            let head = encoding.decode_with_bom_removal(&head).0;
            let outside: String = head.split('"').step_by(2).collect();
            if !outside.contains('\n') && outside.trim_end().contains('\r') {
                line_end = b'\r';
            }
            is_converted = encoding != UTF_8;
            if is_csv {
                // A number that is cut off could seem to have a decimal comma.
                let end = head.rfind(char::from(line_end)).filter(|_| is_cut);
                let (above, rest) =
                    table::split_titles(&head[..end.unwrap_or(head.len())], line_end);
                separator = table::separator_of(rest);
                has_decimal_commas = table::has_decimal_commas(rest, separator, line_end);
                titles = above.matches(char::from(line_end)).count() as u64;
                if titles > 0 {
                    let place = format.place(1, titles);
                    eprintln!("cluster: {place}: a title above the table is ignored");
                }
            }
            let mut decoder = DecodeReaderBytesBuilder::new();
            decoder.encoding(is_converted.then_some(encoding)).utf8_passthru(true).strip_bom(true);
            reader = Box::new(decoder.build(all));
        }
        let records = Records {
            reader: BufReader::with_capacity(HEAD_BYTES as usize, Counted(reader, Rc::default())),
            split: format.split,
            line_end,
            separator: is_csv.then_some(separator),
            has_frames: format.records > 1,
            bytes_max: max,
            place: 0,
            read: 0,
        };
        let (width, ahead) = Default::default();
        Ok(Self {
            records,
            stored,
            is_text,
            is_verbatim,
            is_converted,
            has_decimal_commas,
            titles,
            width,
            ahead,
        })
    }

    /// Reads the next record, and returns its line or number. Blank lines are no records, unless all is sent as it is.
    pub(super) fn next(&mut self, record: &mut Vec<u8>) -> Result<Option<u64>, (u64, io::Error)> {
        if let Some((place, next)) = self.ahead.pop() {
            *record = next;
            return Ok(Some(place));
        }
        let (is_first, mut blank) = (self.width.is_none(), None);
        loop {
            let has_more = self.records.next(record).map_err(|e| (self.records.place, e))?;
            let (place, is_alone) = (self.records.place, !self.records.has_frames);
            let is_record = match self.records.split {
                _ if !has_more => return Ok(None),
                _ if place <= self.titles => continue,
                _ if self.is_text => self.tidy(record).map_err(|e| (place, io::Error::other(e)))?,
                Split::Line => !is_alone || !record.trim_ascii().is_empty(),
                _ => true,
            };
            if !is_record {
                blank = blank.or(Some(place).filter(|_| !record.starts_with(b"sep=")));
                continue;
            }
            // Skipping it would move all later answers. Above a header or a text, it is no missing number.
            let is_top = is_first && record.iter().any(u8::is_ascii_alphabetic);
            return match blank.filter(|_| self.width == Some(1) && !is_top) {
                Some(blank) => Err((blank, io::Error::other(BLANK))),
                None => Ok(Some(place)),
            };
        }
    }

    /// Returns whether anything is left of a record.
    fn tidy(&mut self, record: &mut Vec<u8>) -> Result<bool, String> {
        record.pop_if(|last| *last == b'\r');
        if record.starts_with(BOM.as_bytes()) {
            record.drain(..BOM.len());
        }
        let is_sound = |text: &&str| !(self.is_converted && text.contains('\u{fffd}'));
        let text = str::from_utf8(record).ok().filter(is_sound).filter(|_| !record.contains(&0));
        let text = text.ok_or("it has bytes that are no text: save the file as UTF-8")?;
        let separator = self.records.separator;
        // DOS ends a file with Ctrl-Z.
        let is_blank = |it: char| it == '\x1a' || it.is_whitespace() && separator != Some(it as u8);
        if text.chars().all(is_blank) {
            return Ok(false);
        }
        let Some(separator) = separator.filter(|_| !self.is_verbatim) else { return Ok(true) };
        if let (None, Some(&[named])) = (self.width, text.strip_prefix("sep=").map(str::as_bytes)) {
            // Excel reads the separator from such a line.
            self.records.separator = Some(named);
            return Ok(false);
        }
        let found = table::width(text, separator);
        let expected = *self.width.get_or_insert(found);
        if found != expected {
            let found = api::count(found, "column");
            return Err(format!("found {found}, expected {expected} as in the first row"));
        }
        if separator != b',' {
            *record = table::with_commas(text, separator, self.has_decimal_commas)?.into_bytes();
        }
        Ok(true)
    }

    /// About how many bytes of the file the records so far take.
    pub(super) fn position(&self) -> u64 {
        let reader = &self.records.reader;
        let decoded = reader.get_ref().1.get();
        let used = decoded - reader.buffer().len() as u64;
        (u128::from(self.stored.get()) * u128::from(used) / u128::from(decoded.max(1))) as u64
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;

    fn read(bytes: &[u8]) -> String {
        let batch = Batch::default();
        let (mut format, mut record) = (Format::of("a.csv", &batch, 9).expect("CSV"), Vec::new());
        let mut all = || {
            let mut input = Input::open(bytes, &mut format, &batch, 99)?;
            let mut text = format.names.clone().unwrap_or_default();
            while input.next(&mut record)?.is_some() {
                text = format!("{text}|{}", String::from_utf8_lossy(&record));
            }
            Ok(text)
        };
        all().unwrap_or_else(|(line, error): (u64, io::Error)| format!("{line}: {error}"))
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
            format!("{BOM}{}", plain.trim_end()).into_bytes(),
            format!("\n{} \n\x1a", outside("\r\n\r\n")).into_bytes(),
            outside("\r").replace("2\n", "2\r").into_bytes(),
            format!("sep=;\n{}", plain.replace(',', ";")).into_bytes(),
            plain.replace(',', "\t").into_bytes(),
            format!("Sizes, by name\n\n{}", plain.replace(',', ";").replace('.', ",")).into_bytes(),
            format!("Sizes,\n,\n{plain}").into_bytes(),
            format!("{BOM}{plain}").encode_utf16().flat_map(u16::to_le_bytes).collect(),
            plain.encode_utf16().flat_map(u16::to_be_bytes).collect(),
            encoding_rs::WINDOWS_1252.encode(plain).0.into_owned(),
            packed.finish().expect("packed"),
        ] {
            assert_eq!(
                read(&saved),
                "name,size|\"Jürgen\nMüller\",1.5|Größere Straße,2",
                "{saved:?}"
            );
        }
        assert_eq!(read(b"1,2\n\n3\n"), "3: found 1 column, expected 2 as in the first row");
        for (saved, expected) in [
            ("1,5;2,125\n3;4\n", "|1.5,2.125|3,4"),
            (
                "a;b\n1,234;2\n",
                "2: found `1,234`, expected a decimal point and no thousands separator",
            ),
            (
                "a;b\n1,5;1.234,5\n",
                "2: found `1.234,5`, expected a decimal comma and no thousands separator",
            ),
            ("Sizes\n1,2,3\n", "|1,2,3"),
            ("anna,,\nbert,1,2\ncleo,3,4\n", "|anna,,|bert,1,2|cleo,3,4"),
            ("heat\n20,5\n", "2: found 2 columns, expected 1 as in the first row"),
            ("\nheat\n1\n\"\"\n2\n\n", "heat|1|\"\"|2"),
            ("1\n\n2\n", &*format!("2: {BLANK}")),
        ] {
            assert_eq!(read(saved.as_bytes()), expected);
        }
    }
}
