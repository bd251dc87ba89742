//! All data that processes exchange or store: the gRPC services, cluster.toml, job.toml, records, events
//! and messages. This crate depends on no other crate of the project.

#![forbid(unsafe_code)]

pub mod address;
pub mod audit;
pub mod budget;
pub mod caller;
mod channel_uri;
pub mod cleanup;
pub mod config;
pub mod cost;
pub mod data_report;
pub mod diagnosis;
pub mod document;
pub mod exit;
pub mod fingerprint;
mod hex;
pub mod histogram;
pub mod ids;
pub mod job;
pub mod json;
pub mod json_path;
pub mod metrics;
pub mod picture;
pub mod price;
pub mod protocol;
pub mod provenance;
pub mod queue;
pub mod random;
pub mod records;
pub mod resources;
pub mod retired;
pub mod rules;
pub mod samples;
pub mod schema;
pub mod shown;
pub mod space;
pub mod spec;
pub mod spending;
pub mod terminal;
pub mod tracking;
pub mod units;

/// Generated from `proto/`.
#[allow(missing_docs, unused_qualifications, clippy::all, reason = "generated code")]
pub mod pb {
    tonic::include_proto!("cohort.v1");
}

pub use address::Address;
pub use exit::ExitClass;
pub use hex::hex;
pub use ids::{Generation, ModelId, Name, NodeId, Rank, Secret, Step, TaskId};
pub use job::JobSpec;
pub use spec::Spec;
pub use units::{count, now_ms};
