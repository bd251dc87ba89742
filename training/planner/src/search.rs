//! Compares all ways to divide a job among ranks, and recommends one.

use std::collections::BTreeMap;
use std::num::NonZeroU32;

use algorithms::AlgorithmError;
use api::JobSpec;
use api::job::{DeviceKind, Parallel, Planning, Ranks, Recompute, Schedule};
use api::units::ByteSize;
use serde::Serialize;

use super::device::{Cluster, Device, DeviceError};
use super::formulas::{Mesh, Workload};
use super::kernels::{Kernels, Rank};
use super::memory::{Memory, memory};
use super::optimizer::Rule;
use super::time::{StepTime, step_time};

/// Share of a device's memory that a plan may use. The rest is for the program, its libraries and gaps
/// between allocations.
const USABLE: f64 = 0.9;
/// A plan that is slower by less than this is recommended if it is simpler: the estimates are not more
/// exact.
const TOLERANCE: f64 = 0.1;
/// A job is refused if its limit is less than this share of the memory that it needs, because estimates may
/// be too high.
const CERTAIN: f64 = 0.9;
/// The GPU that `parallel.plan = "auto"` assumes.
const GPU: &str = "h100";
/// GPUs of usual hosts.
const GPUS_PER_HOST: usize = 8;

/// One way to divide a job.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Plan {
    /// How the ranks are arranged.
    pub mesh: Mesh,
    /// Memory of the rank that needs most, in bytes.
    pub memory: Memory,
    /// Time of a step in seconds.
    pub time: StepTime,
    /// What a GPU of the last stage computes in a step, without the exchanges.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub kernels: Option<Kernels>,
    /// Why the plan is not possible, if it is not.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub problem: Option<Problem>,
}

impl Plan {
    /// The plan that a job file describes; none if its mesh does not have the ranks of the cluster.
    pub fn given(parallel: &Parallel, work: &Workload, cluster: &Cluster) -> Option<Self> {
        let Parallel { zero, schedule, recompute, .. } = *parallel;
        let [tensor, pipeline] = [parallel.tensor, parallel.pipeline].map(|n| n.get() as usize);
        let data = cluster.ranks() / tensor / pipeline;
        let mesh = Mesh { data, zero, tensor, pipeline, schedule, recompute };
        (data * tensor * pipeline == cluster.ranks()).then(|| assess(work, cluster, mesh))
    }

    /// Time of a step.
    pub fn seconds(&self) -> f64 {
        self.time.total()
    }
}

/// Why a plan is not possible.
#[derive(Clone, Debug, PartialEq, Serialize, thiserror::Error)]
#[serde(rename_all = "snake_case")]
pub enum Problem {
    /// Two numbers do not fit each other.
    #[error("{0}")]
    Sizes(String),
    /// A rank needs more memory than it has.
    #[error("needs {:.1} GiB, {:.1} GiB too much", gib(*.needed), gib(.needed - .available))]
    Memory {
        /// Bytes that it needs.
        needed: f64,
        /// Bytes that it can use.
        available: f64,
    },
}

fn gib(bytes: f64) -> f64 {
    bytes / f64::from(1 << 30)
}

/// Why there is no plan.
#[derive(Debug, thiserror::Error)]
pub enum PlanError {
    /// The sizes of the model are not known.
    #[error(
        "cannot plan a job with algorithm = `{0}`: the sizes of its model depend on the data. Such \
         models are small; use only data-parallel ranks, which is the default"
    )]
    Algorithm(String),
    /// The job's hyperparameters do not fit each other.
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
    Elastic(Ranks),
    /// No plan is possible.
    #[error(
        "no plan is possible; the nearest one: {0}. Use more ranks, more batch.lanes or a smaller \
         batch.microbatch"
    )]
    Impossible(String),
    /// A rank needs more memory than the job gives it.
    #[error(
        "a rank needs about {:.1} GiB, but resources.memory = {limit}. {}",
        gib(*.needed),
        possible.as_ref().map_or("No other way to divide the job among its ranks fits: use more ranks, or \
            raise the limit".into(), |settings| format!("These settings of [parallel] fit: {settings}"))
    )]
    Limit {
        /// Bytes that it needs.
        needed: f64,
        /// What it may use.
        limit: ByteSize,
        /// Settings with which it needs less.
        possible: Option<String>,
    },
}

impl Workload {
    /// What a step of a resolved job computes. This does not read the data.
    pub fn of(spec: &JobSpec) -> Result<Self, PlanError> {
        let sizes = algorithms::algorithm(&spec.algorithm)?.transformer_sizes(spec)?;
        let update_rule = Rule::from_hyperparameters(&spec.hyperparameters);
        Ok(Self {
            sizes: sizes.ok_or_else(|| PlanError::Algorithm(spec.algorithm.clone()))?,
            microbatch: spec.batch.microbatch_size() as usize,
            per_lane: spec.batch.microbatches_per_lane() as usize,
            lanes: spec.batch.lanes.get() as usize,
            moments: update_rule.moment_count(),
            copies: spec.parallel.copies,
            precision: spec.resources.precision,
            determinism: spec.parallel.determinism,
        })
    }
}

/// The best plan for each number of `data`, `pipeline` and `tensor` ranks.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Plans {
    /// The recommended plan, then the others from fast to slow.
    pub possible: Vec<Plan>,
    /// Plans that would be faster than the recommended one, from fast to slow. If no plan is possible,
    /// those that need the least memory.
    pub impossible: Vec<Plan>,
}

impl Plans {
    /// Compares all plans.
    pub fn of(work: &Workload, cluster: &Cluster) -> Self {
        let mut shapes: BTreeMap<(usize, usize), [Vec<Plan>; 2]> = BTreeMap::new();
        for mesh in meshes(work, cluster) {
            let plan = assess(work, cluster, mesh);
            let shape = shapes.entry((mesh.tensor, mesh.pipeline)).or_default();
            shape[usize::from(plan.problem.is_some())].push(plan);
        }
        let best = |which: usize| shapes.values().filter_map(move |plans| preferred(&plans[which]));
        let mut possible: Vec<Plan> = best(0).cloned().collect();
        possible.sort_by(|a, b| a.seconds().total_cmp(&b.seconds()));
        let Some(first) = preferred(&possible).cloned() else {
            let mut smallest: Vec<Plan> =
                shapes.values().filter_map(|[_, plans]| smallest(plans)).cloned().collect();
            smallest.sort_by(|a, b| a.memory.total().total_cmp(&b.memory.total()));
            return Self { possible, impossible: smallest };
        };
        let faster = best(1).filter(|plan| plan.seconds() < first.seconds());
        let mut impossible: Vec<Plan> = faster.cloned().collect();
        impossible.sort_by(|a, b| a.seconds().total_cmp(&b.seconds()));
        possible.retain(|plan| *plan != first);
        possible.insert(0, first);
        Self { possible, impossible }
    }

    /// The recommended plan.
    ///
    /// # Errors
    /// If no plan is possible. The error says what the nearest one lacks.
    pub fn recommended(&self) -> Result<&Plan, PlanError> {
        let lacks_memory = |problem: &&Problem| matches!(problem, Problem::Memory { .. });
        self.possible.first().ok_or_else(|| {
            let problems = || self.impossible.iter().filter_map(|plan| plan.problem.as_ref());
            let nearest = problems().find(lacks_memory).or(problems().next());
            PlanError::Impossible(nearest.map(ToString::to_string).unwrap_or_default())
        })
    }
}

/// The simplest of the plans that are about as fast as the fastest.
fn preferred(plans: &[Plan]) -> Option<&Plan> {
    let fastest = plans.iter().map(Plan::seconds).min_by(f64::total_cmp)?;
    let close = plans.iter().filter(|plan| plan.seconds() <= fastest * (1.0 + TOLERANCE));
    close.min_by_key(|plan| complexity(&plan.mesh))
}

fn smallest(plans: &[Plan]) -> Option<&Plan> {
    plans.iter().min_by(|a, b| a.memory.total().total_cmp(&b.memory.total()))
}

/// What a simple plan does without, the most intrusive first.
fn complexity(mesh: &Mesh) -> impl Ord {
    let Mesh { tensor, pipeline, recompute, zero, schedule, .. } = *mesh;
    (tensor, pipeline, recompute as u8, zero, schedule != Schedule::default())
}

fn divisors(number: usize) -> impl Iterator<Item = usize> {
    (1..=number).filter(move |divisor| number.is_multiple_of(*divisor))
}

fn meshes(work: &Workload, cluster: &Cluster) -> impl Iterator<Item = Mesh> {
    use Schedule::{Gpipe, Interleaved, OneForwardOneBackward, ZeroBubble};
    let (ranks, layers) = (cluster.ranks(), work.sizes.layers);
    // Tensor-parallel ranks exchange so much that they must be on the same host.
    let shapes = divisors(cluster.ranks_per_host)
        .flat_map(move |tensor| divisors(ranks / tensor).map(move |pipeline| (tensor, pipeline)));
    shapes.flat_map(move |(tensor, pipeline)| {
        let data = ranks / tensor / pipeline;
        let zeros = if data > 1 { 0..=3 } else { 0..=0 };
        let schedules = [OneForwardOneBackward, Gpipe, Interleaved, ZeroBubble];
        let schedules = schedules.into_iter().filter(move |schedule| match schedule {
            OneForwardOneBackward => true,
            Gpipe | ZeroBubble => pipeline > 1,
            // Each stage has two runs of blocks.
            Interleaved => pipeline > 1 && 2 * pipeline <= layers,
        });
        zeros.flat_map(move |zero| {
            schedules.clone().flat_map(move |schedule| {
                [Recompute::None, Recompute::Selective, Recompute::Full].map(move |recompute| {
                    Mesh { data, zero, tensor, pipeline, schedule, recompute }
                })
            })
        })
    })
}

fn assess(work: &Workload, cluster: &Cluster, mesh: Mesh) -> Plan {
    let memory = memory(work, &mesh, &cluster.device);
    let needed = memory.total();
    let available = cluster.device.memory.0 as f64 * USABLE;
    let too_large = (needed > available).then_some(Problem::Memory { needed, available });
    let problem = disagreement(work, &mesh).map(Problem::Sizes).or(too_large);
    let device = &cluster.device;
    let kernels = (!device.is_cpu).then(|| Rank { work, mesh: &mesh, device }.step());
    Plan { mesh, memory, time: step_time(work, &mesh, cluster), kernels, problem }
}

fn disagreement(work: &Workload, mesh: &Mesh) -> Option<String> {
    let Mesh { data, tensor, pipeline, .. } = *mesh;
    if let Err(error) = work.sizes.check_division(tensor) {
        return Some(error.to_string());
    }
    let layers = work.sizes.layers;
    if pipeline > layers {
        return Some(format!("pipeline = {pipeline} is more than layers = {layers}"));
    }
    let lanes = work.lanes;
    (data > lanes).then(|| format!("data = {data} is more than batch.lanes = {lanes}"))
}

/// Refuses a resolved job whose ranks may use much less memory than they need.
fn check_limit(spec: &JobSpec) -> Result<(), PlanError> {
    let (Some(limit), Ranks::Fixed(ranks)) = (spec.resources.memory, spec.resources.ranks) else {
        return Ok(());
    };
    if spec.resources.device != DeviceKind::Cpu {
        return Ok(());
    }
    let work = match Workload::of(spec) {
        Err(PlanError::Algorithm(_)) => return Ok(()),
        work => work?,
    };
    let device = Device::of_job("cpu", spec)?;
    let cluster = Cluster { hosts: 1, ranks_per_host: ranks.get() as usize, device };
    let needed =
        Plan::given(&spec.parallel, &work, &cluster).map_or(0.0, |plan| plan.memory.total());
    if needed * CERTAIN <= limit.0 as f64 {
        return Ok(());
    }
    // Without copies only if nothing else fits, because a lost rank then costs more steps.
    let possible = [work.copies, false].into_iter().find_map(|copies| {
        let plans = Plans::of(&Workload { copies, ..work }, &cluster);
        let mesh = &plans.recommended().ok()?.mesh;
        let Mesh { zero, tensor, pipeline, recompute, schedule, .. } = mesh;
        let mut settings = format!("zero = {zero}, tensor = {tensor}, pipeline = {pipeline}");
        if *recompute != spec.parallel.recompute {
            settings += &format!(", recompute = {}", serde_json::json!(recompute));
        }
        if *pipeline > 1 && *schedule != spec.parallel.schedule {
            settings += &format!(", schedule = {}", serde_json::json!(schedule));
        }
        Some(settings + if copies == work.copies { "" } else { ", copies = false" })
    });
    Err(PlanError::Limit { needed, limit, possible })
}

/// Replaces `parallel.plan = "auto"` of a resolved job by the settings of the recommended plan. Returns what the user should
/// know of the assumptions.
///
/// # Errors
/// If no plan is possible, or if the job's own settings need much more memory than its ranks may use.
pub fn settle(spec: &mut JobSpec) -> Result<Option<String>, PlanError> {
    if std::mem::take(&mut spec.parallel.plan) == Planning::Manual {
        return check_limit(spec).map(|()| None);
    }
    let Ranks::Fixed(ranks) = spec.resources.ranks else {
        return Err(PlanError::Elastic(spec.resources.ranks));
    };
    let ranks = ranks.get() as usize;
    let work = match Workload::of(spec) {
        Err(PlanError::Algorithm(_)) => return Ok(None),
        work => work?,
    };
    let (device, most) = match spec.resources.device {
        DeviceKind::Cpu => ("cpu", ranks),
        DeviceKind::Cuda => (GPU, GPUS_PER_HOST),
    };
    let ranks_per_host = divisors(ranks).filter(|&n| n <= most).last().unwrap_or(1);
    let hosts = ranks / ranks_per_host;
    let cluster = Cluster { hosts, ranks_per_host, device: Device::of_job(device, spec)? };
    let plans = Plans::of(&work, &cluster);
    let plan = plans.recommended()?;
    spec.parallel = plan.mesh.settings(&spec.parallel);
    Ok((!cluster.device.is_cpu).then(|| {
        format!(
            "parallel.plan = \"auto\" assumes GPUs of type {GPU} with {}, and its plan needs about {:.2} GiB of each. \
             If yours have less, choose the settings with `cluster plan`",
            cluster.device.memory,
            gib(plan.memory.total())
        )
    }))
}

impl Mesh {
    /// These settings in a job file. `data` follows from the number of ranks.
    pub fn settings(&self, given: &Parallel) -> Parallel {
        let number =
            |n: usize| u32::try_from(n).ok().and_then(NonZeroU32::new).unwrap_or(NonZeroU32::MIN);
        Parallel {
            plan: Planning::Manual,
            data: None,
            zero: self.zero,
            pipeline: number(self.pipeline),
            schedule: self.schedule,
            tensor: number(self.tensor),
            recompute: self.recompute,
            copies: given.copies,
            determinism: given.determinism,
            reduction: given.reduction,
        }
    }
}
