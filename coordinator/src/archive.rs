//! The archive holds ended records as segments in the object store. The leader writes the segments,
//! and every coordinator loads them into its index. `coordinator_core::archive` describes the
//! steps.

mod archiver;
mod fill;
mod loader;
mod segments;

pub(crate) use archiver::Archiver;
pub use fill::FillArchiveError;
pub(crate) use fill::fill_archive;
pub(crate) use loader::ArchiveLoader;
pub(crate) use segments::SegmentStore;
