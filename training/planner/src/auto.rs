//! Resolves `parallel.plan = "auto"` for the GPUs that the cluster's workers report.
//!
//! Of the chosen settings, only `tensor` affects the result. It comes from the *reference plan*,
//! which does not depend on the hosts, unless too few GPUs can hold that plan.

use std::collections::BTreeSet;
use std::num::NonZeroU32;

use api::JobSpec;
use api::display::format_bytes;
use api::job::{DeviceKind, PlanningMode, RankCount};
use api::resources::{Gpu, HostResources};

use crate::device::{ASSUMED_GPU, ClusterTopology, DeviceProfile};
use crate::formulas::Workload;
use crate::search::{
    ParallelPlan, PlanError, RankedPlans, SLOWDOWN_TOLERANCE, check_memory_limit, divisors, to_gib,
};
use crate::time::step_time;

/// The GPU count of a typical host.
const ASSUMED_GPUS_PER_HOST: usize = 8;

/// Returns whether [`resolve_auto_plan`] uses the hosts for this job.
pub fn plan_depends_on_hosts(spec: &JobSpec) -> bool {
    spec.parallel.plan == PlanningMode::Auto && spec.resources.device == DeviceKind::Cuda
}

/// Replaces `parallel.plan = "auto"` in a resolved job with the recommended settings. Returns a
/// note for the user that names the GPUs for which the plan was made.
///
/// # Errors
/// Fails if no plan is feasible, or if manual settings need much more memory than the job's limit.
pub fn resolve_auto_plan(
    spec: &mut JobSpec,
    hosts: &[HostResources],
) -> Result<Option<String>, PlanError> {
    if spec.parallel.plan == PlanningMode::Manual {
        return check_memory_limit(spec).map(|()| None);
    }

    if matches!(spec.resources.ranks, RankCount::Elastic(_)) {
        return Err(PlanError::ElasticRanks(spec.resources.ranks));
    }
    if let Err(PlanError::UnsupportedAlgorithm(_)) = Workload::from_spec(spec) {
        spec.parallel.plan = PlanningMode::Manual;
        spec.choose_lanes();
        return Ok(None);
    }

    choose_lanes(spec)?;
    apply_best_plan(spec, hosts, None)
}

/// Plans a job again, for the `tensor` size of the run that it continues. Returns a note like
/// [`resolve_auto_plan`].
///
/// # Errors
/// Fails if no such plan is feasible, and leaves the job unchanged.
pub fn replan_with_tensor(
    spec: &mut JobSpec,
    hosts: &[HostResources],
    tensor: NonZeroU32,
) -> Result<Option<String>, PlanError> {
    apply_best_plan(spec, hosts, Some(tensor.get() as usize))
}

fn apply_best_plan(
    spec: &mut JobSpec,
    hosts: &[HostResources],
    tensor: Option<usize>,
) -> Result<Option<String>, PlanError> {
    let ranks = spec.resources.ranks.max() as usize;
    let workload = Workload::from_spec(spec)?;
    let assumed = assumed_topology(spec)?;
    let reference_plan = find_reference_plan(workload, &assumed, tensor);
    if assumed.device.is_cpu {
        spec.parallel = reference_plan?.mesh.to_settings(&spec.parallel);
        return Ok(None);
    }

    let plan_for = |cluster: &ClusterTopology| match &reference_plan {
        Ok(reference) if tensor.is_none() => adapt_reference_plan(workload, cluster, reference),
        _ => find_gpu_plan(workload, cluster, tensor).map(|plan| GpuChoice { plan, advice: None }),
    };

    let assumed_hardware = format!("{ASSUMED_GPU} with {}", assumed.device.memory);
    let (GpuChoice { plan, advice }, hardware) = match EligibleGpus::find(spec, hosts) {
        Some(gpus) => {
            let real_hardware = gpus.describe();
            let choice = plan_for(&even_topology(ranks, gpus.per_host, gpus.profile));

            // Small GPUs must not change the result of a job that can run without them.
            let chosen_tensor = choice.as_ref().ok().map(|choice| choice.plan.mesh.tensor);
            let on_larger_gpus = match &reference_plan {
                Ok(reference) if chosen_tensor != Some(reference.mesh.tensor) => {
                    keep_plan_on_larger_gpus(reference, &gpus, ranks)
                }
                _ => None,
            };

            match (on_larger_gpus, choice) {
                (Some(choice), _) => (choice, "the workers' larger GPUs".to_owned()),
                (None, Ok(choice)) => (choice, real_hardware),
                // Keeping `tensor` is not worth running out of memory.
                (None, Err(error)) if tensor.is_some() => return Err(error),
                // The job may still get larger GPUs, such as those of workers that join later.
                (None, Err(error)) => (
                    plan_for(&assumed).map_err(|_| error)?,
                    format!(
                        "{assumed_hardware}. The job may run out of memory, because no plan fits \
                         the {real_hardware}"
                    ),
                ),
            }
        }
        None => (
            plan_for(&assumed)?,
            format!(
                "{assumed_hardware}, which is assumed because no worker reports a matching GPU"
            ),
        ),
    };
    spec.parallel = plan.mesh.to_settings(&spec.parallel);

    let mut note = format!(
        "parallel.plan = \"auto\" chose {} for {hardware}. It needs about {:.2} GiB per GPU",
        plan.mesh,
        to_gib(plan.memory.total())
    );
    if let Some(advice) = advice {
        note += &format!(". {advice}");
    }
    if workload.lanes < ranks {
        note += &format!(". More than batch.lanes = {} may allow a faster plan", workload.lanes);
    }
    Ok(Some(note))
}

/// A plan for GPUs, with what the user should know about its `tensor` size.
struct GpuChoice {
    plan: ParallelPlan,
    advice: Option<String>,
}

/// Plans for the cluster's GPUs, and keeps the reference plan's `tensor` size if it fits them.
fn adapt_reference_plan(
    workload: Workload,
    cluster: &ClusterTopology,
    reference: &ParallelPlan,
) -> Result<GpuChoice, PlanError> {
    let tensor = reference.mesh.tensor;
    if let Ok(plan) = find_gpu_plan(workload, cluster, Some(tensor)) {
        let advice = suggest_faster_tensor(workload, cluster, &plan);
        return Ok(GpuChoice { plan, advice });
    }

    // Keeping the result is worth less than the usual margin of memory.
    if reference.memory.total() <= cluster.device.memory.0 as f64 {
        let advice = "Little memory is left: if it runs out, choose settings with `cluster plan`";
        return Ok(GpuChoice { plan: reference.clone(), advice: Some(advice.to_owned()) });
    }

    let plan = find_gpu_plan(workload, cluster, None)?;
    let advice = format!("On larger GPUs the job gets tensor = {tensor}, which rounds differently");
    Ok(GpuChoice { plan, advice: Some(advice) })
}

/// Returns the reference plan with a warning, if only some GPUs can hold it, but enough for all
/// ranks. The scheduler ignores GPU memory, so the job may still be placed on the others.
fn keep_plan_on_larger_gpus(
    reference: &ParallelPlan,
    gpus: &EligibleGpus<'_>,
    ranks: usize,
) -> Option<GpuChoice> {
    let needed_bytes = reference.memory.total();
    let large_gpus =
        gpus.memory_bytes.iter().filter(|&&bytes| needed_bytes <= bytes as f64).count();
    if large_gpus < ranks || large_gpus == gpus.memory_bytes.len() {
        return None;
    }

    let advice = format!(
        "The job may run out of memory if it is placed on the {}: set queue.gpu_kind or \
         queue.host_labels to choose its GPUs",
        gpus.describe_smallest()
    );
    Some(GpuChoice { plan: reference.clone(), advice: Some(advice) })
}

/// Returns advice if another `tensor` size is faster by more than the estimates' error.
fn suggest_faster_tensor(
    workload: Workload,
    cluster: &ClusterTopology,
    chosen: &ParallelPlan,
) -> Option<String> {
    let best = find_gpu_plan(workload, cluster, None).ok()?;
    let tensor = best.mesh.tensor;

    // A plan's own time may be for larger hosts, or for the flat protocol's rounds.
    let seconds = |plan: &ParallelPlan| step_time(&workload, &plan.mesh, cluster).total();
    let gain = seconds(chosen) / seconds(&best) - 1.0;

    (tensor != chosen.mesh.tensor && gain > SLOWDOWN_TOLERANCE).then(|| {
        format!(
            "With tensor = {tensor} it would be about {:.0} % faster, but round differently: \
             `cluster plan` prints the settings",
            100.0 * gain
        )
    })
}

/// Returns the plan for the assumed hosts.
fn find_reference_plan(
    workload: Workload,
    assumed: &ClusterTopology,
    tensor: Option<usize>,
) -> Result<ParallelPlan, PlanError> {
    if assumed.device.is_cpu {
        find_plan(workload, assumed, tensor)
    } else {
        find_gpu_plan(workload, assumed, tensor)
    }
}

/// Returns the best plan for the cluster's GPUs. A plan that fits only with the flat protocol is
/// accepted too, because a job that runs out of memory restarts with that protocol.
fn find_gpu_plan(
    workload: Workload,
    cluster: &ClusterTopology,
    tensor: Option<usize>,
) -> Result<ParallelPlan, PlanError> {
    let search = |cluster: &ClusterTopology| {
        find_plan(workload, cluster, tensor).or_else(|error| {
            find_plan(workload.with_flat_protocol(), cluster, tensor).map_err(|_| error)
        })
    };

    // Tensor parallelism across hosts is slow, so it is the last resort.
    let typical_hosts = even_topology(cluster.ranks(), ASSUMED_GPUS_PER_HOST, cluster.device);
    search(cluster).or_else(|_| search(&typical_hosts))
}

/// Returns the best plan, with the given `tensor` size if there is one.
fn find_plan(
    workload: Workload,
    cluster: &ClusterTopology,
    tensor: Option<usize>,
) -> Result<ParallelPlan, PlanError> {
    // Older coordinators reject shard groups, and older workers cannot run them.
    let plans = RankedPlans::search_among(&workload, cluster, |mesh| {
        mesh.shard_group.is_none() && tensor.is_none_or(|size| mesh.tensor == size)
    });
    plans.recommended().cloned()
}

/// Like [`JobSpec::choose_lanes`], but also decides for a job with an automatic plan. That job
/// keeps the default lanes if they allow any plan.
///
/// # Errors
/// Fails if the model's sizes are unknown.
pub fn choose_lanes(spec: &mut JobSpec) -> Result<(), PlanError> {
    spec.choose_lanes();
    let is_undecided = spec.parallel.plan == PlanningMode::Auto
        && spec.batch.has_automatic_lanes
        && spec.resources.ranks.max() > spec.batch.lanes.get();
    if !is_undecided {
        return Ok(());
    }

    // The lanes affect the result, so they must not depend on the real hosts.
    if find_reference_plan(Workload::from_spec(spec)?, &assumed_topology(spec)?, None).is_err() {
        spec.batch.maximize_automatic_lanes();
    }
    Ok(())
}

fn assumed_topology(spec: &JobSpec) -> Result<ClusterTopology, PlanError> {
    let ranks = spec.resources.ranks.max() as usize;
    let (device_name, max_ranks_per_host) = match spec.resources.device {
        DeviceKind::Cpu => ("cpu", ranks),
        DeviceKind::Cuda => (ASSUMED_GPU, ASSUMED_GPUS_PER_HOST),
    };
    Ok(even_topology(ranks, max_ranks_per_host, DeviceProfile::for_job(device_name, spec)?))
}

/// Spreads the ranks evenly over as few hosts as possible.
fn even_topology(
    ranks: usize,
    max_ranks_per_host: usize,
    device: DeviceProfile,
) -> ClusterTopology {
    let ranks_per_host = divisors(ranks).filter(|&n| n <= max_ranks_per_host).last().unwrap_or(1);
    ClusterTopology { hosts: ranks / ranks_per_host, ranks_per_host, device }
}

/// The GPUs on which a job may be placed. A plan should fit the smallest of them.
struct EligibleGpus<'a> {
    smallest: &'a Gpu,
    profile: DeviceProfile,
    /// The lowest GPU count among the largest hosts that together hold the job.
    per_host: usize,
    has_several_kinds: bool,
    /// The memory of each GPU.
    memory_bytes: Vec<u64>,
}

impl<'a> EligibleGpus<'a> {
    fn find(spec: &JobSpec, hosts: &'a [HostResources]) -> Option<Self> {
        if spec.resources.device != DeviceKind::Cuda {
            return None;
        }

        let selector = spec.queue.host_selector();
        let mut gpus_by_host: Vec<Vec<&Gpu>> = Vec::new();
        for host in hosts.iter().filter(|host| selector.allows(host)) {
            gpus_by_host.push(host.gpus.iter().filter(|gpu| selector.allows_gpu(gpu)).collect());
        }
        gpus_by_host.retain(|gpus| !gpus.is_empty());
        gpus_by_host.sort_by_key(Vec::len);

        let mut per_host = 0;
        let mut gpu_count = 0;
        for gpus in gpus_by_host.iter().rev() {
            per_host = gpus.len();
            gpu_count += per_host;
            if gpu_count >= spec.resources.ranks.max() as usize {
                break;
            }
        }

        let gpus: Vec<&Gpu> = gpus_by_host.concat();
        let kinds = BTreeSet::from_iter(gpus.iter().map(|gpu| gpu.kind.as_str()));
        let profiles = Vec::from_iter(gpus.iter().map(|gpu| (*gpu, DeviceProfile::for_gpu(gpu))));
        let memory_bytes = profiles.iter().map(|(_, profile)| profile.memory.0).collect();
        let (smallest, profile) =
            profiles.into_iter().min_by_key(|(_, profile)| profile.memory.0)?;
        Some(Self { smallest, profile, per_host, has_several_kinds: kinds.len() > 1, memory_bytes })
    }

    fn describe_smallest(&self) -> String {
        let kind = if self.smallest.kind.is_empty() { "GPU" } else { self.smallest.kind.as_str() };
        format!("{kind} ({})", format_bytes(self.profile.memory.0))
    }

    fn describe(&self) -> String {
        let mut text = format!("hosts with {} × {}", self.per_host, self.describe_smallest());

        if self.smallest.memory.0 == 0 {
            text += ", whose memory is assumed because the workers do not report it";
        }
        if DeviceProfile::name_for_gpu(self.smallest).is_none() {
            text += &format!(", at the assumed speed of an {ASSUMED_GPU}");
        }
        if self.has_several_kinds {
            text += "; queue.gpu_kind selects another of the workers' GPUs";
        }
        text
    }
}
