//! The formats of what grows with the history of a cluster. It is kept in the store, as segments.

#![forbid(unsafe_code)]

pub mod artifacts;
pub mod axis;
pub mod curves;
pub mod logs;
pub mod metrics;

pub mod records;
