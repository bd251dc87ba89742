//! Chooses the device, precision, lanes and microbatch of a new job that leaves them unset.
//!
//! All four affect the result's bits. They are therefore chosen once, at submission, and stored.
//! A job that fits only with recomputation also gets that.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::num::NonZeroU32;

use api::display::format_bytes;
use api::job::{DEFAULT_LANES, DeviceKind, MAX_LANES, PlanningMode, Precision, Recompute};
use api::queue::HostSelector;
use api::resources::{Gpu, JobCapacity};
use api::schema::{Engine, HyperparameterValue};
use api::units::ByteSize;
use api::{JobSpec, format_count};

use crate::device::{ASSUMED_GPU, ClusterTopology, DeviceProfile};
use crate::formulas::Workload;
use crate::search::{ParallelPlan, PlanViolation, RankedPlans};

/// The fewest tokens in a lane. Each further lane on a GPU moves about 12 bytes per parameter,
/// which is small only beside this much computation.
const MIN_LANE_TOKENS: u64 = 32_768;
/// A pass fills a GPU once its tokens × width reach this. Larger passes only take more memory.
const FULL_PASS_VALUES: u64 = 32_768 * 768;
/// The fewest tokens in a pass of a wide model, if they fit.
const MIN_PASS_TOKENS: u64 = 8_192;
/// With fewer microbatches per stage, a pipeline is idle for more than a fifth of each step.
const MICROBATCHES_PER_STAGE: u32 = 4;
/// The side of an image if `image_size` leaves it to the data, which is not read at submission.
const ASSUMED_IMAGE_SIZE: u64 = 256;
/// A generous count of the bytes that a residual block keeps, over all stages, for each value that
/// the first convolution outputs.
const IMAGE_BYTES_PER_VALUE: u64 = 64;
/// NVIDIA's libraries alone can exceed a lower `resources.memory`.
const MIN_HOST_MEMORY: ByteSize = ByteSize(4 << 30);
/// Only the estimates of automatic plans depend on this.
const TYPICAL_GPUS_PER_HOST: u32 = 8;

/// The GPUs before sm_80, which lack bf16. Workers report only a GPU's name, but this list is final:
/// every newer GPU has bf16.
const GPUS_WITHOUT_BF16: &str = "Tesla,V100,V100S,T4,T4G,T40,P100,P40,P4,K80,M60,Quadro,TITAN,GTX,\
    GT,RTX 2060,RTX 2070,RTX 2080,T400,T500,T550,T600,T1000,T1200,MX450,MX550";

const MIXED_GPUS_OBSTACLE: &str =
    "the workers' GPUs differ in kind, and it needs enough of one kind (see queue.gpu_kind)";

/// The hyperparameters that change how much memory a pass takes.
const SIZE_HYPERPARAMETERS: &str = "layers width heads key_value_heads head_size mlp_width family \
    tied vocabulary sequence_length example_length lora_rank frozen_weights stages blocks \
    stem_stride image_size";

/// Returns whether [`choose_gpu_settings`] has anything to decide for this job.
pub fn has_unset_gpu_settings(spec: &JobSpec) -> bool {
    let may_use_gpu = spec.unset.device || spec.resources.device == DeviceKind::Cuda;
    let is_network = algorithms::find_algorithm(&spec.algorithm)
        .is_ok_and(|algorithm| algorithm.schema().engine == Engine::Network);
    may_use_gpu && is_network && !spec.unset_values().is_empty()
}

/// Puts a resolved job on the cluster's GPUs if it sets no device and can run there, and chooses
/// the other unset settings of a GPU job. Returns a note for the user.
pub fn choose_gpu_settings(spec: &mut JobSpec, capacity: &JobCapacity) -> Option<String> {
    if !has_unset_gpu_settings(spec) {
        return None;
    }

    let mut gpus = eligible_gpus(spec, capacity);
    if spec.unset.device && differ_in_kind(&gpus) {
        return choose_gpu_kind(spec, &gpus, capacity).or_else(|| {
            let obstacle = find_obstacle(spec, &gpus, capacity);
            Some(describe_obstacle(obstacle.as_deref().unwrap_or(MIXED_GPUS_OBSTACLE)))
        });
    }

    // A job that asks for GPUs waits for workers that have them.
    let kind = spec.queue.gpu_kind.clone().unwrap_or_else(|| ASSUMED_GPU.to_owned());
    let assumed_gpu = Gpu { id: 0, kind, memory: ByteSize(0) };
    let is_assumed = gpus.is_empty() && !spec.unset.device;
    gpus.extend(is_assumed.then_some(&assumed_gpu));

    // The scheduler may pick any of the GPUs, so the job must suit all of them.
    let profiles = gpus.iter().map(|gpu| (*gpu, DeviceProfile::for_gpu(gpu)));
    let (smallest_gpu, device) = profiles.min_by_key(|(_, profile)| profile.memory.0)?;
    let gpu_without_bf16 = gpus.iter().copied().find(|gpu| !has_bf16(gpu));

    let mut job = spec.clone();
    let fits = choose_for(&mut job, &smallest_topology(spec, device), gpu_without_bf16.is_none())?;

    if spec.unset.device {
        let obstacle = find_obstacle(spec, &gpus, capacity).or_else(|| {
            let gpu = describe_gpu(smallest_gpu);
            (!fits).then(|| format!("it would not fit the {gpu} (see `cluster plan`)"))
        });
        if let Some(obstacle) = obstacle {
            return Some(describe_obstacle(&obstacle));
        }
    }

    let is_unchanged = job.resources == spec.resources
        && job.batch.lanes == spec.batch.lanes
        && job.batch.microbatch_size() == spec.batch.microbatch_size();
    *spec = job;
    if is_unchanged && fits && !spec.unset.precision && !spec.unset.lanes {
        return None;
    }

    let mut hardware = describe_gpu(smallest_gpu);
    if is_assumed {
        hardware += ", which is assumed because no worker reports a matching GPU";
    }
    let mut note = describe_choices(spec, &hardware);
    if let Some(gpu) = gpu_without_bf16.filter(|_| spec.unset.precision) {
        note += &format!(". The faster bf16 needs sm_80, which the {} may lack", describe_gpu(gpu));
    }
    if !fits {
        note += ". The job may run out of memory: `cluster plan` finds settings that fit";
    }
    Some(note)
}

/// Puts the job of a Python library on the cluster's GPUs if it sets no device and can run there.
/// Returns a note for the user.
pub fn choose_library_device(spec: &mut JobSpec, capacity: &JobCapacity) -> Option<String> {
    let gpus = eligible_gpus(spec, capacity);
    if !spec.unset.device || gpus.is_empty() {
        return None;
    }
    if let Some(obstacle) = find_obstacle(spec, &gpus, capacity) {
        return Some(describe_obstacle(&obstacle));
    }

    spec.resources.device = DeviceKind::Cuda;
    Some("chose resources.device = \"cuda\", because the cluster has GPUs".to_owned())
}

/// Puts the job on the best kind of GPU on which it can run, if there is one. Kinds round
/// differently, so a job fails if its ranks or restarts get several.
fn choose_gpu_kind(spec: &mut JobSpec, gpus: &[&Gpu], capacity: &JobCapacity) -> Option<String> {
    if !spec.unset.gpu_kind {
        return None;
    }

    let by_kind: BTreeMap<&str, &Gpu> = gpus.iter().map(|gpu| (gpu.kind.as_str(), *gpu)).collect();
    let mut candidates: Vec<&Gpu> = by_kind.into_values().collect();
    candidates.sort_by_cached_key(|gpu| {
        let count = gpus.iter().filter(|other| other.kind == gpu.kind).count();
        let ranks = count.min(spec.resources.ranks.max() as usize);
        // Memory comes before speed, which is known for only a few kinds.
        let profile = DeviceProfile::for_gpu(gpu);
        Reverse((has_bf16(gpu), ranks, profile.memory.0.div_ceil(1 << 30), profile.flops as u64))
    });

    for gpu in candidates {
        let mut job = spec.clone();
        job.queue.gpu_kind = Some(gpu.kind.clone());
        // A name can be empty, or select other kinds too, as "H100" selects "H100 NVL".
        if job.queue.check().is_err() || differ_in_kind(&eligible_gpus(&job, capacity)) {
            continue;
        }

        let note = choose_gpu_settings(&mut job, capacity)?;
        if job.resources.device == DeviceKind::Cuda {
            *spec = job;
            return Some(note + ". The workers' GPUs differ in kind, and a job must stay on one");
        }
    }
    None
}

/// Like [`choose_gpu_settings`], for GPUs of `devices.toml`, which `gpu_name` names in the note.
pub fn choose_gpu_settings_for(
    spec: &mut JobSpec,
    cluster: &ClusterTopology,
    gpu_name: &str,
) -> Option<String> {
    if cluster.device.is_cpu || !has_unset_gpu_settings(spec) {
        return None;
    }

    let mut replanned = spec.clone();
    if !choose_for(spec, cluster, true)? {
        // Another plan will be recommended instead of the job's own, so the batch must suit that.
        replanned.parallel.plan = PlanningMode::Auto;
        if choose_for(&mut replanned, cluster, true)? {
            spec.batch = replanned.batch;
        }
    }
    Some(describe_choices(spec, gpu_name))
}

/// Withdraws the choices that may not suit every value of the `varied` keys. A search or a pipeline
/// sets those keys only after the job was submitted. Returns a note if anything changed.
pub fn allow_varied_keys(spec: &mut JobSpec, varied: &[&str]) -> Option<String> {
    if spec.resources.device != DeviceKind::Cuda || !has_unset_gpu_settings(spec) {
        return None;
    }

    let varies = |prefix: &str| varied.iter().any(|key| key.starts_with(prefix));
    let varies_size = varied.iter().any(|key| {
        let name = key.strip_prefix("hyperparameters.").unwrap_or(key);
        SIZE_HYPERPARAMETERS.split_whitespace().any(|size| size == name)
    });
    let varies_hardware = varies("resources.ranks") || varies("resources.device");
    let settings_before = spec.unset_values();

    // A variant with more ranks than there are GPUs would wait forever.
    let returns_to_cpu = varies_hardware && spec.unset.device;
    if returns_to_cpu {
        spec.resources.device = DeviceKind::Cpu;
        if spec.unset.gpu_kind {
            spec.queue.gpu_kind = None;
        }
    }
    if spec.unset.precision && (returns_to_cpu || varies("resources.device")) {
        spec.resources.precision = Precision::default();
    }

    if varies_hardware || varies_size || varies("batch.") || varies("parallel.") {
        let limit = spec.batch.microbatch_size();
        if spec.unset.microbatch {
            spec.batch.microbatch = None;
        }
        if spec.unset.lanes {
            spec.batch.lanes = at_least_one(DEFAULT_LANES);
            spec.batch.has_automatic_lanes = true;
            spec.choose_lanes();
        }

        // Keep a microbatch that was made small to fit, as long as it still divides a lane.
        if spec.unset.microbatch && !varies_hardware && !varies("batch.") {
            let sizes = divisors(spec.batch.global.get() / spec.batch.lanes);
            set_microbatch(spec, sizes.into_iter().rfind(|size| *size <= limit).unwrap_or(1));
        }
    }

    let mut changes = spec.unset_values();
    changes.retain(|setting| !settings_before.contains(setting));
    (!changes.is_empty()).then(|| {
        format!(
            "chose {} instead, to suit every value of {}",
            changes.join(", "),
            varied.join(", ")
        )
    })
}

/// Makes `job` a job for the GPUs of `cluster`, and returns whether it fits their memory. Returns
/// `None` if its hyperparameters are invalid, which is reported when its data is checked.
fn choose_for(job: &mut JobSpec, cluster: &ClusterTopology, has_bf16: bool) -> Option<bool> {
    let sample = SampleSize::from_spec(job)?;

    job.resources.device = DeviceKind::Cuda;
    if job.unset.precision && has_bf16 {
        job.resources.precision = Precision::Bf16;
    }
    if job.unset.lanes {
        job.batch.lanes = at_least_one(choose_lanes(job, sample));
        job.batch.has_automatic_lanes = false;
    }

    // Recomputation costs more than a small microbatch does, so it is the last resort.
    let may_recompute = job.unset.recompute && job.parallel.plan == PlanningMode::Manual;
    let fallbacks = [Recompute::Selective, Recompute::Full].into_iter().filter(|_| may_recompute);
    let choice = std::iter::once(job.parallel.recompute).chain(fallbacks).find_map(|recompute| {
        let mut candidate = job.clone();
        candidate.parallel.recompute = recompute;
        Some((recompute, best_microbatch(&candidate, sample, cluster)?))
    });

    let (recompute, microbatch) = choice.unwrap_or((job.parallel.recompute, 1));
    job.parallel.recompute = recompute;
    if job.unset.microbatch {
        set_microbatch(job, microbatch);
    }
    Some(choice.is_some())
}

/// Returns the best microbatch size that the job allows and that fits the GPUs, if there is one.
fn best_microbatch(job: &JobSpec, sample: SampleSize, cluster: &ClusterTopology) -> Option<u32> {
    let candidates = match job.unset.microbatch {
        true => microbatch_candidates(job, sample),
        false => vec![job.batch.microbatch_size()],
    };
    let with_microbatch = |size: u32| {
        let mut candidate = job.clone();
        candidate.batch.microbatch = Some(at_least_one(size));
        candidate
    };
    let costs = candidates
        .into_iter()
        .filter_map(|size| Some((size, estimate_cost(&with_microbatch(size), sample, cluster)?)));

    // Among equal costs, this takes the first candidate, which is the largest.
    costs.min_by(|(_, a), (_, b)| a.total_cmp(b)).map(|(size, _)| size)
}

/// Stores no size for a whole lane, which is the default, so that a rerun can change the batch.
fn set_microbatch(job: &mut JobSpec, size: u32) {
    let is_whole_lane = size == job.batch.global.get() / job.batch.lanes;
    job.batch.microbatch = (!is_whole_lane).then_some(at_least_one(size));
}

/// The amount of work in one sample.
#[derive(Clone, Copy)]
enum SampleSize {
    /// The longest sequence that a transformer's job allows.
    Sequence { tokens: u64, width: u64 },
    /// An image: the number of values that the first convolution outputs, and the blocks per stage.
    Image { values: u64, blocks: u64 },
}

impl SampleSize {
    fn from_spec(spec: &JobSpec) -> Option<Self> {
        // 0 stands for an automatic value.
        let integer = |name: &str| match spec.hyperparameters.get(name) {
            Some(HyperparameterValue::Integer(value @ 1..)) => Some(value.unsigned_abs()),
            _ => None,
        };

        let algorithm = algorithms::find_algorithm(&spec.algorithm).ok()?;
        if let Some(sizes) = algorithm.transformer_sizes(spec).ok()? {
            let tokens = (sizes.sequence_length as u64).max(integer("example_length").unwrap_or(1));
            return Some(Self::Sequence { tokens, width: sizes.width as u64 });
        }

        let image_size = integer("image_size").unwrap_or(ASSUMED_IMAGE_SIZE);
        let side = image_size.div_ceil(integer("stem_stride").unwrap_or(2));
        Some(Self::Image { values: side * side * integer("width")?, blocks: integer("blocks")? })
    }

    /// Returns the number of samples that make a further lane cheap.
    fn min_per_lane(self) -> u64 {
        match self {
            Self::Sequence { tokens, .. } => MIN_LANE_TOKENS.div_ceil(tokens),
            // An image network has few parameters, so a lane only has to fill the GPU.
            Self::Image { .. } => self.max_per_pass().max(1),
        }
    }

    /// Returns the number of samples that fill a GPU.
    fn max_per_pass(self) -> u64 {
        match self {
            Self::Sequence { tokens, width } => FULL_PASS_VALUES / (tokens * width),
            Self::Image { values, .. } => FULL_PASS_VALUES / values,
        }
    }

    fn min_per_pass(self) -> u64 {
        match self {
            Self::Sequence { tokens, .. } => MIN_PASS_TOKENS.div_ceil(tokens),
            Self::Image { .. } => 1,
        }
    }
}

/// Returns the most ranks that may compute different samples.
fn max_data_ranks(job: &JobSpec) -> u32 {
    let ranks = job.resources.ranks.max();
    match job.parallel.plan {
        PlanningMode::Manual => (ranks / job.parallel.model_parallel_size()).max(1),
        PlanningMode::Auto => ranks,
    }
}

/// Returns as many lanes as cost little, so that the job can later resume on more ranks, and at
/// least one for each data-parallel rank.
fn choose_lanes(job: &JobSpec, sample: SampleSize) -> u32 {
    let data_ranks = max_data_ranks(job);
    let cheap_lanes = u64::from(job.batch.global.get()) / sample.min_per_lane();
    let cheap_lanes = cheap_lanes.min(DEFAULT_LANES.into()) as u32;
    let possible = Vec::from_iter((1..=MAX_LANES).filter(|lanes| job.batch.splits_into(*lanes)));

    let is_ideal = |lanes: &&u32| {
        lanes.is_power_of_two() && **lanes <= cheap_lanes && lanes.is_multiple_of(data_ranks)
    };
    if let Some(lanes) = possible.iter().rfind(is_ideal) {
        return *lanes;
    }

    // The rank with the largest share of the batch sets the pace.
    let largest_share = |lanes: u32| lanes.div_ceil(data_ranks) * (job.batch.global.get() / lanes);
    let enough = || possible.iter().copied().filter(|lanes| *lanes >= data_ranks);
    let balanced =
        enough().filter(|lanes| *lanes <= DEFAULT_LANES).min_by_key(|lanes| largest_share(*lanes));
    balanced.or(enough().next()).or(possible.last().copied()).unwrap_or(1)
}

/// Returns the microbatch sizes that are no larger than needed to fill a GPU, largest first.
fn microbatch_candidates(job: &JobSpec, sample: SampleSize) -> Vec<u32> {
    let global = job.batch.global.get();
    let mut sizes = divisors(global / job.batch.lanes);

    let smallest_efficient = sizes.iter().find(|size| u64::from(**size) >= sample.min_per_pass());
    let limit =
        smallest_efficient.map_or(u64::MAX, |size| sample.max_per_pass().max((*size).into()));
    sizes.retain(|size| u64::from(*size) <= limit);

    // If the user has set the lanes, the bits must not depend on the stages.
    let stages = job.parallel.pipeline.get();
    if stages > 1 && job.unset.lanes && job.parallel.plan == PlanningMode::Manual {
        let limit = global / max_data_ranks(job) / stages / MICROBATCHES_PER_STAGE;
        sizes.retain(|size| *size <= limit.max(1));
    }

    sizes.reverse();
    sizes
}

/// Returns `None` if the job does not fit the GPUs. The cost is the step time if the planner is
/// free to trade the microbatch against sharding or recomputation, and otherwise 0.
fn estimate_cost(job: &JobSpec, sample: SampleSize, cluster: &ClusterTopology) -> Option<f64> {
    let tokens = match sample {
        SampleSize::Sequence { tokens, .. } => tokens,
        SampleSize::Image { values, blocks } => {
            // The backward pass works in as much memory as one more block keeps.
            let image_bytes = values * (blocks + 1) * IMAGE_BYTES_PER_VALUE;
            let max_images = cluster.device.memory.0 / image_bytes;
            return (u64::from(job.batch.microbatch_size()) <= max_images).then_some(0.0);
        }
    };

    let mut workload = Workload::from_spec(job).ok()?;
    workload.sizes.sequence_length = tokens as usize;

    if job.parallel.plan == PlanningMode::Manual
        && let Some(plan) = ParallelPlan::from_settings(&job.parallel, &workload, cluster)
    {
        return (!matches!(plan.problem, Some(PlanViolation::Memory { .. }))).then_some(0.0);
    }
    RankedPlans::search(&workload, cluster).recommended().ok().map(ParallelPlan::seconds)
}

/// Returns the fewest GPUs on which the job runs, where each needs the most memory.
fn smallest_topology(spec: &JobSpec, device: DeviceProfile) -> ClusterTopology {
    let ranks = spec.resources.ranks.min();
    let ranks = match spec.parallel.plan {
        PlanningMode::Manual => (ranks - ranks % spec.parallel.model_parallel_size()).max(1),
        PlanningMode::Auto => ranks,
    };
    let per_host = (1..=TYPICAL_GPUS_PER_HOST).rfind(|n| ranks.is_multiple_of(*n)).unwrap_or(1);
    ClusterTopology {
        hosts: (ranks / per_host) as usize,
        ranks_per_host: per_host as usize,
        device,
    }
}

/// Returns the GPUs that the job's `[queue]` allows.
fn eligible_gpus<'a>(spec: &JobSpec, capacity: &'a JobCapacity) -> Vec<&'a Gpu> {
    let selector = spec.queue.host_selector();
    let hosts = capacity.hosts.iter().filter(|host| selector.allows(host));
    hosts.flat_map(|host| &host.gpus).filter(|gpu| selector.allows_gpu(gpu)).collect()
}

fn differ_in_kind(gpus: &[&Gpu]) -> bool {
    gpus.iter().any(|gpu| gpu.kind != gpus[0].kind)
}

/// Returns why the job would wait forever or fail on these GPUs.
fn find_obstacle(spec: &JobSpec, gpus: &[&Gpu], capacity: &JobCapacity) -> Option<String> {
    let ranks = spec.resources.ranks.min();
    let need = format!("it needs {}", format_count(ranks, "GPU"));

    if gpus.len() < ranks as usize {
        return Some(format!("{need}, but the workers offer {}", gpus.len()));
    }
    if let Some(quota) = capacity.gpu_quota.filter(|quota| *quota < ranks) {
        return Some(format!("{need}, but the project's quota is {quota}"));
    }
    if let Some(limit) = spec.resources.memory.filter(|limit| *limit < MIN_HOST_MEMORY) {
        return Some(format!("NVIDIA's libraries may exceed resources.memory = {limit}"));
    }

    let selector = spec.queue.host_selector();
    let mut hosts = capacity.hosts.iter().filter(|it| selector.allows(it) && !it.gpus.is_empty());
    if spec.resources.ranks.max() > 1 && hosts.any(|host| !host.allows_nccl()) {
        let obstacle = "several GPUs need NCCL, which cannot encrypt, and not every worker with \
                        GPUs reports worker.plaintext_data = true";
        return Some(obstacle.to_owned());
    }

    let gpu = gpus.iter().find(|gpu| !has_bf16(gpu))?;
    spec.resources.precision.uses_bf16().then(|| format!("the {} may lack bf16", describe_gpu(gpu)))
}

/// Returns whether the GPU is known to multiply in bf16.
fn has_bf16(gpu: &Gpu) -> bool {
    let is_kind = |kind: &str| {
        HostSelector { gpu_kind: Some(kind.into()), ..HostSelector::default() }.allows_gpu(gpu)
    };
    !gpu.kind.is_empty() && !GPUS_WITHOUT_BF16.split(',').any(is_kind)
}

fn describe_gpu(gpu: &Gpu) -> String {
    let kind = if gpu.kind.is_empty() { "GPU of unknown type" } else { &gpu.kind };
    match gpu.memory.0 {
        0 => kind.to_owned(),
        bytes => format!("{kind} ({})", format_bytes(bytes)),
    }
}

fn describe_obstacle(obstacle: &str) -> String {
    format!("the job runs on the CPU, because {obstacle}. Set resources.device to choose")
}

fn describe_choices(spec: &JobSpec, hardware: &str) -> String {
    format!(
        "chose {} for the {hardware}. The result depends on these settings: set them to get the \
         same bits on any number of ranks",
        spec.unset_values().join(", ")
    )
}

/// Returns the divisors of `number` in ascending order.
fn divisors(number: u32) -> Vec<u32> {
    let small = (1..=number.isqrt()).filter(|divisor| number.is_multiple_of(*divisor));
    let mut divisors = Vec::from_iter(small.clone().chain(small.rev().map(|it| number / it)));
    divisors.dedup();
    divisors
}

fn at_least_one(number: u32) -> NonZeroU32 {
    NonZeroU32::new(number).unwrap_or(NonZeroU32::MIN)
}

#[cfg(test)]
mod tests;
