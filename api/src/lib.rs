//! All data that processes exchange or store: the gRPC services, cluster.toml, job.toml, records,
//! events and messages.
//!
//! This crate re-exports `api/job` and `api/tls`, its only dependencies within the project. The
//! numeric crates depend on those two directly.

#![forbid(unsafe_code)]

pub mod address;
pub mod audit;
pub mod budget;
pub mod caller;
pub mod cleanup;
pub mod config;
pub mod cost;
pub mod diagnosis;
pub mod exec;
pub mod exit;
pub mod fingerprint;
pub mod histogram;
pub mod ignored;
pub mod json;
pub mod json_path;
mod lock;
pub mod metrics;
pub mod offline;
pub mod price;
pub mod progress;
pub mod protocol;
pub mod provenance;
pub mod random;
pub mod records;
pub mod samples;
pub mod spec;
pub mod spending;
pub mod terminal;
pub mod tracking;

/// Generated from `proto/`.
#[allow(missing_docs, unused_qualifications, clippy::all, reason = "generated code")]
pub mod pb {
    tonic::include_proto!("cohort.v1");
}

pub use ::hex::encode as hex;
pub use address::Address;
pub use api_job::{
    chart, data_report, display, document, error_into_message, ids, impl_display_via_serde,
    impl_string_conversions, is_default, job, queue, resources, rules, schema, space, units,
    weight_index,
};
pub use exit::ExitClass;
pub use ids::{Generation, ModelId, Name, NodeId, Rank, Secret, Step, TaskId};
pub use job::JobSpec;
pub use lock::lock;
pub use spec::WorkloadSpec;
pub use units::{format_count, now_ms};
