//! What is known about ranks that hang: their last calls, their stacks, and the finding. And what `cluster doctor` learns
//! about hosts.

pub mod finding;
pub mod host;
pub mod settings;
pub mod stacks;

pub use api_job::flight;
