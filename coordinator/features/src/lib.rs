//! The values of feature groups. They never enter Raft, and only the leader works with them.
//!
//! Each group has a *journal* in the object store: numbered steps, each written only if its number is free. The leader
//! writes all requests that wait as one step, applies it to the online store, and then acknowledges them (`writer.rs`). A
//! new leader reads the steps and adds a *fence*, against which the next write of the former leader fails (`group.rs`).
//!
//! From time to time the leader adds a *cut*. The rows before it become Parquet files that are named after it, so whoever
//! repeats this writes the same files. Then a *checkpoint* replaces these steps (`flusher.rs`).
//!
//! The online store, SQLite or Valkey, is only a copy: the checkpoint and the journal give it again.
//! Reads hold a lease of one second, so a former leader soon stops answering them.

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
mod table;
mod tail;
#[cfg(test)]
mod tests;
mod values;
mod writer;

pub use error::Error;
pub use groups::{Groups, parse_request};
pub use online::ValkeyAddress;
pub use options::Options;
pub use table::split_table;
