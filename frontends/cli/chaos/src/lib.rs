//! Fault plans for `cluster chaos`: which faults are injected, and when. The crate also parses spot
//! availability traces and simulates how much training time their preemptions cost a job.
//!
//! Nothing here signals a process, reads a file or reads a clock, so the same seed gives the same
//! [`FaultPlan`] on every machine.

#![forbid(unsafe_code)]
#![warn(clippy::disallowed_methods)]

mod fault;
mod parcae;
mod plan;
mod policy;
mod random;
mod sample;
mod simulate;
mod skypilot;
mod trace;

pub use fault::{Fault, FaultKind, FaultTarget, TargetRole};
pub use parcae::format as format_parcae;
pub use plan::{FaultPlan, FaultPlanOptions, ScheduledFault, TargetCounts};
pub use policy::{RecoveryPolicy, StateSource, reference_policies};
pub use random::Random;
pub use sample::{SampleTrace, generate_samples};
pub use simulate::{SimulationOutcome, simulate};
pub use skypilot::format as format_skypilot;
pub use trace::{NodeCountChange, Trace, TraceError, TraceStatistics};
