//! Estimates the memory and time of a job before it runs, and chooses how to divide it among ranks.

mod device;
mod formulas;
mod kernels;
mod memory;
mod search;
mod time;

#[cfg(test)]
mod published;
#[cfg(test)]
mod tests;

pub use device::{Cluster, Device, DeviceError};
pub use formulas::{Mesh, Workload, parameters};
pub use kernels::Kernels;
pub use memory::Memory;
pub use search::{Plan, PlanError, Plans, Problem, settle};
pub use time::StepTime;
