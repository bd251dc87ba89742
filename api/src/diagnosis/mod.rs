//! Diagnostics for hanging ranks (their last calls, their stacks and the findings), profiles of
//! steps, and the host facts that `cluster doctor` collects.

pub mod finding;
pub mod host;
pub mod profile;
pub mod settings;
pub mod stacks;

pub use api_job::flight;
