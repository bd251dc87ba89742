//! The client of a cluster. It sends each request to any coordinator, and to another one if that
//! fails, always with the same request id.

#![forbid(unsafe_code)]

mod apart;
mod audit;
mod client;
mod coordinators;
mod cost;
mod entry;
mod error;
pub mod features;
mod join;
pub mod lineage;
mod members;
mod metrics;
pub mod models;
pub mod offline;
mod points;
mod records;
mod registry;
mod runs;
pub mod statistics;
mod status;
mod stream;
mod team;
mod waits;

pub use apart::refresh_working_folder;
pub use client::ClusterClient;
pub use coordinator_core::kinds::experiment::Experiment;
pub use entry::Entry;
pub use error::{ClientError, Optional};
pub use join::join;
pub use status::{ClusterStatus, CoordinatorState, CoordinatorView};
pub use stream::{ChangeStream, EventStream, LineStream};
pub use waits::Waits;
