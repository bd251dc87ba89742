//! Opens a file of a transform: finds its type, compression and encoding, and reads its records. `rows.rs` reads tables.

use std::io::{self, BufRead, BufReader, Read};

use api::spec::transform::{Batch, Split};
use flate2::read::MultiGzDecoder;
use sniff::{Decoded, Source};

use super::ids::Ids;
use super::records::Records;
use crate::content::media_type;

const BOM: &str = "\u{feff}";

/// The endings of names, with the type of the content and its records.
const TYPES: [(&[&str], &str, Split); 12] = [
    (&["csv", "tsv", "xlsx"], "text/csv", Split::Line),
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
    /// Whether the model gets clean cells, and their header if it knows names.
    pub(super) clean: Option<Option<String>>,
    /// Present if the records of the output get ids.
    pub(super) ids: Option<Ids>,
}

impl Format {
    /// `records`: the most that the model takes. `is_partitioned`: it needs a column that is in the name of a folder.
    pub(super) fn of(
        name: &str,
        batch: &Batch,
        (records, is_partitioned): (u32, bool),
    ) -> Result<Self, String> {
        let lower = name.to_lowercase();
        let ending = lower.trim_end_matches(".gz").trim_end_matches(".zst").rsplit_once('.');
        let needs_parts = batch.joins || batch.input_filter.is_some();
        // Parquet is sent whole, unless its rows are needed.
        let needs_rows = needs_parts || is_partitioned || batch.split == Some(Split::Line);
        let ending = match ending.unwrap_or_default().1 {
            "parquet" if needs_rows && !batch.is_verbatim => "csv",
            ending => ending,
        };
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
            clean: None,
            ids: None,
        })
    }

    /// Whether its records are the rows of a table.
    pub(super) fn is_table(&self) -> bool {
        self.syntax == Syntax::Csv && self.split == Split::Line
    }

    /// Whether each line is a text, which can be empty.
    pub(super) fn has_texts(&self) -> bool {
        let kind = self.content_type.as_deref().map(media_type);
        self.split == Split::Line && kind.as_deref() == Some("text/plain")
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

/// An open file.
pub(super) struct Input {
    records: Records<Box<dyn BufRead>>,
    /// Whether records are checked and lose what is not their content.
    is_text: bool,
    /// Whether the text had another encoding than UTF-8.
    is_converted: bool,
    /// Whether a blank line is a record.
    keeps_blanks: bool,
}

impl Input {
    /// `raw` has the bytes of `source` as they are.
    pub(super) fn open(
        (source, raw): (&Source, impl Read + Send + 'static),
        format: &Format,
        batch: &Batch,
        bytes_max: u64,
    ) -> io::Result<Self> {
        let (is_verbatim, mut raw) = (batch.is_verbatim, BufReader::new(raw));
        let is_wanted = format
            .content_type
            .as_ref()
            .is_some_and(|kind| kind.contains("gzip") || kind.contains("zstd"));
        // The length of a TFRecord can look like gzip.
        let may_be_packed = format.split != Split::TfRecord || format.name.ends_with(".gz");
        let bytes: Box<dyn Read + Send> = if batch.is_gzip && !raw.fill_buf()?.is_empty() {
            Box::new(MultiGzDecoder::new(raw))
        } else if may_be_packed && !is_verbatim && !is_wanted {
            source.open()?.0
        } else {
            Box::new(raw)
        };
        let is_text = format.syntax != Syntax::Binary
            && matches!(format.split, Split::Line | Split::None)
            && (!is_verbatim
                || batch.has_filters()
                || batch.adds_ids && format.split == Split::Line);
        let mut is_converted = false;
        let reader: Box<dyn BufRead> = if is_text && !is_verbatim {
            let mut text = Decoded::new(bytes);
            text.fill_buf()?;
            is_converted = text.converted_from().is_some();
            Box::new(text)
        } else {
            Box::new(BufReader::with_capacity(1 << 16, bytes))
        };
        let records = Records {
            reader,
            split: format.split,
            has_quotes: is_text && format.is_table(),
            has_frames: format.records > 1,
            bytes_max,
            place: 0,
            read: 0,
        };
        Ok(Self {
            records,
            is_text,
            is_converted,
            keeps_blanks: !is_verbatim && format.has_texts(),
        })
    }

    /// Reads the next record, and returns its line or number. An error comes with that, too.
    pub(super) fn next(&mut self, record: &mut Vec<u8>) -> Result<Option<u64>, (u64, io::Error)> {
        loop {
            let has_more = self.records.next(record).map_err(|e| (self.records.place, e))?;
            let (place, is_alone) = (self.records.place, !self.records.has_frames);
            let is_record = match self.records.split {
                _ if !has_more => return Ok(None),
                _ if self.is_text => self.tidy(record).map_err(|e| (place, io::Error::other(e)))?,
                Split::Line => !is_alone || !record.trim_ascii().is_empty(),
                _ => true,
            };
            if is_record {
                return Ok(Some(place));
            }
        }
    }

    /// Returns whether a line is a record.
    fn tidy(&self, record: &mut Vec<u8>) -> Result<bool, &'static str> {
        record.pop_if(|last| *last == b'\r');
        if record.starts_with(BOM.as_bytes()) {
            record.drain(..BOM.len());
        }
        let is_sound = |text: &&str| !(self.is_converted && text.contains('\u{fffd}'));
        let text = str::from_utf8(record).ok().filter(is_sound).filter(|_| !record.contains(&0));
        let text = text.ok_or("it has bytes that are no text: save the file as UTF-8")?;
        // DOS ends a file with Ctrl-Z.
        let text = text.trim();
        Ok(text != "\x1a" && (self.keeps_blanks || !text.is_empty()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_empty_text_is_a_record_and_an_empty_line_of_json_is_none() {
        let read = |name: &str, bytes: &'static [u8]| {
            let (batch, source) = (Batch::default(), Source::bytes(name, bytes.into()));
            let format = Format::of(name, &batch, (9, false)).expect("known");
            let mut input = Input::open((&source, bytes), &format, &batch, 99).expect("open");
            let (mut record, mut all) = (Vec::new(), String::new());
            while let Some(line) = input.next(&mut record).expect("a record") {
                all += &format!("{line}:{} ", String::from_utf8_lossy(&record));
            }
            all
        };
        assert_eq!(read("a.txt", b"K\xf6ln\r\n\r\nb\r\n\r\n\x1a"), "1:Köln 2: 3:b 4: ");
        assert_eq!(read("a.jsonl", b"\xef\xbb\xbf1\n\n2"), "1:1 3:2 ");
    }
}
