//! Validates and builds the requests that start work: jobs, reruns, searches and monitors. Shared
//! by the CLI and the console. Nothing here prints or waits for a result.

#![forbid(unsafe_code)]

pub mod endpoint;
mod error;
pub mod job;
pub mod library;
pub mod monitor;
mod native;
pub mod options;
pub mod rerun;
pub mod search;
pub mod training;

pub use error::{RequestError, Result};
pub use native::NativeAlgorithms;
pub use sagemaker::catalogue;
