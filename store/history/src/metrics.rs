//! Stores the metric points of workloads.
//!
//! Each task writes one stream of numbered points. A [`Segment`] covers a range of these numbers,
//! and is named after that range, so a reader knows what is missing and which segments a merged one
//! replaces. Points logged by user code are stored in segments too; see [`logged`].

pub mod logged;
mod merge;
mod read;
mod segment;
#[cfg(test)]
mod tests;

pub use merge::{MIN_SEGMENTS_TO_MERGE, compact};
pub use read::{OpenStream, RunMetrics, SegmentKey, list, read, read_listed, read_since};
pub use segment::{
    CorruptSegment, Gap, MAGIC, MAX_NAME_BYTES, MAX_SEGMENT_POINTS, Point, Segment, Series,
    SeriesFilter, SeriesLabel, SeriesSummary,
};
