//! What is known about ranks that hang: their last calls, their stacks, and the finding.

pub mod finding;
pub mod stacks;

pub use api_job::flight;
