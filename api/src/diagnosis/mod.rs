//! Diagnostics for hanging ranks (their last calls, their stacks and the findings), and the host
//! facts that `cluster doctor` collects.

pub mod finding;
pub mod host;
pub mod settings;
pub mod stacks;

pub use api_job::flight;
