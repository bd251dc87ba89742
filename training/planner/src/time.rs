//! Estimates the duration of a training step.
//!
//! Sources: Narayanan et al. 2021, "Efficient large-scale language model training on GPU clusters using Megatron-LM"; Qi et
//! al. 2023, "Zero bubble pipeline parallelism".

use api::job::{PipelineSchedule, Precision};
use collective::Protocol;
use serde::Serialize;

use super::device::ClusterTopology;
use super::exchanges::{ExchangeTimes, NCCL_LATENCY_SECONDS};
use super::formulas::{
    F32_BYTES, ParallelLayout, Workload, amount_if, layers_per_stage, query_width,
};
use super::kernels::GpuCostModel;

/// The fraction of link bandwidth that collectives achieve.
pub(super) const LINK_EFFICIENCY: f64 = 0.8;
/// The fraction of ZeRO 2 and 3 communication that does not overlap with computation.
const ZERO_EXPOSED_FRACTION: f64 = 0.34;
/// The speed of fused attention relative to other matmuls. Attention is slower because its matrices
/// are small. This constant and the next two do not apply to Cohort's GPU kernels, which
/// [`super::kernels`] models.
pub(super) const ATTENTION_EFFICIENCY: f64 = 0.3;
/// Values that a layer reads or writes per feature and token, besides matrix products.
pub(super) const MEMORY_ACCESSES_PER_VALUE: f64 = 60.0;
/// The fraction of these memory accesses that every tensor-parallel rank repeats: those of the
/// norms, additions and dropout between the matmuls (Korthikanti et al. 2022, table 2).
pub(super) const REPLICATED_TRAFFIC_FRACTION: f64 = 10.0 / 34.0;

/// The breakdown of a step's duration, in seconds.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub struct StepTime {
    /// Forward and backward passes of the slowest stage.
    pub compute: f64,
    /// Waiting for other stages.
    pub bubble: f64,
    /// Communication that does not overlap with computation.
    pub communication: f64,
    /// The optimizer update.
    pub update: f64,
}

impl StepTime {
    /// Returns the sum of all components.
    pub fn total(&self) -> f64 {
        self.compute + self.bubble + self.communication + self.update
    }
}

/// The duration in seconds of each part of a step on the last stage, which is the slowest.
pub(super) struct StepComponents {
    /// Per microbatch and layer, including tensor-parallel all-reduces.
    pub forward: f64,
    pub backward: f64,
    /// The part of `backward` that no other stage waits for.
    pub weight_gradients: f64,
    /// Per microbatch.
    pub embedding_and_head: f64,
    /// The time to send one microbatch to the next stage.
    pub stage_transfer: f64,
    /// The time to sum the microbatch gradients. This and the following times are per step.
    pub gradient_accumulation: f64,
    /// Communication between data-parallel ranks.
    pub gradient_sync: f64,
    pub weight_sync: f64,
    /// The fraction of a pass that data-parallel communication can overlap with.
    pub overlap: f64,
    pub update: f64,
}

/// Estimates the duration of a step.
pub fn step_time(
    workload: &Workload,
    mesh: &ParallelLayout,
    cluster: &ClusterTopology,
) -> StepTime {
    let estimate_components =
        if cluster.device.is_cpu { StepComponents::on_cpu } else { StepComponents::on_gpu };
    estimate_components(workload, mesh, cluster).to_step_time(workload, mesh, cluster)
}

/// Returns the seconds for a ring reduce-scatter or all-gather of `bytes`.
pub(super) fn ring_time(bytes: f64, ranks: usize, stride: usize, cluster: &ClusterTopology) -> f64 {
    bytes * (1.0 - 1.0 / ranks as f64) / (LINK_EFFICIENCY * cluster.bandwidth(ranks, stride))
}

/// Returns the seconds to send a microbatch's activations to the next stage.
pub(super) fn stage_transfer_time(
    bytes_per_value: f64,
    workload: &Workload,
    mesh: &ParallelLayout,
    cluster: &ClusterTopology,
) -> f64 {
    let bandwidth = cluster.bandwidth(mesh.pipeline, mesh.tensor * mesh.data);
    bytes_per_value * workload.sizes.width as f64 * workload.microbatch_tokens()
        / (LINK_EFFICIENCY * bandwidth)
}

impl StepComponents {
    fn on_cpu(workload: &Workload, mesh: &ParallelLayout, cluster: &ClusterTopology) -> Self {
        let sizes = &workload.sizes;
        let device = &cluster.device;
        let tokens = workload.microbatch_tokens();
        let [width, sequence] = [sizes.width, sizes.sequence_length].map(|n| n as f64);
        let tensor = mesh.tensor as f64;
        let microbatches = workload.microbatches(mesh) as f64;
        let rate = device.matmul_flops(Precision::F32) / tokens;
        let seconds_per_value = F32_BYTES / device.memory_bandwidth;

        let matmul_seconds = 2.0 * mesh.matrix_parameters_per_rank(sizes) / rate;
        // Every token attends to half of the others on average.
        let attention = 2.0 * query_width(sizes) * sequence
            / (ATTENTION_EFFICIENCY * rate * mesh.attention_ranks(sizes));
        let memory_traffic_seconds = MEMORY_ACCESSES_PER_VALUE
            * width
            * tokens
            * (REPLICATED_TRAFFIC_FRACTION + (1.0 - REPLICATED_TRAFFIC_FRACTION) / tensor)
            * seconds_per_value;
        // Each layer has two all-reduces, each made of a reduce-scatter and an all-gather.
        let tensor_sync = 4.0 * ring_time(F32_BYTES * width * tokens, mesh.tensor, 1, cluster);
        let forward = matmul_seconds + attention + memory_traffic_seconds + tensor_sync;
        // Attention recomputes its weights.
        let recompute_time =
            0.5 * attention + mesh.recomputed_fraction() * (forward - 0.5 * attention);

        let classes = sizes.vocabulary as f64 / tensor;
        let shards = mesh.shards();
        let gradient_bytes = workload.gradient_bytes(mesh);
        let scatter_time = ring_time(gradient_bytes, shards, mesh.tensor, cluster);
        let gather_time = ring_time(workload.gathered_bytes(mesh), shards, mesh.tensor, cluster);
        let shard_bytes = gradient_bytes / shards as f64;
        let replica_time =
            2.0 * ring_time(shard_bytes, mesh.replicas(), mesh.tensor * shards, cluster);
        let (scatters, weight_sync) = match (workload.protocol, mesh.zero) {
            (Protocol::Hierarchical, _) => (
                workload.round_count(mesh) as f64,
                gather_time * workload.gather_count(mesh) as f64,
            ),
            // Weights travel in f32, so a gather takes as long as a scatter.
            (Protocol::Flat, 0 | 1) => (1.0, scatter_time),
            (Protocol::Flat, 2) => (microbatches, scatter_time * microbatches),
            (Protocol::Flat, _) => (microbatches, 2.0 * scatter_time * microbatches),
        };

        Self {
            forward,
            backward: 2.0 * (matmul_seconds + attention + memory_traffic_seconds)
                + tensor_sync
                + recompute_time,
            weight_gradients: matmul_seconds,
            embedding_and_head: 6.0 * width * classes / rate
                + 3.0 * classes * tokens * seconds_per_value,
            stage_transfer: stage_transfer_time(F32_BYTES, workload, mesh, cluster),
            gradient_accumulation: 4.0
                * mesh.parameters_per_rank(sizes)
                * seconds_per_value
                * microbatches,
            gradient_sync: scatter_time * scatters + replica_time,
            weight_sync,
            overlap: 1.0,
            update: 8.0
                * mesh.state_copy_count(workload)
                * mesh.updated_parameters_per_rank(sizes)
                * seconds_per_value,
        }
    }

    /// Estimates the components on a GPU. Activations always travel in f32.
    fn on_gpu(workload: &Workload, mesh: &ParallelLayout, cluster: &ClusterTopology) -> Self {
        let sizes = &workload.sizes;
        let cost_model = GpuCostModel { workload, mesh, device: &cluster.device };
        let layer = cost_model.layer_cost();
        let ExchangeTimes { tensor_all_reduce, gradient_sync, weight_sync } =
            ExchangeTimes::estimate(workload, mesh, cluster);

        let tensor_sync =
            tensor_all_reduce + amount_if(mesh.attention_ranks(sizes) > 1.0, tensor_all_reduce);
        let forward = cost_model.seconds(layer.forward) + tensor_sync;
        let backward = cost_model.seconds(layer.backward) + tensor_sync;

        Self {
            forward,
            backward: backward + mesh.recomputed_fraction() * forward,
            weight_gradients: cost_model.seconds(layer.weight_gradients),
            embedding_and_head: cost_model.seconds(cost_model.embedding_and_head_cost())
                + tensor_all_reduce
                + amount_if(mesh.pipeline == 1, tensor_all_reduce),
            stage_transfer: stage_transfer_time(F32_BYTES, workload, mesh, cluster)
                + NCCL_LATENCY_SECONDS,
            gradient_accumulation: cost_model.seconds(cost_model.gradient_accumulation_cost()),
            gradient_sync,
            weight_sync,
            // All collectives share one stream, so the next tensor-parallel all-reduce waits for
            // the data-parallel ones.
            overlap: if mesh.tensor > 1 { 0.5 } else { 1.0 },
            update: cost_model.seconds(cost_model.optimizer_cost()),
        }
    }

    /// Combines the components into a step time, accounting for pipeline bubbles and overlap.
    pub(super) fn to_step_time(
        &self,
        workload: &Workload,
        mesh: &ParallelLayout,
        cluster: &ClusterTopology,
    ) -> StepTime {
        let Self { forward, backward, gradient_sync, weight_sync, overlap, update, .. } = *self;
        let layers = layers_per_stage(&workload.sizes, mesh);
        let stage_time = layers * (forward + backward) + self.embedding_and_head;
        let compute = stage_time * workload.microbatches(mesh) as f64 + self.gradient_accumulation;

        let idle_per_layer = match mesh.schedule {
            PipelineSchedule::Gpipe | PipelineSchedule::OneForwardOneBackward => forward + backward,
            PipelineSchedule::Interleaved => (forward + backward) / 2.0,
            // With tied embeddings, stages share weights and do not postpone their weight
            // gradients. Nothing then fills the idle time.
            PipelineSchedule::ZeroBubble if workload.sizes.has_tied_embeddings => {
                forward + backward
            }
            PipelineSchedule::ZeroBubble => {
                (forward + backward - 2.0 * self.weight_gradients).max(0.0)
            }
        };
        let bubble =
            (mesh.pipeline - 1) as f64 * (layers * idle_per_layer + 2.0 * self.stage_transfer);

        let exposed_time = |transfer_time: f64, concurrent_compute: f64| {
            (transfer_time - overlap * concurrent_compute).max(0.0)
        };
        let communication = match mesh.zero {
            // Both transfers happen once per step. The gradients overlap with the last sweep's
            // backward passes, and the updated weights with the next sweep's forward passes.
            0 | 1 => {
                let lanes_per_sweep = workload.passes(mesh, &cluster.device).lanes_per_sweep;
                let passes = lanes_per_sweep.map_or(1, |it| it * workload.microbatches_per_lane);
                let layer_passes = layers * passes as f64;
                exposed_time(gradient_sync, layer_passes * backward)
                    + exposed_time(weight_sync, layer_passes * forward)
            }
            _ => {
                exposed_time(gradient_sync + weight_sync, compute)
                    + ZERO_EXPOSED_FRACTION * (gradient_sync + weight_sync)
            }
        };

        // A rank that backs up another rank's optimizer shard repeats its update, so it must
        // receive that shard's gradients.
        let bandwidth = LINK_EFFICIENCY * cluster.bandwidth(2, cluster.ranks().div_ceil(2));
        let backup_transfer = (mesh.state_copy_count(workload) - 1.0)
            * F32_BYTES
            * mesh.updated_parameters_per_rank(&workload.sizes)
            / bandwidth;
        StepTime { compute, bubble, communication: communication + backup_transfer, update }
    }
}
