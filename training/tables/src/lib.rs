//! Reads rows for training and from requests, and writes answers.
//!
//! `sniff` decides how a table of cells was saved; vectors have their own readers here. Pieces of a file are parsed in parallel,
//! into packed rows. These are collected in the order of the file,
//! in memory or in a temporary file. A [`Preparation`] turns them into features when they are read. Nothing
//! depends on the number of threads, and a digest does not depend on how a table was saved.

#![forbid(unsafe_code)]

mod answer;
mod cell;
mod collected;
mod columns;
mod formats;
mod inputs;
mod message;
mod open;
mod options;
mod packed;
mod piece;
mod plan;
mod preparation;
mod store;
mod table;
#[cfg(test)]
mod tests;

pub use answer::Field;
pub use formats::{CONTENT_TYPES, Format, request_types};
pub use message::{Answer, Refusal, Remarks, Request};
pub use open::{check, holds_records};
pub use options::{Options, Target, hyperparameters};
pub use preparation::Preparation;
pub use store::Spool;
pub use table::{Dense, Pick, Sparse, Table};
