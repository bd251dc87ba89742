//! The index of one image shard. It is built once, by reading the shard, and kept in the store.
//!
//! An index file has four sections:
//!
//! 1. copies of the images that cannot be read from the shard by byte range, because the shard is
//!    compressed or is a Parquet file;
//! 2. one [`IndexEntry`] per image;
//! 3. an [`IndexSummary`] as JSON;
//! 4. the offset of the summary, as a little-endian `u64`.

use std::collections::HashMap;
use std::io::{self, Write};
use std::ops::Range;

use serde::{Deserialize, Serialize};
use table_reader::{ParquetFile, TableSource};

use super::discovery::{FileKind, display_name};
use super::record::{ImageRecord, RecordSink};
use super::{recordio, webdataset};
use crate::error::DataError;
use crate::files::limits::MAX_IMAGE_FILE_BYTES;
use crate::files::shard_reader::ShardReader;
use crate::files::source::DataSource;
use crate::findings::ChannelFindings;
use crate::images::decoding::check_header;
use crate::rows::columns::canonical_label;
use crate::rows::parquet::{for_each_encoded_image, parquet_error};
use crate::{RangeReader, StreamedChunks};

/// Part of an index's key in the store. Change it with the format, so that indexes are rebuilt.
pub(super) const INDEX_FORMAT: &str = "image index 1";
const FOOTER_BYTES: u64 = 8;

/// Locates one image.
#[derive(Clone, Copy, Debug)]
pub(super) struct IndexEntry {
    pub(super) offset: u64,
    pub(super) length: u32,
    /// A position in [`IndexSummary::labels`].
    pub(super) label: u32,
    /// Whether `offset` refers to the index file instead of the shard.
    pub(super) is_copied: bool,
}

impl IndexEntry {
    pub(super) const BYTES: usize = 16;

    /// Packs the fields into 64, 32, 31 and 1 bits.
    fn encode(self) -> [u8; Self::BYTES] {
        let bits = u128::from(self.offset)
            | u128::from(self.length) << 64
            | u128::from(self.label) << 96
            | u128::from(self.is_copied) << 127;
        bits.to_le_bytes()
    }

    pub(super) fn decode(bytes: &[u8; Self::BYTES]) -> Self {
        let bits = u128::from_le_bytes(*bytes);
        Self {
            offset: bits as u64,
            length: (bits >> 64) as u32,
            label: (bits >> 96) as u32 & (u32::MAX >> 1),
            is_copied: bits >> 127 == 1,
        }
    }

    pub(super) fn end(self) -> u64 {
        self.offset.saturating_add(self.length.into())
    }
}

/// Describes a shard as a whole.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct IndexSummary {
    pub(super) labels: Vec<String>,
    /// The number of images with each label.
    pub(super) label_counts: Vec<u64>,
    /// The size of the copied images, which is also the offset of the first entry.
    pub(super) copied_bytes: u64,
    pub(super) image_bytes: u64,
    /// A hash of the images and their labels.
    pub(super) digest: String,
    pub(super) findings: ChannelFindings,
}

impl IndexSummary {
    /// Reads the summaries of several index files concurrently. A damaged file yields `None`.
    pub(super) fn read_all(
        indexes: &ShardReader,
        files: Range<usize>,
    ) -> Result<Vec<Option<Self>>, DataError> {
        let footer_offset = |file: usize| indexes.size(file).saturating_sub(FOOTER_BYTES);
        let request_footer =
            |file: usize| indexes.stream.start_read(file, footer_offset(file)..indexes.size(file));
        let footers = Vec::from_iter(files.clone().map(request_footer));

        let mut reads = Vec::new();
        for (file, footer) in files.clone().zip(&footers) {
            let end = footer_offset(file);
            let start =
                indexes.wait_for_read(file, footer)?.try_into().map_or(end, u64::from_le_bytes);
            reads.push(indexes.stream.start_read(file, start.min(end)..end));
        }

        let mut summaries = Vec::new();
        for (file, read) in files.zip(&reads) {
            summaries.push(serde_json::from_slice(&indexes.wait_for_read(file, read)?).ok());
        }
        Ok(summaries)
    }
}

/// Reads a shard and writes its index.
pub(super) fn build_index(
    shards: &ShardReader,
    file: usize,
    kind: FileKind,
    output: &mut dyn Write,
) -> Result<(), DataError> {
    if shards.size(file) == 0 {
        return Err(shards.malformed(file, "is empty: copy it again, or remove it"));
    }

    let mut writer = IndexWriter::new(display_name(shards, file), output);
    let sink: RecordSink<'_> = &mut |name, record| writer.add(&name, record);
    let convert_error = |error: io::Error| match error.kind() {
        io::ErrorKind::InvalidData => shards.malformed(file, error.to_string()),
        io::ErrorKind::UnexpectedEof => shards.malformed(file, "is cut off: copy it again"),
        _ => shards.unreadable(file, error),
    };

    match kind {
        FileKind::Parquet => read_parquet(shards, file, sink)?,
        _ => read_archive(shards, file, kind, sink).map_err(convert_error)?,
    }
    writer.finish().map_err(convert_error)
}

fn read_archive(
    shards: &ShardReader,
    file: usize,
    kind: FileKind,
    sink: RecordSink<'_>,
) -> io::Result<()> {
    let input = RangeReader::new(&shards.stream, file, 0..shards.size(file));
    let (input, _, is_compressed) = TableSource::decompress(Box::new(input))?;

    let drop_invalid_offset = |record: ImageRecord| ImageRecord {
        offset: record.offset.filter(|_| !is_compressed),
        ..record
    };
    let sink: RecordSink<'_> = &mut |name, record| sink(name, record.map(drop_invalid_offset));
    match kind {
        FileKind::Tar => webdataset::read_records(input, sink),
        _ => recordio::read_records(input, sink),
    }
}

fn read_parquet(shards: &ShardReader, file: usize, sink: RecordSink<'_>) -> Result<(), DataError> {
    let path = shards.stream.file_path(file);
    let source = DataSource::channel(&shards.channel, &path);
    let parquet = ParquetFile::new(StreamedChunks::new(&shards.stream, file))
        .map_err(|error| parquet_error(&source, &error))?;

    for_each_encoded_image(&source, &parquet, &mut |row, label, bytes| {
        let record = bytes.map(|bytes| ImageRecord { label, bytes, offset: None });
        sink(format!("row {row}"), record.ok_or_else(|| "has no image".into()))
            .map_err(|error| source.unreadable(error))
    })
}

struct IndexWriter<'a> {
    shard_name: String,
    output: &'a mut dyn Write,
    encoded_entries: Vec<u8>,
    label_positions: HashMap<String, u32>,
    hasher: blake3::Hasher,
    summary: IndexSummary,
}

impl<'a> IndexWriter<'a> {
    fn new(shard_name: String, output: &'a mut dyn Write) -> Self {
        Self {
            shard_name,
            output,
            encoded_entries: Vec::new(),
            label_positions: HashMap::new(),
            hasher: blake3::Hasher::new_derive_key("cohort image shard 1"),
            summary: IndexSummary::default(),
        }
    }

    fn add(&mut self, name: &str, record: Result<ImageRecord, String>) -> io::Result<()> {
        let summary = &mut self.summary;
        let ImageRecord { label, bytes, offset } = match record.and_then(check_record) {
            Ok(record) => record,
            Err(problem) => {
                let location = format!("{} {name}", self.shard_name);
                summary.findings.record_unusable_sample(&problem, location);
                return Ok(());
            }
        };
        self.hasher.update(format!("{} {label}\n", blake3::hash(&bytes)).as_bytes());

        let label = *self.label_positions.entry(label).or_insert_with_key(|label| {
            summary.labels.push(label.clone());
            summary.label_counts.push(0);
            summary.labels.len() as u32 - 1
        });
        summary.label_counts[label as usize] += 1;
        summary.image_bytes += bytes.len() as u64;

        let entry = IndexEntry {
            offset: offset.unwrap_or(summary.copied_bytes),
            length: bytes.len() as u32,
            label,
            is_copied: offset.is_none(),
        };
        if entry.is_copied {
            self.output.write_all(&bytes)?;
            summary.copied_bytes = entry.end();
        }
        self.encoded_entries.extend(entry.encode());
        Ok(())
    }

    fn finish(mut self) -> io::Result<()> {
        self.summary.digest = self.hasher.finalize().to_hex().to_string();
        let summary_offset = self.summary.copied_bytes + self.encoded_entries.len() as u64;

        self.output.write_all(&self.encoded_entries)?;
        self.output.write_all(&serde_json::to_vec(&self.summary)?)?;
        self.output.write_all(&summary_offset.to_le_bytes())
    }
}

/// Checks an image without decoding it, and normalizes its label.
fn check_record(record: ImageRecord) -> Result<ImageRecord, String> {
    let label = canonical_label(&record.label).ok_or("the label is missing")?.into_owned();
    if record.bytes.len() as u64 > MAX_IMAGE_FILE_BYTES {
        return Err(format!("has more than {MAX_IMAGE_FILE_BYTES} bytes, which is the size limit"));
    }

    check_header(&record.bytes)?;
    Ok(ImageRecord { label, ..record })
}
