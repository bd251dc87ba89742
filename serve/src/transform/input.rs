//! Opens an input file of a batch transform: detects its type, compression and encoding, and reads
//! its records. `rows.rs` reads tables. A *verbatim* transform (`batch.is_verbatim`) sends its
//! input unconverted.

use std::io::{self, BufRead, BufReader, Read};

use api::spec::transform::{BatchConfig, SplitType};
use flate2::read::MultiGzDecoder;
use serde::{Deserialize, Serialize};
use table_reader::{TableSource, TextState, Utf8Reader};

use super::ids::InferenceIds;
use super::records::RecordReader;
use crate::content::{charset, media_type};

const BOM: &str = "\u{feff}";
const BUFFER_BYTES: usize = 1 << 16;

/// File extensions, with their content type and record splitting.
const FILE_TYPES: [(&[&str], &str, SplitType); 12] = [
    (&["csv", "tsv", "xlsx"], "text/csv", SplitType::Line),
    (&["jsonl", "ndjson", "jsonlines"], "application/jsonlines", SplitType::Line),
    (&["txt"], "text/plain", SplitType::Line),
    (&["libsvm", "svm"], "text/libsvm", SplitType::Line),
    (&["json"], "application/json", SplitType::None),
    (&["rec", "recordio"], "application/x-recordio", SplitType::RecordIo),
    (&["tfrecord", "tfrecords"], "application/x-tfexample", SplitType::TfRecord),
    (&["npy"], "application/x-npy", SplitType::None),
    (&["parquet"], "application/x-parquet", SplitType::None),
    (&["png"], "image/png", SplitType::None),
    (&["jpg", "jpeg"], "image/jpeg", SplitType::None),
    (&["bmp", "gif", "tif", "tiff", "webp"], "application/x-image", SplitType::None),
];

/// The structure of a record, which determines whether it can be filtered or joined.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RecordSyntax {
    Csv,
    Json,
    /// Other text.
    Text,
    Binary,
}

impl RecordSyntax {
    pub(super) fn from_content_type(content_type: &str) -> Self {
        match media_type(content_type).as_str() {
            "text/csv" | "csv" => Self::Csv,
            "application/json" | "application/jsonlines" => Self::Json,
            other if other.starts_with("text/") => Self::Text,
            _ => Self::Binary,
        }
    }
}

/// How a file's records are read and sent.
#[derive(Clone, Debug)]
pub(super) struct FileFormat {
    /// The file's path relative to the input URI.
    pub(super) name: String,
    pub(super) content_type: Option<String>,
    pub(super) syntax: RecordSyntax,
    pub(super) split: SplitType,
    /// The limit per request.
    pub(super) max_records: usize,
    /// The header row of CSV.
    pub(super) header_row: Option<String>,
    /// What the model receives:
    /// - `None`: raw rows.
    /// - `Some(None)`: normalized cells without column names.
    /// - `Some(Some(header))`: normalized cells under this header.
    pub(super) normalized_header: Option<Option<String>>,
    /// Present if the records of the output get ids.
    pub(super) ids: Option<InferenceIds>,
}

impl FileFormat {
    /// Chooses the format for a file. `max_records` is the model's limit per request.
    /// `is_partitioned` means that the model needs a column whose value is in a folder name.
    pub(super) fn detect(
        name: &str,
        batch: &BatchConfig,
        max_records: u32,
        is_partitioned: bool,
    ) -> Result<Self, String> {
        let lowercase_name = name.to_lowercase();
        let extension = [".gz", ".zst", ".zstd", ".xz"]
            .into_iter()
            .fold(lowercase_name.as_str(), |name, suffix| name.trim_end_matches(suffix))
            .rsplit_once('.');
        let needs_fields = batch.joins_input || batch.input_filter.is_some();
        // Parquet is sent whole. If its rows are needed, they are sent as CSV instead.
        let needs_rows = needs_fields || is_partitioned || batch.split == Some(SplitType::Line);
        let extension = match extension.unwrap_or_default().1 {
            "parquet" if needs_rows && !batch.is_verbatim => "csv",
            extension => extension,
        };

        let type_from_name =
            FILE_TYPES.iter().find(|(extensions, ..)| extensions.contains(&extension));
        let declared_type = batch.content_type.as_deref();
        let Some(content_type) =
            declared_type.or(type_from_name.map(|it| it.1)).or(batch.is_verbatim.then_some(""))
        else {
            let advice = "specify it, for example with `--content-type text/csv`, or move the file elsewhere";
            return Err(format!(
                "`{name}`: cannot infer the content type from the file name: {advice}"
            ));
        };

        let media = media_type(content_type);
        // A JSON Lines file that is declared as `application/json` is still split into lines, since
        // each line is valid JSON.
        let json_lines_type = type_from_name
            .filter(|it| it.1 == "application/jsonlines" && media == "application/json");
        let default_split = json_lines_type
            .or(FILE_TYPES.iter().find(|it| it.1 == media))
            .or(type_from_name)
            .map(|it| it.2);
        let split =
            batch.split.or(default_split.filter(|_| !batch.is_verbatim)).unwrap_or(SplitType::None);

        // With these types, a model would treat several lines as one record.
        let sends_records_singly = ["text/plain", "application/json"].contains(&media.as_str())
            && !batch.is_verbatim
            && batch.records.is_none();

        let syntax = RecordSyntax::from_content_type(content_type);
        if needs_fields && syntax == RecordSyntax::Csv && split != SplitType::Line {
            return Err(format!("`{name}`: to filter or join CSV, split it into lines"));
        } else if needs_fields && !matches!(syntax, RecordSyntax::Csv | RecordSyntax::Json) {
            return Err(format!(
                "`{name}`: filters and joins need CSV or JSON, found `{content_type}`"
            ));
        }

        let content_type = match syntax {
            _ if batch.is_verbatim => declared_type.map(str::to_owned),
            RecordSyntax::Binary => Some(content_type.to_owned()),
            // Drop `charset`, because the model gets the text in UTF-8.
            _ => {
                let is_kept = |part: &&str| !part.trim().to_lowercase().starts_with("charset");
                Some(content_type.split(';').filter(is_kept).collect::<Vec<_>>().join(";"))
            }
        };

        Ok(Self {
            name: name.to_owned(),
            content_type,
            syntax,
            split,
            max_records: if sends_records_singly || split == SplitType::None {
                1
            } else {
                max_records as usize
            },
            header_row: None,
            normalized_header: None,
            ids: None,
        })
    }

    /// Returns whether the records are table rows.
    pub(super) fn is_table(&self) -> bool {
        self.syntax == RecordSyntax::Csv && self.split == SplitType::Line
    }

    /// Returns whether each line is a plain text record, which may be empty.
    pub(super) fn is_plain_text_lines(&self) -> bool {
        let content_type = self.content_type.as_deref().map(media_type);
        self.split == SplitType::Line && content_type.as_deref() == Some("text/plain")
    }

    /// Formats a location such as "`a.csv`, lines 3 to 7".
    pub(super) fn describe_range(&self, first: u64, last: u64) -> String {
        let name = &self.name;
        let noun = if self.split == SplitType::Line { "line" } else { "record" };
        match self.split {
            SplitType::None => format!("`{name}`"),
            _ if first == last => format!("`{name}`, {noun} {first}"),
            _ => format!("`{name}`, {noun}s {first} to {last}"),
        }
    }
}

/// A point between two records, at which another reader can continue.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(super) struct InputPosition {
    /// The number of preceding bytes, after any decoding.
    pub(super) offset: u64,
    /// The number of preceding lines or records.
    read_count: u64,
    /// `None` if the bytes are not decoded.
    text_state: Option<TextState>,
}

enum InputBytes {
    Raw(BufReader<Box<dyn Read + Send>>),
    Decoded(Utf8Reader<'static>),
}

/// Counts the bytes that have been consumed.
struct CountingReader {
    bytes: InputBytes,
    offset: u64,
}

impl BufRead for CountingReader {
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        match &mut self.bytes {
            InputBytes::Raw(reader) => reader.fill_buf(),
            InputBytes::Decoded(reader) => reader.fill_buf(),
        }
    }

    fn consume(&mut self, length: usize) {
        self.offset += length as u64;
        match &mut self.bytes {
            InputBytes::Raw(reader) => reader.consume(length),
            InputBytes::Decoded(reader) => reader.consume(length),
        }
    }
}

impl Read for CountingReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = self.fill_buf()?.read(buffer)?;
        self.consume(length);
        Ok(length)
    }
}

/// Reads the records of an input file.
pub(super) struct InputReader {
    records: RecordReader<CountingReader>,
    is_compressed: bool,
    /// Whether records are validated as text, and stripped of byte order marks and carriage
    /// returns.
    is_text: bool,
    /// Whether a blank line is a record.
    keeps_blank_lines: bool,
}

impl InputReader {
    /// Opens a file. `raw_reader` yields the bytes of `source` without decompression.
    pub(super) fn open(
        source: &TableSource,
        raw_reader: impl Read + Send + 'static,
        format: &FileFormat,
        batch: &BatchConfig,
        max_record_bytes: u64,
    ) -> io::Result<Self> {
        let is_verbatim = batch.is_verbatim;
        let mut raw_reader = BufReader::new(raw_reader);
        let model_wants_compressed = format.content_type.as_ref().is_some_and(|content_type| {
            content_type.contains("gzip")
                || content_type.contains("zstd")
                || content_type.contains("x-xz")
        });
        // A TFRecord file starts with a length, which can look like gzip's magic number. Trust only
        // the extension there.
        let may_be_compressed = format.split != SplitType::TfRecord || format.name.ends_with(".gz");
        let mut is_compressed = batch.is_gzip;
        let bytes: Box<dyn Read + Send> = if batch.is_gzip && !raw_reader.fill_buf()?.is_empty() {
            Box::new(MultiGzDecoder::new(raw_reader))
        } else if may_be_compressed && !is_verbatim && !model_wants_compressed {
            let (content, _, was_decompressed) = source.open()?;
            is_compressed = was_decompressed;
            content
        } else {
            Box::new(raw_reader)
        };

        let is_text = format.syntax != RecordSyntax::Binary
            && matches!(format.split, SplitType::Line | SplitType::None)
            && (!is_verbatim
                || batch.has_filters()
                || batch.adds_ids && format.split == SplitType::Line);
        let bytes = if is_text && !is_verbatim {
            let label = batch.content_type.as_deref().and_then(charset);
            let mut text = Utf8Reader::with_label(label, bytes).map_err(io::Error::other)?;
            text.fill_buf()?;
            InputBytes::Decoded(text)
        } else {
            InputBytes::Raw(BufReader::with_capacity(BUFFER_BYTES, bytes))
        };

        let records = RecordReader {
            reader: CountingReader { bytes, offset: 0 },
            split: format.split,
            tracks_csv_quotes: is_text && format.is_table(),
            keeps_frames: format.max_records > 1,
            max_record_bytes,
            position: 0,
            read_count: 0,
        };
        Ok(Self {
            records,
            is_compressed,
            is_text,
            keeps_blank_lines: !is_verbatim && format.is_plain_text_lines(),
        })
    }

    /// Returns whether a reader can start in the middle of the file, judging by its start.
    pub(super) fn can_seek(&self) -> bool {
        !self.is_compressed && self.position().text_state != Some(TextState::Converted)
    }

    /// Returns the position after the latest record.
    pub(super) fn position(&self) -> InputPosition {
        let CountingReader { bytes, offset } = &self.records.reader;
        let text_state = match bytes {
            InputBytes::Raw(_) => None,
            InputBytes::Decoded(text) => Some(text.state()),
        };
        InputPosition { offset: *offset, read_count: self.records.read_count, text_state }
    }

    /// Continues where another reader of the same uncompressed file was after a record. `open_at`
    /// opens the file at a byte offset.
    pub(super) fn seek(
        &mut self,
        InputPosition { offset, read_count, text_state }: InputPosition,
        open_at: impl FnOnce(u64) -> Box<dyn Read + Send>,
    ) -> io::Result<()> {
        let bytes = match (text_state, &self.records.reader.bytes) {
            (Some(state), InputBytes::Decoded(text)) => {
                InputBytes::Decoded(text.resume(state, offset, open_at)?)
            }
            _ => InputBytes::Raw(BufReader::with_capacity(BUFFER_BYTES, open_at(offset))),
        };
        self.records.reader = CountingReader { bytes, offset };
        self.records.read_count = read_count;
        Ok(())
    }

    /// Reads the next record. Both success and errors carry its line or record number.
    pub(super) fn next_record(
        &mut self,
        record: &mut Vec<u8>,
    ) -> Result<Option<u64>, (u64, io::Error)> {
        loop {
            let has_record =
                self.records.next_record(record).map_err(|e| (self.records.position, e))?;
            let position = self.records.position;
            // Record framing is kept only if a request can hold several records.
            let is_sent_alone = !self.records.keeps_frames;
            let is_record = match self.records.split {
                _ if !has_record => return Ok(None),
                _ if self.is_text => {
                    self.normalize_line(record).map_err(|e| (position, io::Error::other(e)))?
                }
                SplitType::Line => !is_sent_alone || !record.trim_ascii().is_empty(),
                _ => true,
            };
            if is_record {
                return Ok(Some(position));
            }
        }
    }

    /// Cleans and validates a line, and returns whether it is a record.
    fn normalize_line(&self, record: &mut Vec<u8>) -> Result<bool, &'static str> {
        record.pop_if(|last| *last == b'\r');
        if record.starts_with(BOM.as_bytes()) {
            record.drain(..BOM.len());
        }

        let text = str::from_utf8(record).ok().filter(|_| !record.contains(&0));
        let text =
            text.ok_or("it contains bytes that are not valid text: save the file as UTF-8")?;
        // DOS ends a file with Ctrl-Z.
        let text = text.trim();
        Ok(text != "\x1a" && (self.keeps_blank_lines || !text.is_empty()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_reader_continues_at_any_position() {
        let filler = format!("{}\r\n\n", "x".repeat(16_381)).repeat(8);
        let filler = filler.as_bytes();
        let umlauts = "Köln, Zürich\n".as_bytes();
        let files = [
            [BOM.as_bytes(), filler, umlauts].concat(),
            [filler, umlauts, filler].concat(),
            [filler, BOM.as_bytes(), filler].concat(),
        ];

        for (content, is_verbatim) in files.iter().flat_map(|it| [(it, false), (it, true)]) {
            let batch =
                BatchConfig { is_verbatim, split: Some(SplitType::Line), ..BatchConfig::default() };
            let source = TableSource::from_bytes("a.jsonl", content.clone());
            let format = FileFormat::detect("a.jsonl", &batch, 9, false).expect("known");
            let open_at = |offset: u64| -> Box<dyn Read + Send> {
                Box::new(io::Cursor::new(content[offset as usize..].to_vec()))
            };
            let open =
                || InputReader::open(&source, open_at(0), &format, &batch, 1 << 20).expect("open");

            let mut sequential = open();
            let mut resumed = open();
            let mut expected = Vec::new();
            let mut actual = Vec::new();
            while let Some(line) = sequential.next_record(&mut expected).expect("a record") {
                assert_eq!(resumed.next_record(&mut actual).expect("a record"), Some(line));
                assert!(actual == expected, "line {line}");

                let position = resumed.position();
                resumed = open();
                resumed.seek(position, open_at).expect("seekable");
            }
            assert_eq!(resumed.next_record(&mut actual).expect("the end"), None);
        }
    }

    #[test]
    fn the_content_type_names_the_encoding() {
        let bytes: &[u8] = b"a\nK\xf6ln\n";
        let source = TableSource::from_bytes("a.txt", bytes.into());
        let open = |content_type: &str| {
            let batch =
                BatchConfig { content_type: Some(content_type.into()), ..BatchConfig::default() };
            let format = FileFormat::detect("a.txt", &batch, 9, false).expect("known");
            assert_eq!(format.content_type.as_deref(), Some("text/plain"));
            let mut input = InputReader::open(&source, bytes, &format, &batch, 99).expect("open");
            assert_eq!(input.next_record(&mut Vec::new()).expect("a record"), Some(1));
            input
        };

        let mut record = Vec::new();
        let (_, error) = open("text/plain").next_record(&mut record).expect_err("not UTF-8");
        assert!(error.to_string().starts_with("line 2 is not UTF-8"), "{error}");

        let position = open("text/plain; charset=cp1252").position();
        let mut input = open("text/plain; charset=cp1252");
        input.seek(position, |_| Box::new(bytes)).expect("seekable");
        assert_eq!(input.next_record(&mut record).expect("a record"), Some(2));
        assert_eq!(record, "Köln".as_bytes());
    }

    #[test]
    fn blank_lines_are_records_in_plain_text_but_not_in_json_lines() {
        let read = |name: &str, bytes: &'static [u8]| {
            let batch = BatchConfig::default();
            let source = TableSource::from_bytes(name, bytes.into());
            let format = FileFormat::detect(name, &batch, 9, false).expect("known");
            let mut input = InputReader::open(&source, bytes, &format, &batch, 99).expect("open");
            let mut record = Vec::new();
            let mut rendered = String::new();
            while let Some(line) = input.next_record(&mut record).expect("a record") {
                rendered += &format!("{line}:{} ", String::from_utf8_lossy(&record));
            }
            rendered
        };

        assert_eq!(read("a.txt", b"K\xc3\xb6ln\r\n\r\nb\r\n\r\n\x1a"), "1:Köln 2: 3:b 4: ");
        assert_eq!(read("a.jsonl", b"\xef\xbb\xbf1\n\n2"), "1:1 3:2 ");
    }
}
