//! The points of the metrics of workloads.
//!
//! Each task writes one stream. Its points are numbered, and a [`Segment`] covers a range of these numbers, which is also
//! its name in the store. So a reader knows what is missing, and which segments a merged one replaces. The points that
//! programs log are in segments, too; see [`logged`].

pub mod logged;
mod merge;
mod read;
mod segment;
#[cfg(test)]
mod tests;

pub use merge::{MERGED_SEGMENTS_MIN, compact};
pub use read::{Open, Run, SegmentKey, list, read, read_listed, read_since};
pub use segment::{
    Damaged, Gap, Label, MAGIC, NAME_BYTES_MAX, Point, SEGMENT_POINTS_MAX, Segment, Series,
    Summary, Wanted,
};
