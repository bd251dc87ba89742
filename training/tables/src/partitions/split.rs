//! Divides a table's files into partitions of about equal size, at row boundaries.
//!
//! The cuts determine the order of training, so changing these rules keeps the checkpoints of
//! streamed tables from resuming.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::io::{self, BufReader, Cursor, Read};
use std::ops::Range;
use std::sync::Arc;

use data::{Channel, DataError, RangeReader, StreamedFiles, finish_read};
use parquet::file::metadata::RowGroupMetaData;
use table_reader::ranges::RowSyntax;
use table_reader::{ReadOptions, Table, TableSource};

use super::segment::{Framing, Segment, unreadable_file};
use crate::formats::{self, Format, recordio};

/// A file's format is detected from this many bytes. Smaller files are never cut.
const HEAD_BYTES: u64 = 256 << 10;
/// The size of each read while looking for a row boundary.
const SEARCH_BYTES: usize = 64 << 10;
/// A cut moves to the start or end of a file that is within this fraction of a partition.
const SNAP_DIVISOR: u64 = 16;
/// The sample for type inference takes this much text from each partition.
const SAMPLE_BYTES_PER_PARTITION: u64 = 64 << 10;
/// The sample takes at most an eighth of the table, but within these limits.
const SAMPLE_BUDGET: Range<u64> = 1 << 20..64 << 20;

/// Where a file can be cut.
enum FileStructure {
    Indivisible,
    Text { syntax: RowSyntax, framing: Framing },
    RecordIo,
    Parquet { row_groups: Vec<Range<u64>>, footer_offset: u64 },
}

pub(super) struct FileSplitter<'a> {
    channel: &'a Channel<'a>,
    stream: &'a Arc<dyn StreamedFiles>,
    options: ReadOptions,
    structures: HashMap<usize, FileStructure>,
}

impl<'a> FileSplitter<'a> {
    pub(super) fn new(
        channel: &'a Channel<'a>,
        stream: &'a Arc<dyn StreamedFiles>,
        options: ReadOptions,
    ) -> Self {
        Self { channel, stream, options, structures: HashMap::new() }
    }

    /// Returns the segments of `count` partitions, which together hold each row once, in order.
    pub(super) fn split(
        &mut self,
        files: &[usize],
        count: u32,
    ) -> Result<Vec<Vec<Segment>>, DataError> {
        let total_bytes: u64 = files.iter().map(|file| self.stream.file_size(*file)).sum();
        let partition_bytes = total_bytes.div_ceil(count.into());
        let mut partitions = vec![Vec::new(); count as usize];
        let mut index = 0;
        let mut file_start = 0;

        for &file in files {
            let size = self.stream.file_size(file);
            let mut start = 0;
            loop {
                let ideal_end = (index as u64 + 1) * partition_bytes - file_start;
                if ideal_end >= size {
                    break;
                }

                let end = match ideal_end.min(size - ideal_end) <= partition_bytes / SNAP_DIVISOR {
                    true => None,
                    false => self.find_cut(file, ideal_end)?,
                };
                let end = end.unwrap_or(if ideal_end < size / 2 { 0 } else { size }).max(start);
                partitions[index].extend(self.segment(file, start..end)?);
                start = end;
                index += 1;
            }

            partitions[index].extend(self.segment(file, start..size)?);
            file_start += size;
        }
        Ok(partitions)
    }

    /// Selects the rows from which column types are inferred. They come from all partitions if
    /// that is cheap, because the first rows of a sorted table are not typical.
    pub(super) fn sample(
        &mut self,
        partitions: &[Vec<Segment>],
    ) -> Result<Vec<Segment>, DataError> {
        let total_bytes: u64 = partitions.iter().flatten().map(Segment::size).sum();
        let budget = (total_bytes / 8).clamp(SAMPLE_BUDGET.start, SAMPLE_BUDGET.end);
        if total_bytes <= budget {
            return Ok(partitions.concat());
        }

        // The first file may be the only one with a header, and small files may have no rows.
        let first = partitions.iter().flatten().next();
        let largest = partitions.iter().filter_map(|it| it.iter().max_by_key(|it| it.size()));
        let mut candidates = Vec::from_iter(first.into_iter().chain(largest));
        candidates.dedup();

        let mut sample = Vec::new();
        let mut sample_bytes = 0;
        for candidate in candidates {
            let segment = self.first_rows(candidate)?;
            if sample_bytes < SAMPLE_BYTES_PER_PARTITION || sample_bytes + segment.size() <= budget
            {
                sample_bytes += segment.size();
                sample.push(segment);
            }
        }
        Ok(sample)
    }

    /// Shortens a segment to its first rows, if its file can be cut.
    fn first_rows(&mut self, segment: &Segment) -> Result<Segment, DataError> {
        let Range { start, end } = segment.bytes;
        let cut = match self.structure(segment.file)? {
            FileStructure::Parquet { row_groups, .. } => {
                row_groups.iter().find(|group| group.start >= start).map(|group| group.end)
            }
            _ if segment.size() <= SAMPLE_BYTES_PER_PARTITION => None,
            _ => self.find_cut(segment.file, start + SAMPLE_BYTES_PER_PARTITION)?,
        };
        let shortened = self.segment(segment.file, start..cut.unwrap_or(end).min(end))?;
        Ok(shortened.unwrap_or_else(|| segment.clone()))
    }

    /// Returns a position at or soon after `offset` where the file can be cut.
    fn find_cut(&mut self, file: usize, offset: u64) -> Result<Option<u64>, DataError> {
        let stream = self.stream;
        let open_at =
            |offset| BufReader::with_capacity(SEARCH_BYTES, LazyReader { stream, file, offset });

        let cut = match self.structure(file)? {
            FileStructure::Indivisible => Ok(None),
            FileStructure::Parquet { .. } => Ok(Some(offset)),
            FileStructure::RecordIo => {
                let offset = offset.next_multiple_of(4);
                recordio::find_frame(open_at(offset)).map(|found| found.map(|it| offset + it))
            }
            FileStructure::Text { syntax, framing } => {
                let offset = match framing {
                    Framing::CsvHead { bytes, .. } => offset.max(*bytes),
                    _ => offset,
                };
                syntax.find_row_start(offset, open_at(offset)).map(Some)
            }
        };
        cut.map_err(|error| unreadable_file(self.channel, &**stream, file, error))
    }

    /// Returns the segment between two cuts, unless it is empty.
    fn segment(
        &mut self,
        file: usize,
        mut bytes: Range<u64>,
    ) -> Result<Option<Segment>, DataError> {
        if bytes.is_empty() {
            return Ok(None);
        }
        if bytes == (0..self.stream.file_size(file)) {
            return Ok(Some(Segment { file, bytes, framing: Framing::None }));
        }

        let framing = match self.structure(file)? {
            FileStructure::Text { framing, .. } if bytes.start > 0 => framing.clone(),
            FileStructure::Parquet { row_groups, footer_offset } => {
                // A row group belongs to the segment that contains its middle.
                let [first, end] = [bytes.start, bytes.end]
                    .map(|cut| row_groups.partition_point(|it| it.start.midpoint(it.end) < cut));
                if first == end {
                    return Ok(None);
                }
                bytes = row_groups[first].start..row_groups[end - 1].end;
                Framing::ParquetFooter { offset: *footer_offset, row_groups: first..end }
            }
            _ => Framing::None,
        };
        Ok(Some(Segment { file, bytes, framing }))
    }

    fn structure(&mut self, file: usize) -> Result<&FileStructure, DataError> {
        match self.structures.entry(file) {
            Entry::Occupied(entry) => Ok(entry.into_mut()),
            Entry::Vacant(entry) => {
                let structure = detect_structure(self.stream, file, &self.options)
                    .map_err(|error| unreadable_file(self.channel, &**self.stream, file, error))?;
                Ok(entry.insert(structure))
            }
        }
    }
}

/// Inspects a file. A malformed file is indivisible, so that its parser describes the problem.
fn detect_structure(
    stream: &Arc<dyn StreamedFiles>,
    file: usize,
    options: &ReadOptions,
) -> io::Result<FileStructure> {
    let size = stream.file_size(file);
    if size <= HEAD_BYTES {
        return Ok(FileStructure::Indivisible);
    }

    let read = |range| finish_read(&stream.start_read(file, range));
    let head = read(0..HEAD_BYTES)?;
    let structure = match formats::detect_binary_format(&head) {
        Some(Format::Parquet) => match read(size - 8..size)?.as_chunks::<4>().0 {
            [length, [b'P', b'A', b'R', b'1']] => {
                let offset = size.saturating_sub(8 + u64::from(u32::from_le_bytes(*length)));
                parquet_structure(read(offset..size)?, offset)
            }
            _ => None,
        },
        Some(_) => Some(FileStructure::RecordIo),
        None => text_structure(head, &streamed_source(stream, file), options),
    };
    Ok(structure.unwrap_or(FileStructure::Indivisible))
}

fn parquet_structure(footer: Vec<u8>, footer_offset: u64) -> Option<FileStructure> {
    let file = table_reader::parquet::open(&in_memory_source(footer)).ok()?;
    let row_groups: Vec<_> =
        file.metadata.row_groups().iter().map(row_group_bytes).collect::<Option<_>>()?;

    let is_ordered = row_groups.is_sorted_by(|first, second| first.end <= second.start)
        && row_groups.last()?.end <= footer_offset;
    is_ordered.then_some(FileStructure::Parquet { row_groups, footer_offset })
}

/// Returns a row group's position in its file, or `None` if the footer is invalid.
fn row_group_bytes(group: &RowGroupMetaData) -> Option<Range<u64>> {
    let mut start = u64::MAX;
    let mut end = 0;
    for column in group.columns() {
        let offset = column.dictionary_page_offset().unwrap_or(column.data_page_offset());
        let offset = u64::try_from(offset).ok()?;
        start = start.min(offset);
        end = end.max(offset + u64::try_from(column.compressed_size()).ok()?);
    }
    (start < end).then_some(start..end)
}

fn text_structure(
    mut head: Vec<u8>,
    file: &TableSource,
    options: &ReadOptions,
) -> Option<FileStructure> {
    head.truncate(head.iter().rposition(|byte| *byte == b'\n')? + 1);
    let text = str::from_utf8(&head).ok()?.trim_start_matches('\u{feff}');
    let lines = FileStructure::Text { syntax: RowSyntax::LINES, framing: Framing::None };

    if table_reader::is_json(text.as_bytes()) {
        let is_value = |line| serde_json::from_str::<serde::de::IgnoredAny>(line).is_ok();
        return text.lines().filter(|it| !it.trim().is_empty()).all(is_value).then_some(lines);
    }
    if formats::is_record_format(text.as_bytes()) {
        return Some(lines);
    }

    let options = ReadOptions { limit: Some(20), is_lenient: true, ..options.clone() };
    let part = Table::open(vec![in_memory_source(head)], &options).ok()?.parts.pop()?;

    // The parser skips a row of totals only if it sees all the rows that add up to it.
    let can_cut = part.can_slice() && !part.may_end_with_totals(file);
    can_cut.then(|| FileStructure::Text {
        syntax: RowSyntax { separator: part.separator, quote: part.quote, width: part.width },
        framing: Framing::CsvHead {
            bytes: part.data_offset(),
            has_names: part.header.is_some(),
            separator: part.separator,
        },
    })
}

fn streamed_source(stream: &Arc<dyn StreamedFiles>, file: usize) -> TableSource {
    let size = stream.file_size(file);
    let stream = Arc::clone(stream);
    let open_range = move |range: Range<u64>| -> io::Result<Box<dyn Read + Send>> {
        Ok(Box::new(RangeReader::new(&stream, file, range)))
    };
    TableSource::from_ranges("", size, Arc::new(open_range))
}

fn in_memory_source(content: Vec<u8>) -> TableSource {
    let size = content.len() as u64;
    let content = Arc::<[u8]>::from(content);
    let open_range = move |range: Range<u64>| -> io::Result<Box<dyn Read + Send>> {
        let mut cursor = Cursor::new(Arc::clone(&content));
        cursor.set_position(range.start);
        Ok(Box::new(cursor.take(range.end.saturating_sub(range.start))))
    };
    TableSource::from_ranges("", size, Arc::new(open_range))
}

/// Reads a file without read-ahead, because a search usually ends after a few rows.
struct LazyReader<'a> {
    stream: &'a Arc<dyn StreamedFiles>,
    file: usize,
    offset: u64,
}

impl Read for LazyReader<'_> {
    fn read(&mut self, output: &mut [u8]) -> io::Result<usize> {
        let end = self.stream.file_size(self.file).min(self.offset + output.len() as u64);
        if end <= self.offset {
            return Ok(0);
        }

        let bytes = finish_read(&self.stream.start_read(self.file, self.offset..end))?;
        self.offset = end;
        bytes.as_slice().read(output)
    }
}
