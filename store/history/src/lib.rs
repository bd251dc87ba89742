//! Storage formats for the data that grows with a cluster's history, such as metrics and logs. This
//! data is held in the object store, in files called segments.

#![forbid(unsafe_code)]

pub mod artifacts;
pub mod axis;
pub mod curves;
pub mod logs;
pub mod metrics;

pub mod records;
