//! What is known about ranks that hang: their last calls, their stacks, and the finding.

pub mod finding;
pub mod flight;
pub mod stacks;
