//! Estimates a job's memory use and step time before it runs, and chooses how to parallelize it.

mod auto;
mod capacity;
mod device;
mod exchanges;
mod formulas;
mod gpu_defaults;
mod kernels;
mod memory;
mod model_flops;
mod optimizer;
mod passes;
mod rounds;
mod schedule;
mod search;
mod simulation;
mod time;

#[cfg(test)]
mod published;
#[cfg(test)]
mod tests;

pub use auto::{choose_lanes, plan_depends_on_hosts, replan_with_tensor, resolve_auto_plan};
pub use capacity::{CapacityWarning, FreeSpace, GpuHost, ModelFootprint, WarningKind};
pub use device::{ClusterTopology, DeviceError, DeviceProfile};
pub use formulas::{ParallelLayout, Workload, total_parameters};
pub use gpu_defaults::{
    allow_varied_keys, choose_gpu_settings, choose_gpu_settings_for, choose_library_device,
    has_unset_gpu_settings,
};
pub use kernels::KernelCost;
pub use memory::MemoryEstimate;
pub use model_flops::model_flops_per_token;
pub use optimizer::UpdateRule;
pub use passes::{PassMemory, PassPlan, PassSizes};
pub use rounds::{LaneRounds, ShardedStep};
pub use schedule::{PassKind, PipelineLayout, StageAction};
pub use search::{ParallelPlan, PlanError, PlanViolation, RankedPlans};
pub use simulation::{Deadlock, PassDurations, Timeline, simulate};
pub use time::StepTime;

/// The minimum gradient bucket size: large enough to saturate the link, small enough to start
/// communicating early.
pub const BUCKET_BYTES: usize = 4 << 20;
