//! The feature store: the values in feature groups. Values never enter Raft, and only the leader
//! handles them.
//!
//! Each group has a *journal* in the object store: numbered steps, each written only if its number
//! is free. The leader writes all pending requests as one step, applies it to the online store, and
//! then acknowledges them (`writer.rs`). A new leader reads the steps and appends a *fence*, which
//! makes the previous leader's next write fail (`group.rs`).
//!
//! The leader periodically appends a *cut*. The rows before a cut become Parquet files named after
//! it, so repeating a flush writes the same files. A *checkpoint* then replaces those steps
//! (`flusher.rs`).
//!
//! The online store (SQLite or Valkey) is only a copy, and can be rebuilt from the checkpoint and
//! the journal. Reads need a one-second lease, so a deposed leader soon stops serving them.

#![forbid(unsafe_code)]

mod error;
mod flusher;
mod group;
mod groups;
mod journal;
mod layout;
mod offline;
mod online;
mod options;
mod rules;
mod schema;
mod session;
mod streams;
mod table;
mod tail;
#[cfg(test)]
mod tests;
mod values;
mod writer;

pub use error::FeatureStoreError;
pub use groups::{FeatureGroups, parse_request};
pub use online::ValkeyAddress;
pub use options::FeatureStoreConfig;
pub use table::split_table;
