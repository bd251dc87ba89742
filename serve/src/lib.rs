//! Hosts trained models: loads one, batches requests, answers over HTTP.
//!
//! It trains nothing and knows nothing of jobs; an endpoint of the cluster is this server started
//! by a worker. In a batch transform, the same server gets its requests from files.
//!
//! A program, a built-in model, a chain of models and many models under a prefix all implement the interface in `container.rs`.
//! For many models, one Python forks a process for each, so that its memory returns, and the gateway hashes a model's name to a
//! replica. Replicas report histograms, so that percentiles can be merged.

#![forbid(unsafe_code)]

mod answer;
mod capture;
mod chain;
mod compute;
mod container;
mod container_server;
mod content;
mod dialect;
mod document;
mod edge;
mod engine;
mod error;
mod example;
mod front;
mod gpu;
mod handlers;
mod local;
mod many;
mod metrics;
mod model;
mod network;
mod openai;
mod program;
mod proxy;
mod queue;
mod queued;
mod remarks;
mod replica;
mod request;
mod rows;
mod server;
mod settings;
mod start;
mod texts;
mod transform;
mod triton;
mod writing;

pub use answer::AnswerForm;
pub use dialect::Dialect;
pub use error::ServeError;
pub use gpu::open_gpu;
pub use local::ProgramServer;
pub use model::{DESCRIPTOR_FILE, LoadedModel, ModelFiles, read_descriptor};
pub use remarks::remarks_of;
pub use replica::run_replica;
pub use request::{Body, BodyError, parse_body};
pub use server::{Server, ServerOptions};
