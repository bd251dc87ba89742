//! The bytes of a segment. All numbers are little-endian.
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
/// Longest name of a metric.
pub const NAME_BYTES_MAX: usize = 256;
/// Most points in a segment.
pub const SEGMENT_POINTS_MAX: u64 = 1 << 20;
pub(super) const SUFFIX: &str = ".points";

const FORMAT: u32 = 1;
const HEADER_BYTES: usize = 20;
const POINT_BYTES: usize = 24;
/// Shorter blocks are not compressed.
const COMPRESSED_BYTES_MIN: usize = 4 * POINT_BYTES;
/// Gaps with the same reason are one gap if they are this close, or if there are very many.
const GAP_JOIN_MS: u64 = 10_000;
const GAPS_MAX: usize = 256;

// Columns are copied as they are in memory.
const _: () = assert!(cfg!(target_endian = "little"));

/// Selects series.
pub type Wanted<'a> = &'a (dyn Fn(&Label) -> bool + Sync);

/// Why bytes are no segment.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct Damaged(String);

fn damaged<T>(problem: &str) -> Result<T, Damaged> {
    Err(Damaged(problem.to_owned()))
}

/// What the points of a series have in common.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Label {
    /// The name of the metric.
    pub name: String,
    /// The generation in which they were measured. A later one may repeat steps.
    pub generation: Generation,
    /// The rank that the process had then.
    pub rank: Rank,
    /// The source has no steps: each process counts its points from 1.
    pub is_counted: bool,
}

/// One value of a metric.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Point {
    /// Its step.
    pub step: u64,
    /// Milliseconds since the Unix epoch.
    pub time_ms: u64,
    /// It may be NaN or infinite.
    pub value: f64,
}

/// Points in the order in which they were written, as columns of equal length.
#[derive(Clone, Debug, PartialEq)]
pub struct Series {
    /// What they have in common.
    pub label: Label,
    /// The steps.
    pub steps: Vec<u64>,
    /// Milliseconds since the Unix epoch.
    pub times_ms: Vec<u64>,
    /// The values.
    pub values: Vec<f64>,
}

impl Series {
    /// A series without points.
    pub fn new(label: Label) -> Self {
        Self { label, steps: Vec::new(), times_ms: Vec::new(), values: Vec::new() }
    }

    /// Adds a point.
    pub fn push(&mut self, point: Point) {
        self.steps.push(point.step);
        self.times_ms.push(point.time_ms);
        self.values.push(point.value);
    }

    fn last(&self) -> Option<Point> {
        let (step, time_ms) = (*self.steps.last()?, *self.times_ms.last()?);
        Some(Point { step, time_ms, value: *self.values.last()? })
    }
}

/// What is known of a series without reading its points.
#[derive(Clone, Debug, PartialEq)]
pub struct Summary {
    /// The series.
    pub label: Label,
    /// Number of its points.
    pub points: u64,
    /// The one that was written last.
    pub last: Point,
}

/// Points that are missing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Gap {
    /// How many, of all metrics.
    pub points: u64,
    /// They were measured after this time; 0 if nothing is known of the time before.
    pub from_ms: u64,
    /// They were measured before this time; equal to `from_ms` if nothing is known of the time after.
    pub to_ms: u64,
    /// Why they are missing.
    pub reason: String,
}

impl Gap {
    /// Adds it to earlier gaps. A cause that lasts is one gap.
    pub fn add_to(self, gaps: &mut Vec<Self>) {
        let is_full = gaps.len() >= GAPS_MAX;
        match gaps.iter_mut().rfind(|gap| gap.reason == self.reason) {
            Some(gap) if is_full || self.from_ms <= gap.to_ms.saturating_add(GAP_JOIN_MS) => {
                gap.points = gap.points.saturating_add(self.points);
                gap.to_ms = gap.to_ms.max(self.to_ms);
            }
            _ => gaps.push(self),
        }
    }

    /// The points between two segments. `follows_drop`: as the later one says.
    pub(super) fn between(points: u64, times: Range<u64>, follows_drop: bool) -> Self {
        let reason = match follows_drop {
            true => "the worker's disk had no room for them (see worker.log_bytes)",
            false => "their segment is not in the store",
        };
        let (from_ms, to_ms) = (times.start, times.end.max(times.start));
        Self { points, from_ms, to_ms, reason: reason.to_owned() }
    }
}

/// A part of the stream of one task.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Segment {
    /// Number of its first point, from 0.
    pub first: u64,
    /// Number of the first point of the next segment. The points of gaps count, and so does the end of the stream.
    pub end: u64,
    /// The stream ends here.
    pub is_last: bool,
    /// The worker has lost the points before this segment, so that they were never sent.
    pub follows_drop: bool,
    /// What is missing within it.
    pub gaps: Vec<Gap>,
    /// Its points.
    pub series: Vec<Series>,
}

impl Segment {
    /// A complete stream.
    pub fn whole(series: Vec<Series>) -> Self {
        let points: u64 = series.iter().map(|series| series.values.len() as u64).sum();
        Self { end: points + 1, is_last: true, series, ..Self::default() }
    }

    /// Its key in the store.
    pub fn key(&self, task: &TaskId) -> String {
        let folder = keys::metrics_of_task(&task.workload, task.generation, task.rank);
        format!("{folder}/{}", self.name())
    }

    /// The last part of its key.
    pub fn name(&self) -> String {
        format!("{:012}-{:012}{SUFFIX}", self.first, self.end)
    }

    /// The earliest and the latest time in it.
    fn times(&self) -> Option<Range<u64>> {
        let series = self.series.iter();
        let series = series.filter_map(|it| Some((*it.times_ms.first()?, *it.times_ms.last()?)));
        let all = series.chain(self.gaps.iter().map(|gap| (gap.from_ms, gap.to_ms)));
        all.reduce(|a, b| (a.0.min(b.0), a.1.max(b.1))).map(|(from, to)| from..to)
    }

    /// One segment of consecutive ones. What is missing between them becomes a gap.
    pub fn join(parts: Vec<Self>) -> Self {
        let (first, follows_drop) =
            parts.first().map_or((0, false), |it| (it.first, it.follows_drop));
        let mut joined = Self { first, end: first, follows_drop, ..Self::default() };
        let (mut series, mut last_ms) = (BTreeMap::new(), 0);
        for part in parts {
            let times = part.times().unwrap_or(last_ms..last_ms);
            if part.first > joined.end {
                Gap::between(part.first - joined.end, last_ms..times.start, part.follows_drop)
                    .add_to(&mut joined.gaps);
            }
            let overlaps = part.first < joined.end;
            (joined.end, joined.is_last, last_ms) = (part.end, part.is_last, times.end);
            part.gaps.into_iter().for_each(|gap| gap.add_to(&mut joined.gaps));
            part.series.into_iter().for_each(|one| append(&mut series, one, overlaps));
        }
        Self { series: series.into_values().collect(), ..joined }
    }

    /// Its bytes.
    pub fn encode(&self) -> Vec<u8> {
        let (mut directory, mut blocks) = (Writer::default(), Vec::new());
        let times = self.times().unwrap_or_default();
        let flags = u64::from(self.is_last) | u64::from(self.follows_drop) << 1;
        directory.numbers(&[self.first, self.end, flags, times.start, times.end]);
        directory.numbers(&[self.gaps.len() as u64]);
        for gap in &self.gaps {
            directory.numbers(&[gap.points, gap.from_ms, gap.to_ms]);
            directory.text(&gap.reason);
        }
        let mut compressor = zstd::bulk::Compressor::new(1).ok();
        for series in &self.series {
            let Some(last) = series.last() else { continue };
            let block = encode_block(series, compressor.as_mut());
            let Label { name, generation, rank, is_counted } = &series.label;
            directory.text(name);
            directory.numbers(&[generation.0, rank.0.into(), (*is_counted).into()]);
            directory.numbers(&[series.values.len() as u64, last.step, last.time_ms]);
            let checksum = crc32c::crc32c(&block).into();
            directory.numbers(&[last.value.to_bits(), block.len() as u64, checksum]);
            blocks.extend_from_slice(&block);
        }
        let directory = directory.0;
        let length = (HEADER_BYTES + directory.len() + blocks.len()) as u32;
        let header = [FORMAT, length, directory.len() as u32, crc32c::crc32c(&directory)];
        [&MAGIC, bytemuck::cast_slice(&header), &directory, &blocks].concat()
    }

    /// The length of the segment with which `bytes` begin. `None` if they are too few to say.
    pub fn length(bytes: &[u8]) -> Result<Option<usize>, Damaged> {
        Ok(Header::decode(bytes)?.map(|header| header.length))
    }

    /// Reads a segment, without the series that are not wanted.
    pub fn decode(bytes: &[u8], wanted: Wanted<'_>) -> Result<Self, Damaged> {
        let Directory { segment, blocks, .. } = Directory::decode(bytes, bytes.len())?;
        let blocks = blocks.iter().filter(|block| wanted(&block.summary.label));
        let series = blocks.map(|block| block.decode(&bytes[block.place.clone()]));
        Ok(Self { series: series.collect::<Result<_, _>>()?, ..segment })
    }
}

/// Adds points to the series with the same label. `overlaps`: their segment begins within the one before it, as when a worker
/// uploads again after a power failure what it has merged already.
pub(super) fn append(all: &mut BTreeMap<Label, Series>, more: Series, overlaps: bool) {
    match all.get_mut(&more.label) {
        Some(series) => {
            let last = series.last().filter(|_| overlaps);
            let repeated = last.and_then(|last| {
                let is_last = |at: &usize| {
                    (more.steps[*at], more.times_ms[*at], more.values[*at].to_bits())
                        == (last.step, last.time_ms, last.value.to_bits())
                };
                (0..more.steps.len()).find(is_last)
            });
            let new = repeated.map_or(0, |at| at + 1);
            series.steps.extend_from_slice(&more.steps[new..]);
            series.times_ms.extend_from_slice(&more.times_ms[new..]);
            series.values.extend_from_slice(&more.values[new..]);
        }
        None => drop(all.insert(more.label.clone(), more)),
    }
}

pub(super) struct Header {
    length: usize,
    /// Where the directory ends.
    pub(super) blocks: usize,
    checksum: u32,
}

impl Header {
    pub(super) fn decode(bytes: &[u8]) -> Result<Option<Self>, Damaged> {
        let Some(header) = bytes.get(..HEADER_BYTES) else { return Ok(None) };
        let [magic, format, length, directory, checksum]: [u32; 5] =
            bytemuck::pod_read_unaligned(header);
        let (length, blocks) = (length as usize, HEADER_BYTES + directory as usize);
        if magic.to_le_bytes() != MAGIC || blocks > length {
            return damaged("its header is damaged");
        }
        if format != FORMAT {
            return damaged(&format!(
                "it has format {format}, expected {FORMAT}; upgrade `cluster`"
            ));
        }
        Ok(Some(Self { length, blocks, checksum }))
    }
}

/// What a segment contains, and where.
pub(super) struct Directory {
    /// Without its series.
    pub(super) segment: Segment,
    /// The earliest and the latest time in it; 0 if it is empty.
    pub(super) times: Range<u64>,
    pub(super) blocks: Vec<Block>,
}

impl Directory {
    /// `head`: the first bytes of a segment that has `length` bytes.
    pub(super) fn decode(head: &[u8], length: usize) -> Result<Self, Damaged> {
        let header =
            Header::decode(head)?.filter(|it| it.length == length && it.blocks <= head.len());
        let Some(header) = header else { return damaged("it has the wrong length") };
        let mut reader = Reader(&head[HEADER_BYTES..header.blocks]);
        if crc32c::crc32c(reader.0) != header.checksum {
            return damaged("its checksum is wrong");
        }
        let [first, end, flags, from_ms, to_ms, gaps] = reader.numbers()?;
        let (is_last, follows_drop) = (flags & 1 != 0, flags & 2 != 0);
        let mut segment = Segment { first, end, is_last, follows_drop, ..Segment::default() };
        for _ in 0..gaps {
            let [points, from_ms, to_ms] = reader.numbers()?;
            segment.gaps.push(Gap { points, from_ms, to_ms, reason: reader.text()? });
        }
        let (mut blocks, mut at, mut room) = (Vec::new(), header.blocks, SEGMENT_POINTS_MAX);
        while !reader.0.is_empty() {
            let name = reader.text()?;
            let [generation, rank, is_counted, points, step, time_ms, value, bytes, checksum] =
                reader.numbers()?;
            if points > room || bytes > (length - at) as u64 {
                return damaged("a series is too long");
            }
            let (generation, rank) = (Generation(generation), Rank(rank as u32));
            let label = Label { name, generation, rank, is_counted: is_counted != 0 };
            let last = Point { step, time_ms, value: f64::from_bits(value) };
            let place = at..at + bytes as usize;
            (at, room) = (place.end, room - points);
            blocks.push(Block { summary: Summary { label, points, last }, place, checksum });
        }
        Ok(Self { segment, times: from_ms..to_ms, blocks })
    }
}

/// The points of one series within a segment.
pub(super) struct Block {
    pub(super) summary: Summary,
    pub(super) place: Range<usize>,
    checksum: u64,
}

impl Block {
    pub(super) fn decode(&self, bytes: &[u8]) -> Result<Series, Damaged> {
        if u64::from(crc32c::crc32c(bytes)) != self.checksum {
            return damaged("its checksum is wrong");
        }
        let points = self.summary.points as usize;
        let mut columns = vec![0_u64; 3 * points];
        let raw: &mut [u8] = bytemuck::cast_slice_mut(&mut columns);
        if bytes.len() == raw.len() {
            raw.copy_from_slice(bytes);
        } else if zstd::bulk::decompress_to_buffer(bytes, raw).ok() != Some(raw.len()) {
            return damaged("it cannot be decompressed");
        }
        let mut sum = 0_u64;
        for number in &mut columns[..2 * points] {
            sum = sum.wrapping_add(*number);
            *number = sum;
        }
        Ok(Series {
            label: self.summary.label.clone(),
            steps: columns[..points].to_vec(),
            times_ms: columns[points..2 * points].to_vec(),
            values: bytemuck::cast_slice(&columns[2 * points..]).to_vec(),
        })
    }
}

fn encode_block(series: &Series, compressor: Option<&mut zstd::bulk::Compressor<'_>>) -> Vec<u8> {
    let mut differences = [&series.steps[..], &series.times_ms].concat();
    let mut before = 0;
    for number in &mut differences {
        (*number, before) = (number.wrapping_sub(before), *number);
    }
    let raw: Vec<u8> =
        [bytemuck::cast_slice(&differences), bytemuck::cast_slice(&series.values)].concat();
    let compressor = compressor.filter(|_| raw.len() >= COMPRESSED_BYTES_MIN);
    let compressed = compressor.and_then(|compressor| compressor.compress(&raw).ok());
    compressed.filter(|compressed| compressed.len() < raw.len()).unwrap_or(raw)
}

#[derive(Default)]
struct Writer(Vec<u8>);

impl Writer {
    fn numbers(&mut self, numbers: &[u64]) {
        self.0.extend_from_slice(bytemuck::cast_slice(numbers));
    }

    fn text(&mut self, text: &str) {
        self.numbers(&[text.len() as u64]);
        self.0.extend_from_slice(text.as_bytes());
    }
}

struct Reader<'a>(&'a [u8]);

impl<'a> Reader<'a> {
    fn take(&mut self, bytes: usize) -> Result<&'a [u8], Damaged> {
        self.0.split_off(..bytes).map_or_else(|| damaged("its directory is cut off"), Ok)
    }

    fn numbers<const N: usize>(&mut self) -> Result<[u64; N], Damaged> {
        let mut numbers = [0; N];
        bytemuck::cast_slice_mut(&mut numbers).copy_from_slice(self.take(8 * N)?);
        Ok(numbers)
    }

    fn text(&mut self) -> Result<String, Damaged> {
        let [bytes] = self.numbers()?;
        Ok(String::from_utf8_lossy(self.take(bytes as usize)?).into_owned())
    }
}
