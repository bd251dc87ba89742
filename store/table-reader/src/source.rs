//! Reopenable sources of a table's bytes.

use std::fs::File;
use std::io::{self, BufWriter, Cursor, Read, Seek, SeekFrom, Write};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use liblzma::read::XzDecoder;
use liblzma::stream::{CONCATENATED, Stream};
use serde::Deserialize;
use tempfile::NamedTempFile;

/// Allows the 2 GiB window of `zstd --long=31`, the largest that the program writes.
const MAX_ZSTD_WINDOW_LOG: u32 = 31;
/// Allows the 1.5 GiB dictionary that is the largest that `xz` writes. `xz -9` needs 65 MiB.
const MAX_XZ_MEMORY_BYTES: u64 = 2 << 30;

/// A table's file format.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum TableFormat {
    /// Delimited text, with any separator.
    Csv,
    /// A JSON document, or JSON Lines.
    Json,
    /// Apache Parquet.
    Parquet,
    /// Excel's `.xlsx`.
    Workbook,
}

pub(crate) type ByteReader = Box<dyn Read + Send>;
type RangeOpener = Arc<dyn Fn(Range<u64>) -> io::Result<ByteReader> + Send + Sync>;

/// A file, or the body of a request.
#[derive(Clone)]
pub struct TableSource {
    /// The name used in messages.
    pub name: String,
    /// The keys and values of folders such as `year=2024`.
    pub partitions: Vec<(String, String)>,
    /// The path, if the source is a local file.
    pub path: Option<PathBuf>,
    /// Whether this is an excerpt that ends before its file does, and therefore has no footer.
    pub has_more_rows: bool,
    /// Restricts a Parquet file to these row groups.
    pub row_groups: Option<Range<usize>>,
    opener: Arc<dyn Fn() -> io::Result<ByteReader> + Send + Sync>,
    /// The size and the opener, if the source was created from ranges.
    ranges: Option<(u64, RangeOpener)>,
}

impl TableSource {
    /// Creates a source from a function that reopens the bytes from the start.
    pub fn new(name: &str, opener: Arc<dyn Fn() -> io::Result<ByteReader> + Send + Sync>) -> Self {
        Self {
            name: name.into(),
            partitions: Vec::new(),
            path: None,
            has_more_rows: false,
            row_groups: None,
            opener,
            ranges: None,
        }
    }

    /// Creates a source of `size` bytes from a function that opens a byte range. A range is often
    /// not read to its end, so it should be fetched lazily.
    pub fn from_ranges(name: &str, size: u64, open_range: RangeOpener) -> Self {
        let ranges = Some((size, Arc::clone(&open_range)));
        Self { ranges, ..Self::new(name, Arc::new(move || open_range(0..size))) }
    }

    /// Returns the stored size, if the source can be read by ranges.
    pub(crate) fn size(&self) -> Option<u64> {
        match &self.ranges {
            Some((size, _)) => Some(*size),
            None => {
                let metadata = self.path.as_ref()?.metadata().ok()?;
                metadata.is_file().then_some(metadata.len())
            }
        }
    }

    /// Opens a range of the stored bytes, without decompression. The range may exceed the file.
    pub(crate) fn open_range(&self, range: Range<u64>) -> io::Result<ByteReader> {
        match (&self.ranges, &self.path) {
            (Some((size, _)), _) if range.start >= range.end.min(*size) => {
                Ok(Box::new(io::empty()))
            }
            (Some((size, open_range)), _) => open_range(range.start..range.end.min(*size)),
            (None, Some(path)) => {
                let mut file = File::open(path)?;
                file.seek(SeekFrom::Start(range.start))?;
                Ok(Box::new(file.take(range.end.saturating_sub(range.start))))
            }
            (None, None) => Err(io::ErrorKind::NotSeekable.into()),
        }
    }

    /// Reads from `offset` on, without causing any read-ahead.
    pub(crate) fn read_on_demand(&self, offset: u64) -> OnDemandReader {
        OnDemandReader { source: self.clone(), offset }
    }

    /// Creates an in-memory source.
    pub fn from_bytes(name: &str, content: Vec<u8>) -> Self {
        let content = Arc::<[u8]>::from(content);
        Self::new(name, Arc::new(move || Ok(Box::new(Cursor::new(content.clone())))))
    }

    /// Creates a file source. Folders between `root` and the file can be partitions.
    pub fn from_file(path: &Path, root: &Path) -> Self {
        let relative_path = path.strip_prefix(root).ok().filter(|it| it.file_name().is_some());
        let name = relative_path
            .map_or(path.file_name().unwrap_or_default(), Path::as_os_str)
            .to_string_lossy();

        let decode =
            |text| percent_encoding::percent_decode_str(text).decode_utf8_lossy().into_owned();
        let folders = name.rsplit_once('/').map_or("", |(folders, _)| folders).split('/');
        let pairs = folders.filter_map(|it| it.split_once('=')).filter(|(key, _)| !key.is_empty());
        let partitions = pairs
            .map(|(key, value)| {
                (decode(key), decode(value).replace("__HIVE_DEFAULT_PARTITION__", ""))
            })
            .collect();

        let owned_path = path.to_owned();
        let source = Self::new(&name, Arc::new(move || Ok(Box::new(File::open(&owned_path)?))));
        Self { partitions, path: Some(path.into()), ..source }
    }

    /// Opens the source, decompressing gzip, zstd and xz. Returns the reader, its first bytes, and
    /// whether it was compressed.
    pub fn open(&self) -> io::Result<(ByteReader, Vec<u8>, bool)> {
        Self::decompress((self.opener)()?)
    }

    /// Does the same as `open`, for any reader.
    pub fn decompress(bytes: ByteReader) -> io::Result<(ByteReader, Vec<u8>, bool)> {
        let peek = |mut bytes: ByteReader| -> io::Result<(ByteReader, Vec<u8>)> {
            let mut magic = Vec::new();
            bytes.by_ref().take(8).read_to_end(&mut magic)?;
            Ok((Box::new(Cursor::new(magic.clone()).chain(bytes)), magic))
        };

        let (bytes, magic) = peek(bytes)?;
        let (bytes, magic) = match magic[..] {
            [0x1f, 0x8b, ..] => peek(Box::new(flate2::read::MultiGzDecoder::new(bytes)))?,
            // `pzstd` starts with a skippable frame.
            [0x28, 0xb5, 0x2f, 0xfd, ..] | [0x50..=0x5f, 0x2a, 0x4d, 0x18, ..] => {
                let mut decoder = zstd::Decoder::new(bytes)?;
                decoder.window_log_max(MAX_ZSTD_WINDOW_LOG)?;
                peek(Box::new(decoder))?
            }
            [0xfd, b'7', b'z', b'X', b'Z', 0, ..] => {
                let stream = Stream::new_stream_decoder(MAX_XZ_MEMORY_BYTES, CONCATENATED)?;
                peek(Box::new(XzDecoder::new_stream(bytes, stream)))?
            }
            _ => return Ok((bytes, magic, false)),
        };
        Ok((bytes, magic, true))
    }

    /// Returns the content as a seekable file, as needed to read a Parquet footer. Copies the
    /// content unless it is an uncompressed local file.
    pub fn to_seekable_file(&self) -> io::Result<File> {
        match (self.open()?, &self.path) {
            ((_, _, false), Some(path)) => File::open(path),
            ((mut bytes, ..), _) => {
                let mut file = tempfile::tempfile()?;
                io::copy(&mut bytes, &mut file).map(|_| file)
            }
        }
    }
}

/// Opens a separate range for each read.
pub(crate) struct OnDemandReader {
    source: TableSource,
    offset: u64,
}

impl Read for OnDemandReader {
    fn read(&mut self, mut buffer: &mut [u8]) -> io::Result<usize> {
        let range = self.offset..self.offset.saturating_add(buffer.len() as u64);
        let length = io::copy(&mut self.source.open_range(range)?, &mut buffer)?;
        self.offset += length;
        Ok(length as usize)
    }
}

pub(crate) fn read_error(error: impl std::fmt::Display) -> String {
    format!("cannot be read: {error}")
}

/// CSV converted from a typed format. Strings are quoted, and other values are not.
#[derive(Default)]
pub(crate) struct CsvBuffer {
    pub(crate) text: String,
    /// Holds the rows that exceeded the memory limit.
    spill_file: Option<BufWriter<NamedTempFile>>,
}

impl CsvBuffer {
    pub(crate) fn end_row(&mut self) -> Result<(), String> {
        self.text.push('\n');
        if self.text.len() > 32 << 20 { self.spill().map_err(read_error) } else { Ok(()) }
    }

    fn spill(&mut self) -> io::Result<()> {
        let file = match &mut self.spill_file {
            Some(file) => file,
            empty_slot => empty_slot.insert(BufWriter::new(NamedTempFile::new()?)),
        };
        file.write_all(std::mem::take(&mut self.text).as_bytes())
    }

    pub(crate) fn finish(mut self) -> Result<TableSource, String> {
        if self.spill_file.is_some() {
            self.spill().map_err(read_error)?;
        }

        let Some(file) = self.spill_file else {
            return Ok(TableSource::from_bytes("", self.text.into()));
        };
        let file = file.into_inner().map_err(read_error)?;
        Ok(TableSource::new("", Arc::new(move || Ok(Box::new(file.reopen()?)))))
    }
}

/// Appends a cell in quotes.
pub(crate) fn push_quoted(text: &str, output: &mut String) {
    output.push('"');
    if text.contains('"') {
        output.push_str(&text.replace('"', "\"\""))
    } else {
        output.push_str(text)
    }
    output.push('"');
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(content: &[u8]) -> io::Result<String> {
        io::read_to_string(TableSource::from_bytes("", content.to_vec()).open()?.0)
    }

    #[test]
    fn concatenated_xz_streams_are_read_to_their_end() {
        let compress = |text: &str| liblzma::encode_all(text.as_bytes(), 0).unwrap();
        let (first, second) = (compress("a,b\n1,2\n"), compress("3,4\n"));
        let first_length = first.len();
        let both = [first, second].concat();
        assert_eq!(read(&both).unwrap(), "a,b\n1,2\n3,4\n");

        for length in (6..both.len()).filter(|length| *length != first_length) {
            assert!(read(&both[..length]).is_err(), "{length}");
        }
    }
}
