//! Compares all ways to parallelize a job, and recommends one.

use std::collections::BTreeMap;
use std::num::NonZeroU32;

use algorithms::AlgorithmError;
use api::JobSpec;
use api::job::{DeviceKind, ParallelConfig, PipelineSchedule, PlanningMode, RankCount, Recompute};
use api::units::ByteSize;
use collective::Protocol;
use serde::Serialize;

use super::device::{ClusterTopology, DeviceError, DeviceProfile};
use super::formulas::{ParallelLayout, Workload};
use super::kernels::{GpuCostModel, KernelCost};
use super::memory::{MemoryEstimate, estimate_memory};
use super::optimizer::UpdateRule;
use super::time::{StepTime, step_time};

/// The fraction of device memory that a plan may use. The rest is left for the process, its
/// libraries and fragmentation.
pub(super) const USABLE_MEMORY_FRACTION: f64 = 0.9;
/// A simpler plan is preferred if it is slower by less than this fraction, which is within the
/// estimates' error.
pub(super) const SLOWDOWN_TOLERANCE: f64 = 0.1;
/// A job is rejected if its memory limit is below this fraction of the estimate. The margin allows
/// for overestimates.
const MIN_LIMIT_FRACTION: f64 = 0.9;

/// A parallel layout with its estimated cost.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct ParallelPlan {
    /// How the ranks are arranged.
    pub mesh: ParallelLayout,
    /// Memory of the rank with the highest usage, in bytes.
    pub memory: MemoryEstimate,
    /// Time of a step in seconds.
    pub time: StepTime,
    /// The work of a last-stage GPU per step, excluding communication.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub kernels: Option<KernelCost>,
    /// The reason that the plan is infeasible, if any.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub problem: Option<PlanViolation>,
}

impl ParallelPlan {
    /// Estimates the plan in a job file. Returns `None` if its layout does not match the cluster's
    /// rank count.
    pub fn from_settings(
        parallel: &ParallelConfig,
        workload: &Workload,
        cluster: &ClusterTopology,
    ) -> Option<Self> {
        let ParallelConfig { zero, schedule, recompute, .. } = *parallel;
        let [tensor, pipeline] = [parallel.tensor, parallel.pipeline].map(|n| n.get() as usize);
        let data = cluster.ranks() / tensor / pipeline;
        if data * tensor * pipeline != cluster.ranks() {
            return None;
        }

        let shards = parallel.shard_count(data as u32) as usize;
        let shard_group = (zero > 0 && shards < data).then_some(shards);
        let mesh =
            ParallelLayout { data, zero, shard_group, tensor, pipeline, schedule, recompute };
        Some(estimate_plan(workload, cluster, mesh))
    }

    /// Returns the estimated step time.
    pub fn seconds(&self) -> f64 {
        self.time.total()
    }
}

/// The reason that a plan is infeasible.
#[derive(Clone, Debug, PartialEq, Serialize, thiserror::Error)]
#[serde(rename_all = "snake_case")]
pub enum PlanViolation {
    /// The layout is incompatible with the model or batch dimensions.
    #[error("{0}")]
    #[serde(rename = "sizes")]
    IncompatibleSizes(String),
    /// A rank needs more memory than it has.
    #[error("needs {:.1} GiB, {:.1} GiB too much", to_gib(*.needed), to_gib(.needed - .available))]
    Memory {
        /// Bytes required.
        needed: f64,
        /// Bytes available.
        available: f64,
    },
}

pub(super) fn to_gib(bytes: f64) -> f64 {
    bytes / f64::from(1 << 30)
}

/// A failure to plan a job.
#[derive(Debug, thiserror::Error)]
pub enum PlanError {
    /// The sizes of the model are not known.
    #[error(
        "cannot plan a job with algorithm = `{0}`: the size of its model depends on the data. \
         Such models are small; use only data-parallel ranks, which is the default"
    )]
    UnsupportedAlgorithm(String),
    /// The job's hyperparameters are inconsistent.
    #[error(transparent)]
    Hyperparameters(#[from] AlgorithmError),
    /// There is no such device.
    #[error(transparent)]
    Device(#[from] DeviceError),
    /// The number of ranks can change.
    #[error(
        "parallel.plan = \"auto\" needs a fixed number of ranks, but resources.ranks = {0}: set a \
         number, or remove parallel.plan"
    )]
    ElasticRanks(RankCount),
    /// No plan is possible.
    #[error(
        "no plan is possible; the closest one: {0}. Use more ranks, more batch.lanes or a smaller \
         batch.microbatch"
    )]
    NoFeasiblePlan(String),
    /// A rank needs more memory than the job gives it.
    #[error(
        "a rank needs about {}, but resources.memory = {limit}. {}",
        api::display::format_bytes(*.needed as u64),
        suggested_settings.as_ref().map_or("No other way to shard the job across its ranks fits in memory: use more ranks, or \
            raise the limit".into(), |settings| format!("These [parallel] settings fit: {settings}"))
    )]
    MemoryLimitExceeded {
        /// Bytes required per rank.
        needed: f64,
        /// The job's memory limit per rank.
        limit: ByteSize,
        /// Settings that would fit within the limit.
        suggested_settings: Option<String>,
    },
}

impl Workload {
    /// Derives the workload from a resolved job spec, without reading the data.
    pub fn from_spec(spec: &JobSpec) -> Result<Self, PlanError> {
        let sizes = algorithms::find_algorithm(&spec.algorithm)?.transformer_sizes(spec)?;
        let update_rule = UpdateRule::from_hyperparameters(&spec.hyperparameters);
        Ok(Self {
            sizes: sizes.ok_or_else(|| PlanError::UnsupportedAlgorithm(spec.algorithm.clone()))?,
            microbatch_size: spec.batch.microbatch_size() as usize,
            microbatches_per_lane: spec.batch.microbatches_per_lane() as usize,
            lanes: spec.batch.lanes.get() as usize,
            moments: update_rule.moment_count(),
            replicates_state: spec.parallel.copies,
            precision: spec.resources.precision,
            determinism: spec.parallel.determinism,
            gradient_precision: spec.parallel.gradient_precision,
            has_memory_limit: spec.resources.memory.is_some(),
            protocol: Protocol::Hierarchical,
        })
    }
}

/// The best plan for each number of `data`, `pipeline` and `tensor` ranks.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct RankedPlans {
    /// The recommended plan, then the others from fast to slow.
    #[serde(rename = "possible")]
    pub feasible: Vec<ParallelPlan>,
    /// Infeasible plans that would beat the recommended one, fastest first. If no plan is feasible,
    /// the plans that need the least memory.
    #[serde(rename = "impossible")]
    pub infeasible: Vec<ParallelPlan>,
}

impl RankedPlans {
    /// Compares all plans.
    pub fn search(workload: &Workload, cluster: &ClusterTopology) -> Self {
        Self::search_among(workload, cluster, |_| true)
    }

    /// Compares the plans whose layout is allowed.
    pub(super) fn search_among(
        workload: &Workload,
        cluster: &ClusterTopology,
        is_allowed: impl Fn(&ParallelLayout) -> bool,
    ) -> Self {
        // Maps (tensor, pipeline) to [feasible plans, infeasible plans].
        let mut shapes: BTreeMap<(usize, usize), [Vec<ParallelPlan>; 2]> = BTreeMap::new();
        for mesh in candidate_layouts(workload, cluster).filter(is_allowed) {
            let plan = estimate_plan(workload, cluster, mesh);
            let shape = shapes.entry((mesh.tensor, mesh.pipeline)).or_default();
            shape[usize::from(plan.problem.is_some())].push(plan);
        }

        let best_per_shape = |feasibility_index: usize| {
            shapes.values().filter_map(move |plans| preferred_plan(&plans[feasibility_index]))
        };
        let mut feasible: Vec<ParallelPlan> = best_per_shape(0).cloned().collect();
        feasible.sort_by(|a, b| a.seconds().total_cmp(&b.seconds()));
        let Some(recommended_plan) = preferred_plan(&feasible).cloned() else {
            let mut smallest_plans: Vec<ParallelPlan> = shapes
                .values()
                .filter_map(|[_, plans]| lowest_memory_plan(plans))
                .cloned()
                .collect();
            smallest_plans.sort_by(|a, b| a.memory.total().total_cmp(&b.memory.total()));
            return Self { feasible, infeasible: smallest_plans };
        };

        let faster_plans =
            best_per_shape(1).filter(|plan| plan.seconds() < recommended_plan.seconds());
        let mut infeasible: Vec<ParallelPlan> = faster_plans.cloned().collect();
        infeasible.sort_by(|a, b| a.seconds().total_cmp(&b.seconds()));

        feasible.retain(|plan| *plan != recommended_plan);
        feasible.insert(0, recommended_plan);
        Self { feasible, infeasible }
    }

    /// Returns the recommended plan.
    ///
    /// # Errors
    /// Fails if no plan is feasible, and reports the problem with the closest one.
    pub fn recommended(&self) -> Result<&ParallelPlan, PlanError> {
        let lacks_memory =
            |problem: &&PlanViolation| matches!(problem, PlanViolation::Memory { .. });
        self.feasible.first().ok_or_else(|| {
            let problems = || self.infeasible.iter().filter_map(|plan| plan.problem.as_ref());
            let nearest = problems().find(lacks_memory).or(problems().next());
            PlanError::NoFeasiblePlan(nearest.map(ToString::to_string).unwrap_or_default())
        })
    }
}

/// Returns the simplest plan that is about as fast as the fastest.
fn preferred_plan(plans: &[ParallelPlan]) -> Option<&ParallelPlan> {
    let fastest = plans.iter().map(ParallelPlan::seconds).min_by(f64::total_cmp)?;
    let near_fastest =
        plans.iter().filter(|plan| plan.seconds() <= fastest * (1.0 + SLOWDOWN_TOLERANCE));
    near_fastest.min_by_key(|plan| complexity(&plan.mesh))
}

fn lowest_memory_plan(plans: &[ParallelPlan]) -> Option<&ParallelPlan> {
    plans.iter().min_by(|a, b| a.memory.total().total_cmp(&b.memory.total()))
}

/// Returns a sort key that puts simpler layouts first. The most intrusive features are compared
/// first.
fn complexity(mesh: &ParallelLayout) -> impl Ord {
    let ParallelLayout { tensor, pipeline, recompute, zero, shard_group, schedule, .. } = *mesh;
    (tensor, pipeline, recompute as u8, zero, shard_group, schedule != PipelineSchedule::default())
}

pub(super) fn divisors(number: usize) -> impl Iterator<Item = usize> {
    (1..=number).filter(move |divisor| number.is_multiple_of(*divisor))
}

fn candidate_layouts(
    workload: &Workload,
    cluster: &ClusterTopology,
) -> impl Iterator<Item = ParallelLayout> {
    use PipelineSchedule::{Gpipe, Interleaved, OneForwardOneBackward, ZeroBubble};
    let ranks = cluster.ranks();
    let ranks_per_host = cluster.ranks_per_host;
    let layers = workload.sizes.layers;
    // Tensor-parallel ranks communicate so much that they must share a host.
    let shapes = divisors(ranks_per_host)
        .flat_map(move |tensor| divisors(ranks / tensor).map(move |pipeline| (tensor, pipeline)));

    shapes.flat_map(move |(tensor, pipeline)| {
        let data = ranks / tensor / pipeline;
        let shardings = candidate_shardings(data, ranks_per_host / tensor);
        let schedules = [OneForwardOneBackward, Gpipe, Interleaved, ZeroBubble];
        let schedules = schedules.into_iter().filter(move |schedule| match schedule {
            OneForwardOneBackward => true,
            Gpipe | ZeroBubble => pipeline > 1,
            // Interleaving gives each stage two model chunks, each of which needs a layer.
            Interleaved => pipeline > 1 && 2 * pipeline <= layers,
        });
        shardings.into_iter().flat_map(move |(zero, shard_group)| {
            schedules.clone().flat_map(move |schedule| {
                [Recompute::None, Recompute::Selective, Recompute::Full].map(move |recompute| {
                    ParallelLayout {
                        data,
                        zero,
                        shard_group,
                        tensor,
                        pipeline,
                        schedule,
                        recompute,
                    }
                })
            })
        })
    })
}

/// Returns the pairs of ZeRO stage and shard group to compare. A shard group consists of whole hosts.
fn candidate_shardings(data: usize, data_ranks_per_host: usize) -> Vec<(u8, Option<usize>)> {
    let mut shardings = vec![(0, None)];
    for shards in divisors(data).skip(1) {
        if shards == data || shards.is_multiple_of(data_ranks_per_host) {
            let shard_group = (shards < data).then_some(shards);
            shardings.extend((1..=3).map(|zero| (zero, shard_group)));
        }
    }
    shardings
}

fn estimate_plan(
    workload: &Workload,
    cluster: &ClusterTopology,
    mesh: ParallelLayout,
) -> ParallelPlan {
    let memory = estimate_memory(workload, &mesh, &cluster.device);
    let needed = memory.total();
    let available = cluster.device.memory.0 as f64 * USABLE_MEMORY_FRACTION;
    let memory_violation =
        (needed > available).then_some(PlanViolation::Memory { needed, available });
    let problem = find_size_conflict(workload, &mesh)
        .map(PlanViolation::IncompatibleSizes)
        .or(memory_violation);

    let device = &cluster.device;
    let kernels =
        (!device.is_cpu).then(|| GpuCostModel { workload, mesh: &mesh, device }.step_cost());
    ParallelPlan { mesh, memory, time: step_time(workload, &mesh, cluster), kernels, problem }
}

fn find_size_conflict(workload: &Workload, mesh: &ParallelLayout) -> Option<String> {
    let ParallelLayout { data, tensor, pipeline, .. } = *mesh;
    if let Err(error) = workload.sizes.check_tensor_parallel(tensor) {
        return Some(error.to_string());
    }

    let layers = workload.sizes.layers;
    if pipeline > layers {
        return Some(format!("pipeline = {pipeline} is more than layers = {layers}"));
    }

    let lanes = workload.lanes;
    (data > lanes).then(|| format!("data = {data} is more than batch.lanes = {lanes}"))
}

/// Rejects a resolved job whose memory limit is well below its estimated need.
pub(super) fn check_memory_limit(spec: &JobSpec) -> Result<(), PlanError> {
    let (Some(limit), RankCount::Fixed(ranks)) = (spec.resources.memory, spec.resources.ranks)
    else {
        return Ok(());
    };
    if spec.resources.device != DeviceKind::Cpu {
        return Ok(());
    }

    let workload = match Workload::from_spec(spec) {
        Err(PlanError::UnsupportedAlgorithm(_)) => return Ok(()),
        workload => workload?,
    };
    let device = DeviceProfile::for_job("cpu", spec)?;
    let cluster = ClusterTopology { hosts: 1, ranks_per_host: ranks.get() as usize, device };
    let needed = ParallelPlan::from_settings(&spec.parallel, &workload, &cluster)
        .map_or(0.0, |plan| plan.memory.total());
    if needed * MIN_LIMIT_FRACTION <= limit.0 as f64 {
        return Ok(());
    }

    // Suggest disabling the ranks' backups of each other's state (`copies`) only as a last resort.
    // Without them, more steps must be repeated when a rank is lost.
    let suggested_settings = [workload.replicates_state, false].into_iter().find_map(|copies| {
        let plans =
            RankedPlans::search(&Workload { replicates_state: copies, ..workload }, &cluster);
        let mesh = &plans.recommended().ok()?.mesh;
        let ParallelLayout { pipeline, recompute, schedule, .. } = mesh;
        let mut settings = mesh.to_string();
        if *recompute != spec.parallel.recompute {
            settings += &format!(", recompute = {}", serde_json::json!(recompute));
        }
        if *pipeline > 1 && *schedule != spec.parallel.schedule {
            settings += &format!(", schedule = {}", serde_json::json!(schedule));
        }
        Some(settings + if copies == workload.replicates_state { "" } else { ", copies = false" })
    });
    Err(PlanError::MemoryLimitExceeded { needed, limit, suggested_settings })
}

impl ParallelLayout {
    /// Converts the layout to job file settings. `data` is left unset because it follows from the
    /// rank count.
    pub fn to_settings(&self, base: &ParallelConfig) -> ParallelConfig {
        let to_nonzero =
            |n: usize| u32::try_from(n).ok().and_then(NonZeroU32::new).unwrap_or(NonZeroU32::MIN);
        ParallelConfig {
            plan: PlanningMode::Manual,
            data: None,
            zero: self.zero,
            shard_group: self.shard_group.map(to_nonzero),
            pipeline: to_nonzero(self.pipeline),
            schedule: self.schedule,
            tensor: to_nonzero(self.tensor),
            recompute: self.recompute,
            gradient_precision: base.gradient_precision,
            copies: base.copies,
            determinism: base.determinism,
        }
    }
}
