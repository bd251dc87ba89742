//! Reads tabular training data and inference requests, and writes responses.
//!
//! `table_reader` detects the dialect of column-based files; vector formats have their own readers here. A
//! file is parsed in parallel chunks into packed rows, which are stored in file order, in memory or
//! in a temporary file. A [`Preprocessor`] turns them into features on read. Results do not depend
//! on the thread count, and the digest does not depend on the file format. A streamed table is
//! divided among the ranks first, and its digest also depends on where the files were cut.

#![forbid(unsafe_code)]

mod cell;
mod chunk;
mod collector;
mod columns;
mod formats;
mod inputs;
mod message;
mod open;
mod options;
mod packed;
mod partitions;
mod plan;
mod preprocessor;
mod progress;
mod reading;
mod response;
mod store;
mod table;
#[cfg(test)]
mod tests;

pub use formats::{CONTENT_TYPES, Format, request_content_types};
pub use message::{EncodedResponse, InferenceError, InferenceRequest, ParseNotes};
pub use open::{check_channels, has_table_only_format};
pub use options::{TableOptions, TargetKind, hyperparameters};
pub use preprocessor::Preprocessor;
pub use response::OutputField;
pub use store::Spool;
pub use table::{DenseRows, RowSelection, SparseRows, Table};
