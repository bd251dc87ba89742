//! The binary format of metric segments. Each task writes a stream of metric points, and a segment
//! stores a contiguous range of that stream. All numbers are little-endian.
//!
//! ```text
//! header      magic, format, length of the segment, length and CRC-32C of the directory
//! directory   range, flags, gaps; for each series its label, its last point, and length and CRC-32C of its block
//! blocks      for each series the differences of its steps, those of its times, and its values; with zstd if that is shorter
//! ```

use std::collections::BTreeMap;
use std::ops::Range;

use api::{Generation, Rank, TaskId};
use store::keys;

/// The first bytes of a segment.
pub const MAGIC: [u8; 4] = *b"CPTS";
/// Maximum length of a metric name.
pub const MAX_NAME_BYTES: usize = 256;
/// Maximum number of points in a segment.
pub const MAX_SEGMENT_POINTS: u64 = 1 << 20;
pub(super) const SEGMENT_SUFFIX: &str = ".points";

const FORMAT_VERSION: u32 = 1;
const HEADER_BYTES: usize = 20;
/// A step, a timestamp and a value of 8 bytes each.
const POINT_BYTES: usize = 24;
/// Shorter blocks are not compressed.
const MIN_BYTES_TO_COMPRESS: usize = 4 * POINT_BYTES;
/// Gaps with the same reason are merged if they are this close, or once there are `MAX_GAPS` gaps.
const GAP_MERGE_WINDOW_MS: u64 = 10_000;
const MAX_GAPS: usize = 256;

// Columns are encoded by copying their in-memory representation.
const _: () = assert!(cfg!(target_endian = "little"));

/// A predicate that selects which series to read.
pub type SeriesFilter<'a> = &'a (dyn Fn(&SeriesLabel) -> bool + Sync);

/// The reason a segment cannot be decoded.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct CorruptSegment(String);

fn corruption_error<T>(problem: &str) -> Result<T, CorruptSegment> {
    Err(CorruptSegment(problem.to_owned()))
}

/// Identifies a series.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SeriesLabel {
    /// The name of the metric.
    pub name: String,
    /// The generation (one start of the job's processes) that recorded the points. After a restart,
    /// a later generation may repeat steps.
    pub generation: Generation,
    /// The rank of the process in that generation.
    pub rank: Rank,
    /// Whether the source reports no steps, in which case each process numbers its points from 1.
    pub has_implicit_steps: bool,
}

/// A single metric value.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Point {
    /// The step at which the value was recorded.
    pub step: u64,
    /// Milliseconds since the Unix epoch.
    pub time_ms: u64,
    /// The value, which may be NaN or infinite.
    pub value: f64,
}

/// Points in write order, stored as columns of equal length.
#[derive(Clone, Debug, PartialEq)]
pub struct Series {
    /// Identifies the series.
    pub label: SeriesLabel,
    /// The steps.
    pub steps: Vec<u64>,
    /// Milliseconds since the Unix epoch.
    pub times_ms: Vec<u64>,
    /// The values.
    pub values: Vec<f64>,
}

impl Series {
    /// Creates an empty series.
    pub fn new(label: SeriesLabel) -> Self {
        Self { label, steps: Vec::new(), times_ms: Vec::new(), values: Vec::new() }
    }

    /// Adds a point.
    pub fn push(&mut self, point: Point) {
        self.steps.push(point.step);
        self.times_ms.push(point.time_ms);
        self.values.push(point.value);
    }

    fn last_point(&self) -> Option<Point> {
        let step = *self.steps.last()?;
        let time_ms = *self.times_ms.last()?;
        Some(Point { step, time_ms, value: *self.values.last()? })
    }
}

/// Series metadata that is available without decoding the points.
#[derive(Clone, Debug, PartialEq)]
pub struct SeriesSummary {
    /// Identifies the series.
    pub label: SeriesLabel,
    /// The number of points in the series.
    pub point_count: u64,
    /// The most recently written point.
    pub last_point: Point,
}

/// A range of missing points.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Gap {
    /// The number of missing points, across all metrics.
    pub point_count: u64,
    /// The points were recorded after this time. Zero if unknown.
    pub from_ms: u64,
    /// The points were recorded before this time. Equal to `from_ms` if unknown.
    pub to_ms: u64,
    /// The reason the points are missing.
    pub reason: String,
}

impl Gap {
    /// Adds this gap to `gaps`, merging it so that an ongoing problem shows up as a single gap.
    pub fn merge_into(self, gaps: &mut Vec<Self>) {
        let is_full = gaps.len() >= MAX_GAPS;
        match gaps.iter_mut().rfind(|gap| gap.reason == self.reason) {
            Some(gap)
                if is_full || self.from_ms <= gap.to_ms.saturating_add(GAP_MERGE_WINDOW_MS) =>
            {
                gap.point_count = gap.point_count.saturating_add(self.point_count);
                gap.to_ms = gap.to_ms.max(self.to_ms);
            }
            _ => gaps.push(self),
        }
    }

    /// Creates the gap between two segments. `follows_drop` is the flag of the later segment.
    pub(super) fn between_segments(
        point_count: u64,
        time_range: Range<u64>,
        follows_drop: bool,
    ) -> Self {
        let reason = match follows_drop {
            true => "the worker's disk had no space for them (see worker.log_bytes)",
            false => "their segment is not in the store",
        };
        let from_ms = time_range.start;
        let to_ms = time_range.end.max(time_range.start);
        Self { point_count, from_ms, to_ms, reason: reason.to_owned() }
    }
}

/// A contiguous part of one task's metric stream.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Segment {
    /// The zero-based index of the first point.
    pub first: u64,
    /// The index of the next segment's first point. Missing points and the end-of-stream marker
    /// also take up indices.
    pub end: u64,
    /// The stream ends here.
    pub is_last: bool,
    /// Whether the worker dropped the points before this segment without uploading them.
    pub follows_drop: bool,
    /// The gaps within this segment.
    pub gaps: Vec<Gap>,
    /// The points, grouped by series.
    pub series: Vec<Series>,
}

impl Segment {
    /// Creates a segment that holds an entire stream.
    pub fn from_complete_stream(series: Vec<Series>) -> Self {
        let point_count: u64 = series.iter().map(|series| series.values.len() as u64).sum();
        Self { end: point_count + 1, is_last: true, series, ..Self::default() }
    }

    /// Returns the segment's key in the store.
    pub fn key(&self, task: &TaskId) -> String {
        let folder = keys::task_metrics(&task.workload, task.generation, task.rank);
        format!("{folder}/{}", self.file_name())
    }

    /// Returns the last component of the key.
    pub fn file_name(&self) -> String {
        format!("{:012}-{:012}{SEGMENT_SUFFIX}", self.first, self.end)
    }

    /// Returns the earliest and latest timestamps.
    fn time_range(&self) -> Option<Range<u64>> {
        let series = self.series.iter();
        let series_ranges =
            series.filter_map(|series| Some((*series.times_ms.first()?, *series.times_ms.last()?)));
        let ranges = series_ranges.chain(self.gaps.iter().map(|gap| (gap.from_ms, gap.to_ms)));
        ranges.reduce(|a, b| (a.0.min(b.0), a.1.max(b.1))).map(|(from, to)| from..to)
    }

    /// Merges consecutive segments. Points missing between them become gaps.
    pub fn join(parts: Vec<Self>) -> Self {
        let (first, follows_drop) =
            parts.first().map_or((0, false), |part| (part.first, part.follows_drop));
        let mut joined = Self { first, end: first, follows_drop, ..Self::default() };
        let mut series = BTreeMap::new();
        let mut last_ms = 0;

        for part in parts {
            let time_range = part.time_range().unwrap_or(last_ms..last_ms);
            if part.first > joined.end {
                Gap::between_segments(
                    part.first - joined.end,
                    last_ms..time_range.start,
                    part.follows_drop,
                )
                .merge_into(&mut joined.gaps);
            }

            let overlaps = part.first < joined.end;
            joined.end = part.end;
            joined.is_last = part.is_last;
            last_ms = time_range.end;
            part.gaps.into_iter().for_each(|gap| gap.merge_into(&mut joined.gaps));
            part.series
                .into_iter()
                .for_each(|part_series| append_series(&mut series, part_series, overlaps));
        }

        Self { series: series.into_values().collect(), ..joined }
    }

    /// Serializes the segment.
    pub fn encode(&self) -> Vec<u8> {
        let mut directory = DirectoryWriter::default();
        let mut blocks = Vec::new();
        let time_range = self.time_range().unwrap_or_default();
        let flags = u64::from(self.is_last) | u64::from(self.follows_drop) << 1;
        directory.write_numbers(&[self.first, self.end, flags, time_range.start, time_range.end]);

        directory.write_numbers(&[self.gaps.len() as u64]);
        for gap in &self.gaps {
            directory.write_numbers(&[gap.point_count, gap.from_ms, gap.to_ms]);
            directory.write_string(&gap.reason);
        }

        let mut compressor = zstd::bulk::Compressor::new(1).ok();
        for series in &self.series {
            let Some(last_point) = series.last_point() else { continue };
            let block = encode_block(series, compressor.as_mut());
            let SeriesLabel { name, generation, rank, has_implicit_steps } = &series.label;
            directory.write_string(name);
            directory.write_numbers(&[generation.0, rank.0.into(), (*has_implicit_steps).into()]);
            directory.write_numbers(&[
                series.values.len() as u64,
                last_point.step,
                last_point.time_ms,
            ]);
            let checksum = crc32c::crc32c(&block).into();
            directory.write_numbers(&[last_point.value.to_bits(), block.len() as u64, checksum]);
            blocks.extend_from_slice(&block);
        }

        let directory = directory.0;
        let length = (HEADER_BYTES + directory.len() + blocks.len()) as u32;
        let header = [FORMAT_VERSION, length, directory.len() as u32, crc32c::crc32c(&directory)];
        [&MAGIC, bytemuck::cast_slice(&header), &directory, &blocks].concat()
    }

    /// Returns the length of the segment at the start of `bytes`, or `None` if the header is
    /// incomplete.
    pub fn peek_length(bytes: &[u8]) -> Result<Option<usize>, CorruptSegment> {
        Ok(SegmentHeader::decode(bytes)?.map(|header| header.length))
    }

    /// Decodes a segment, keeping only the series that match `filter`.
    pub fn decode(bytes: &[u8], filter: SeriesFilter<'_>) -> Result<Self, CorruptSegment> {
        let SegmentDirectory { segment, blocks, .. } =
            SegmentDirectory::decode(bytes, bytes.len())?;
        let blocks = blocks.iter().filter(|block| filter(&block.summary.label));
        let series = blocks.map(|block| block.decode(&bytes[block.byte_range.clone()]));
        Ok(Self { series: series.collect::<Result<_, _>>()?, ..segment })
    }
}

/// Appends points to the series with the same label.
///
/// `overlaps` means that the segment of `new_points` starts inside the previous segment, so
/// duplicates are skipped. This happens after a power failure, when a worker uploads points again
/// that it has already merged.
pub(super) fn append_series(
    series_by_label: &mut BTreeMap<SeriesLabel, Series>,
    new_points: Series,
    overlaps: bool,
) {
    match series_by_label.get_mut(&new_points.label) {
        Some(series) => {
            let last_point = series.last_point().filter(|_| overlaps);
            let last_duplicate = last_point.and_then(|last_point| {
                let matches_last_point = |index: &usize| {
                    (
                        new_points.steps[*index],
                        new_points.times_ms[*index],
                        new_points.values[*index].to_bits(),
                    ) == (last_point.step, last_point.time_ms, last_point.value.to_bits())
                };
                (0..new_points.steps.len()).find(matches_last_point)
            });

            let first_new = last_duplicate.map_or(0, |index| index + 1);
            series.steps.extend_from_slice(&new_points.steps[first_new..]);
            series.times_ms.extend_from_slice(&new_points.times_ms[first_new..]);
            series.values.extend_from_slice(&new_points.values[first_new..]);
        }
        None => drop(series_by_label.insert(new_points.label.clone(), new_points)),
    }
}

pub(super) struct SegmentHeader {
    length: usize,
    /// The offset at which the directory ends and the blocks start.
    pub(super) blocks_offset: usize,
    checksum: u32,
}

impl SegmentHeader {
    pub(super) fn decode(bytes: &[u8]) -> Result<Option<Self>, CorruptSegment> {
        let Some(header) = bytes.get(..HEADER_BYTES) else { return Ok(None) };
        let [magic, format, length, directory_bytes, checksum]: [u32; 5] =
            bytemuck::pod_read_unaligned(header);
        let length = length as usize;
        let blocks_offset = HEADER_BYTES + directory_bytes as usize;

        if magic.to_le_bytes() != MAGIC || blocks_offset > length {
            return corruption_error("its header is damaged");
        }
        if format != FORMAT_VERSION {
            return corruption_error(&format!(
                "it has format {format}, expected {FORMAT_VERSION}; upgrade `cluster`"
            ));
        }

        Ok(Some(Self { length, blocks_offset, checksum }))
    }
}

/// A segment's table of contents.
pub(super) struct SegmentDirectory {
    /// The segment's metadata, with `series` left empty.
    pub(super) segment: Segment,
    /// The earliest and latest timestamps, or zero for an empty segment.
    pub(super) time_range: Range<u64>,
    pub(super) blocks: Vec<SeriesBlock>,
}

impl SegmentDirectory {
    /// Decodes the directory from `head`, the first bytes of a segment that is `length` bytes long.
    pub(super) fn decode(head: &[u8], length: usize) -> Result<Self, CorruptSegment> {
        let header = SegmentHeader::decode(head)?
            .filter(|header| header.length == length && header.blocks_offset <= head.len());
        let Some(header) = header else { return corruption_error("it has the wrong length") };

        let mut reader = DirectoryReader(&head[HEADER_BYTES..header.blocks_offset]);
        if crc32c::crc32c(reader.0) != header.checksum {
            return corruption_error("its checksum is wrong");
        }

        let [first, end, flags, from_ms, to_ms, gap_count] = reader.read_numbers()?;
        let is_last = flags & 1 != 0;
        let follows_drop = flags & 2 != 0;
        let mut segment = Segment { first, end, is_last, follows_drop, ..Segment::default() };
        for _ in 0..gap_count {
            let [point_count, from_ms, to_ms] = reader.read_numbers()?;
            segment.gaps.push(Gap { point_count, from_ms, to_ms, reason: reader.read_string()? });
        }

        let mut blocks = Vec::new();
        let mut offset = header.blocks_offset;
        let mut remaining_points = MAX_SEGMENT_POINTS;
        while !reader.0.is_empty() {
            let name = reader.read_string()?;
            let [
                generation,
                rank,
                has_implicit_steps,
                point_count,
                step,
                time_ms,
                value,
                block_bytes,
                checksum,
            ] = reader.read_numbers()?;
            if point_count > remaining_points || block_bytes > (length - offset) as u64 {
                return corruption_error("a series is too long");
            }

            let generation = Generation(generation);
            let rank = Rank(rank as u32);
            let label =
                SeriesLabel { name, generation, rank, has_implicit_steps: has_implicit_steps != 0 };
            let last_point = Point { step, time_ms, value: f64::from_bits(value) };
            let byte_range = offset..offset + block_bytes as usize;
            offset = byte_range.end;
            remaining_points -= point_count;
            blocks.push(SeriesBlock {
                summary: SeriesSummary { label, point_count, last_point },
                byte_range,
                checksum,
            });
        }

        Ok(Self { segment, time_range: from_ms..to_ms, blocks })
    }
}

/// The points of one series within a segment.
pub(super) struct SeriesBlock {
    pub(super) summary: SeriesSummary,
    pub(super) byte_range: Range<usize>,
    checksum: u64,
}

impl SeriesBlock {
    pub(super) fn decode(&self, bytes: &[u8]) -> Result<Series, CorruptSegment> {
        if u64::from(crc32c::crc32c(bytes)) != self.checksum {
            return corruption_error("its checksum is wrong");
        }

        let point_count = self.summary.point_count as usize;
        let mut columns = vec![0_u64; 3 * point_count];
        let raw: &mut [u8] = bytemuck::cast_slice_mut(&mut columns);
        if bytes.len() == raw.len() {
            raw.copy_from_slice(bytes);
        } else if zstd::bulk::decompress_to_buffer(bytes, raw).ok() != Some(raw.len()) {
            return corruption_error("it cannot be decompressed");
        }

        // Steps and timestamps are delta-encoded.
        let mut sum = 0_u64;
        for number in &mut columns[..2 * point_count] {
            sum = sum.wrapping_add(*number);
            *number = sum;
        }

        Ok(Series {
            label: self.summary.label.clone(),
            steps: columns[..point_count].to_vec(),
            times_ms: columns[point_count..2 * point_count].to_vec(),
            values: bytemuck::cast_slice(&columns[2 * point_count..]).to_vec(),
        })
    }
}

fn encode_block(series: &Series, compressor: Option<&mut zstd::bulk::Compressor<'_>>) -> Vec<u8> {
    let mut deltas = [&series.steps[..], &series.times_ms].concat();
    let mut previous = 0;
    for number in &mut deltas {
        (*number, previous) = (number.wrapping_sub(previous), *number);
    }

    let raw: Vec<u8> =
        [bytemuck::cast_slice(&deltas), bytemuck::cast_slice(&series.values)].concat();
    let compressor = compressor.filter(|_| raw.len() >= MIN_BYTES_TO_COMPRESS);
    let compressed = compressor.and_then(|compressor| compressor.compress(&raw).ok());
    compressed.filter(|compressed| compressed.len() < raw.len()).unwrap_or(raw)
}

#[derive(Default)]
struct DirectoryWriter(Vec<u8>);

impl DirectoryWriter {
    fn write_numbers(&mut self, values: &[u64]) {
        self.0.extend_from_slice(bytemuck::cast_slice(values));
    }

    fn write_string(&mut self, value: &str) {
        self.write_numbers(&[value.len() as u64]);
        self.0.extend_from_slice(value.as_bytes());
    }
}

struct DirectoryReader<'a>(&'a [u8]);

impl<'a> DirectoryReader<'a> {
    fn take(&mut self, length: usize) -> Result<&'a [u8], CorruptSegment> {
        self.0
            .split_off(..length)
            .map_or_else(|| corruption_error("its directory is truncated"), Ok)
    }

    fn read_numbers<const N: usize>(&mut self) -> Result<[u64; N], CorruptSegment> {
        let mut numbers = [0; N];
        bytemuck::cast_slice_mut(&mut numbers).copy_from_slice(self.take(8 * N)?);
        Ok(numbers)
    }

    fn read_string(&mut self) -> Result<String, CorruptSegment> {
        let [length] = self.read_numbers()?;
        Ok(String::from_utf8_lossy(self.take(length as usize)?).into_owned())
    }
}
