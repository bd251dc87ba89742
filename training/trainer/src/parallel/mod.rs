//! Splits a job's work and state across its ranks.

mod blocked;
mod buckets;
mod data;
mod frozen;
mod gather;
mod gpu;
mod gradients;
mod groups;
mod layout;
mod mesh;
mod order;
mod peers;
mod pieces;
mod precision;
mod scatter;
mod stages;
mod tensor;
mod traffic;
mod weights;

pub use blocked::blocked_time;
pub use data::{AssignedLane, CompletedLanes, LanePlan};
pub use frozen::FrozenState;
pub use gpu::NcclContext;
pub use gradients::{GradientReducer, create_gradient_reducer};
pub use groups::{DataGroups, ProcessGroups};
pub use layout::{ParamSlice, StateLayout};
pub use mesh::{Mesh, TiedParams, shard_norm_edges};
pub use order::{PipelineTask, stage_tasks};
pub use peers::Exchange;
pub use pieces::FlatSegments;
pub use planner::{PassKind, PipelineLayout};
pub use stages::{StageLinks, StageMessageId, StageMessageKind, StagePayload};
pub use tensor::TensorParallelGroup;
pub use traffic::step_traffic;
pub use weights::{BlockWeights, WeightSource};
