//! The cluster client. Each request can go to any coordinator, and fails over to another one with
//! the same request id.

#![forbid(unsafe_code)]

mod audit;
mod capacity;
mod client;
mod coordinators;
mod cost;
mod entry;
mod error;
pub mod features;
mod ignored;
mod isolated_folder;
mod join;
pub mod lineage;
mod members;
mod metrics;
pub mod models;
pub mod offline;
mod patience;
mod points;
mod records;
mod registry;
mod runs;
pub mod statistics;
mod status;
mod stream;
mod team;
mod waits;

pub use client::ClusterClient;
pub use coordinator_core::kinds::experiment::Experiment;
pub use entry::ListEntry;
pub use error::{ClientError, Optional};
pub use isolated_folder::refresh_working_folder;
pub use join::join;
pub use patience::{Patience, SlowRequest};
pub use status::{ClusterStatus, CoordinatorState, CoordinatorView};
pub use stream::{ChangeStream, EventStream, LineStream};
pub use waits::WaitReasons;
