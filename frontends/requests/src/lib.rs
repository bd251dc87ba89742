//! Checks and builds the requests that start work: jobs, reruns, searches and monitors. The command line and the console
//! share them. Nothing here prints or waits for a result.

#![forbid(unsafe_code)]

pub mod endpoint;
mod error;
pub mod job;
pub mod library;
pub mod monitor;
pub mod options;
pub mod rerun;
pub mod search;
pub mod training;

pub use error::{Error, Result};
pub use sagemaker::catalogue;
