//! SageMaker's API and the services of AWS that its clients use, in front of a cluster. boto3, the `aws` command and the
//! SageMaker SDK find it at `AWS_ENDPOINT_URL`.
//!
//! All services have one port. The signature of a request tells for which one it is.
//! Requests are checked against `api-model.json`. The API is a client of the cluster: it keeps no state and decides nothing.

#![forbid(unsafe_code)]

mod buckets;
mod built_in;
mod channels;
mod compilation;
mod configs;
mod context;
mod endpoints;
mod error;
mod experiments;
mod features;
mod fingerprint;
mod front;
mod hosting;
mod identity;
mod images;
mod instances;
mod jobs;
pub mod jumpstart;
mod keys;
mod labeling;
mod lineage;
mod logs;
mod metrics;
mod model;
mod models;
mod monitors;
mod notebooks;
mod operations;
mod packages;
mod pipelines;
mod prepare;
mod processing;
mod recommendations;
mod registry;
mod rerun;
mod resources;
mod rights;
mod runtime;
mod scaling;
mod scheduler;
mod search;
mod signature;
mod sizes;
mod tags;
#[cfg(test)]
mod tests;
mod topics;
mod training;
mod transform;
mod tuning;
mod urls;
mod values;

pub use buckets::Buckets;
pub use context::ApiOptions;
pub use front::router;
pub use hosting::{TextModel, TextSource, import_model};
pub use keys::{variables, variables_of};
pub use models::current_model;
pub use packages::SDK_MODULE;
pub use pipelines::describe_step;
pub use prepare::prepare;
pub use rerun::{is_reserved, renamed, repeated, set_hyperparameter};
