//! Finds files, and opens them whatever their compression.

pub(crate) mod dataset_files;
pub(crate) mod earlier_rules;
pub(crate) mod limits;
pub(crate) mod local_streams;
pub(crate) mod numbering;
pub(crate) mod overlap;
pub(crate) mod range_reader;
pub(crate) mod requests;
pub(crate) mod shard_reader;
pub(crate) mod source;
pub(crate) mod splits;
pub(crate) mod streamed;
pub(crate) mod walk;
