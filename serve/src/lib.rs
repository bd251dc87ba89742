//! Hosts trained models: loads one, batches requests and serves it over HTTP.
//!
//! This crate does no training and knows nothing of jobs. A cluster endpoint is this server,
//! started by a worker. In a batch transform, the same server reads its requests from files.
//!
//! User programs, built-in models, container chains and multi-model endpoints all implement the
//! trait in `container.rs`.
//!
//! On a multi-model endpoint, one Python process forks a child per model, so that unloading a model
//! frees its memory. The gateway picks a replica by hashing the model's name.
//!
//! Replicas report latency histograms, which can be merged to compute percentiles across replicas.

#![forbid(unsafe_code)]

mod async_inference;
mod capture;
mod chain;
mod compute;
mod container;
mod container_server;
mod content;
mod converted_model;
mod cpu_fallback;
mod dialect;
mod document;
mod endpoint_middleware;
mod engine;
mod error;
mod explain;
mod frontend;
mod generation;
mod generation_jobs;
mod gpu;
mod handlers;
mod local;
mod metrics;
mod model;
mod multi_model;
mod onnx_runtime;
mod openai;
mod program;
mod proxy;
mod queue;
mod remarks;
mod replica;
mod request;
mod request_fields;
mod response_format;
mod rows;
mod server;
mod smoke_test;
mod start;
mod transform;
mod triton;

pub use dialect::ApiDialect;
pub use error::ServeError;
pub use gpu::open_gpu;
pub use local::ProgramServer;
pub use model::{DESCRIPTOR_FILE, LoadedModel, ModelFiles, read_descriptor};
pub use remarks::parse_remarks;
pub use replica::run_replica;
pub use request::{BodyError, ParsedBody, parse_body};
pub use response_format::ResponseFormat;
pub use server::{ModelServer, ServerOptions};
