//! Fetches *segments*: runs of rows from a streamed file, which can be parsed like files.

use std::collections::VecDeque;
use std::io::{self, BufRead, Read};
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use data::{Channel, DataError, RangeReader, StreamedFiles};
use serde::{Deserialize, Serialize};
use table_reader::TableSource;

use crate::progress::ProgressCounter;
use crate::store::{Spool, spool_error_message};

/// Parquet is recognized by this many leading bytes.
const PARQUET_PREFIX_BYTES: u64 = 8;
/// How many ranges are requested ahead, which hides the latency of small files.
const PREFETCHED_RANGES: usize = 32;

/// Consecutive rows of one file.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct Segment {
    /// The file's index in the stream.
    pub(super) file: usize,
    pub(super) bytes: Range<u64>,
    pub(super) framing: Framing,
}

/// What a parser needs from the rest of the file.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) enum Framing {
    None,
    /// Everything before the first row of a CSV file: a byte order mark, titles and column names.
    CsvHead {
        bytes: u64,
        has_names: bool,
        separator: u8,
    },
    ParquetFooter {
        offset: u64,
        row_groups: Range<usize>,
    },
}

impl Segment {
    pub(super) fn size(&self) -> u64 {
        self.bytes.end - self.bytes.start
    }

    /// Returns the parts of the file to fetch, in file order.
    fn fetched_ranges(&self, file_size: u64) -> Vec<Range<u64>> {
        let rows = self.bytes.clone();
        match self.framing {
            Framing::None => vec![rows],
            Framing::CsvHead { bytes, .. } => vec![0..bytes, rows],
            Framing::ParquetFooter { offset, .. } => {
                vec![0..PARQUET_PREFIX_BYTES, rows, offset..file_size]
            }
        }
    }

    /// Presents the fetched ranges as a file. They follow each other in `spool`, from `start` on.
    fn to_source(
        &self,
        stream: &dyn StreamedFiles,
        spool: Arc<Spool>,
        start: u64,
        progress: ProgressCounter,
    ) -> TableSource {
        let file = stream.file(self.file);
        let whole_file = TableSource::from_file(&file.path, Path::new(""));
        let mut ranges = self.fetched_ranges(file.bytes);
        let mut size = file.bytes;
        let mut name = whole_file.name.clone();
        let mut selected_groups = None;

        // Parquet's footer refers to offsets in the whole file. Other formats are concatenated.
        if let Framing::ParquetFooter { row_groups, .. } = &self.framing {
            selected_groups = Some(row_groups.clone());
            if row_groups.start > 0 {
                name += &format!(" (from row group {})", row_groups.start);
            }
        } else {
            size = ranges.iter().map(|range| range.end - range.start).sum();
            ranges = std::iter::once(0..size).collect();
            if self.bytes.start > 0 {
                name += &format!(" (from byte {})", self.bytes.start);
            }
        }

        let open_range = move |requested: Range<u64>| -> io::Result<Box<dyn Read + Send>> {
            let range = locate_in_spool(&ranges, start, &requested);
            Ok(Box::new(SpoolReader {
                spool: Arc::clone(&spool),
                range,
                progress: progress.clone(),
            }))
        };
        let mut source = TableSource::from_ranges(&name, size, Arc::new(open_range));
        source.partitions = whole_file.partitions;
        source.row_groups = selected_groups;
        source.has_more_rows = self.bytes.end < file.bytes;
        source
    }
}

/// Copies segments to a temporary file, because parsing can take several passes.
pub(super) fn fetch_segments(
    channel: &Channel<'_>,
    stream: &Arc<dyn StreamedFiles>,
    segments: &[Segment],
    progress: &ProgressCounter,
) -> Result<Vec<TableSource>, DataError> {
    let mut readers = segments.iter().enumerate().flat_map(|(index, segment)| {
        let ranges = segment.fetched_ranges(stream.file_size(segment.file));
        ranges.into_iter().map(move |range| {
            let mut reader = RangeReader::new(stream, segment.file, range);
            reader.prefetch();
            (index, reader)
        })
    });
    let mut pending = VecDeque::from_iter(readers.by_ref().take(PREFETCHED_RANGES));

    let mut spool = Spool::default();
    let mut starts = Vec::new();
    while let Some((index, mut reader)) = pending.pop_front() {
        pending.extend(readers.next());
        if index == starts.len() {
            starts.push(spool.len());
        }

        let unreadable = |error| unreadable_file(channel, &**stream, segments[index].file, error);
        loop {
            let block = reader.fill_buf().map_err(unreadable)?;
            let length = block.len();
            if length == 0 {
                break;
            }

            spool
                .append(block)
                .map_err(|error| DataError::Preparation(spool_error_message(&error)))?;
            reader.consume(length);
            progress.advance();
        }
    }

    let spool = Arc::new(spool);
    let sources = segments.iter().zip(starts).map(|(segment, start)| {
        segment.to_source(&**stream, Arc::clone(&spool), start, progress.clone())
    });
    Ok(sources.collect())
}

pub(super) fn unreadable_file(
    channel: &Channel<'_>,
    stream: &dyn StreamedFiles,
    file: usize,
    error: io::Error,
) -> DataError {
    channel.source().with_path(&stream.file(file).path).unreadable(error)
}

/// Returns where the spool has the `requested` bytes, up to the first one that was not fetched.
fn locate_in_spool(fetched: &[Range<u64>], mut offset: u64, requested: &Range<u64>) -> Range<u64> {
    let mut location = 0..0;
    // The last match counts, because Parquet's prefix overlaps its first row group.
    for range in fetched {
        if range.contains(&requested.start) {
            let start = offset + (requested.start - range.start);
            location = start..start + requested.end.min(range.end).saturating_sub(requested.start);
        }
        offset += range.end - range.start;
    }
    location
}

struct SpoolReader {
    spool: Arc<Spool>,
    range: Range<u64>,
    progress: ProgressCounter,
}

impl Read for SpoolReader {
    fn read(&mut self, output: &mut [u8]) -> io::Result<usize> {
        let length = (self.range.end - self.range.start).min(output.len() as u64);
        self.spool.read(self.range.start, &mut output[..length as usize])?;
        self.range.start += length;
        if length > 0 {
            self.progress.advance();
        }
        Ok(length as usize)
    }
}
