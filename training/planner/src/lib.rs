//! Estimates the memory and time of a job before it runs, and chooses how to divide it among ranks.

mod device;
mod formulas;
mod kernels;
mod memory;
mod optimizer;
mod schedule;
mod search;
mod simulation;
mod time;

#[cfg(test)]
mod published;
#[cfg(test)]
mod tests;

pub use device::{Cluster, Device, DeviceError};
pub use formulas::{Mesh, Workload, parameters};
pub use kernels::Kernels;
pub use memory::Memory;
pub use optimizer::Rule;
pub use schedule::{Action, Pass, Pipeline};
pub use search::{Plan, PlanError, Plans, Problem, settle};
pub use simulation::{Deadlock, Timeline, Times, simulate};
pub use time::StepTime;

/// Smallest bucket in bytes: large enough to use the bandwidth, small enough to begin early.
pub const BUCKET_BYTES: usize = 4 << 20;
