//! Estimates how long GPUs take to exchange activations, gradients and weights.

use api::job::{Determinism, MAX_LANES};
use collective::{LaneTree, traffic};

use crate::device::ClusterTopology;
use crate::formulas::{F32_BYTES, ParallelLayout, Workload, amount_if};
use crate::kernels::BANDWIDTH_EFFICIENCY;
use crate::time::{LINK_EFFICIENCY, ring_time};

/// The fixed cost of an NCCL call.
pub(super) const NCCL_LATENCY_SECONDS: f64 = 15e-6;
/// An ordered sum across hosts reads and writes the buffer to pack it, and reads it to add.
const RELAY_MEMORY_PASSES: f64 = 3.0;

/// The seconds that a GPU's exchanges take, before any overlap with computation.
pub(super) struct ExchangeTimes {
    /// One sum of a microbatch's activations over the tensor-parallel ranks.
    pub tensor_all_reduce: f64,
    /// All sums of a step's gradients.
    pub gradient_sync: f64,
    /// All gathers of a step's weights.
    pub weight_sync: f64,
}

impl ExchangeTimes {
    /// Estimates the times from the bytes that `collective` says the GPUs send.
    pub(super) fn hierarchical(
        workload: &Workload,
        mesh: &ParallelLayout,
        cluster: &ClusterTopology,
    ) -> Self {
        let sizes = &workload.sizes;
        let determinism = workload.determinism;
        let group = |ranks, stride| GpuGroup { ranks, stride, cluster, determinism };
        let activation_bytes = F32_BYTES * sizes.width as f64 * workload.microbatch_tokens();

        // Without ZeRO there is one shard, and without a shard group there is one replica.
        let shards = mesh.shards();
        let gradient_bytes = workload.gradient_bytes(mesh);
        let round_lanes = shards * workload.rounds(mesh).lanes_per_round;
        let round_lanes = round_lanes.min(workload.lanes.div_ceil(mesh.replicas()));
        let scatter_time = group(shards, mesh.tensor).scatter_time(gradient_bytes, round_lanes);
        let gather_time = ring_time(workload.gathered_bytes(mesh), shards, mesh.tensor, cluster);
        let replica_time = group(mesh.replicas(), mesh.tensor * shards)
            .all_reduce_time(gradient_bytes / shards as f64, workload.lanes);

        Self {
            tensor_all_reduce: group(mesh.tensor, 1).all_reduce_time(activation_bytes, mesh.tensor),
            gradient_sync: scatter_time * workload.round_count(mesh) as f64 + replica_time,
            weight_sync: gather_time * workload.gather_count(mesh) as f64,
        }
    }

    /// Returns the estimates of earlier releases, which decide the `tensor` of automatic plans.
    pub(super) fn flat(
        workload: &Workload,
        mesh: &ParallelLayout,
        cluster: &ClusterTopology,
    ) -> Self {
        let sizes = &workload.sizes;
        let determinism = workload.determinism;
        let group = |ranks, stride| GpuGroup { ranks, stride, cluster, determinism };
        let activation_bytes = F32_BYTES * sizes.width as f64 * workload.microbatch_tokens();

        let lanes = workload.lanes_per_rank(mesh);
        let parameter_bytes = F32_BYTES * mesh.parameters_per_rank(sizes);
        let data_group = group(mesh.data, mesh.tensor);
        let gather_time = ring_time(parameter_bytes, mesh.data, mesh.tensor, cluster);

        Self {
            tensor_all_reduce: group(mesh.tensor, 1).flat_all_reduce_time(activation_bytes, 1),
            gradient_sync: match mesh.zero {
                0 | 1 => data_group.flat_all_reduce_time(parameter_bytes, lanes.count_ones()),
                _ => lanes as f64 * data_group.all_to_all_time(parameter_bytes),
            },
            weight_sync: gather_time * workload.gather_count(mesh) as f64,
        }
    }
}

/// A process group whose `ranks` members are spaced `stride` ranks apart.
struct GpuGroup<'a> {
    ranks: usize,
    stride: usize,
    cluster: &'a ClusterTopology,
    determinism: Determinism,
}

impl GpuGroup<'_> {
    /// Returns the seconds until every rank has the sum of `lanes` buffers of `bytes`.
    fn all_reduce_time(&self, bytes: f64, lanes: usize) -> f64 {
        if self.ranks == 1 {
            return 0.0;
        }

        let device = &self.cluster.device;
        let seconds = self.scatter_time(bytes, lanes) + self.ring_phase_time(bytes);
        let adds_in_switch = self.determinism == Determinism::Relaxed
            && device.has_in_switch_reduction
            && self.ranks * self.stride <= self.cluster.ranks_per_host;
        let switch_seconds =
            bytes / (LINK_EFFICIENCY * device.host_bandwidth) + NCCL_LATENCY_SECONDS;
        if adds_in_switch { seconds.min(switch_seconds) } else { seconds }
    }

    /// Returns the seconds until every rank has its shard of that sum.
    fn scatter_time(&self, bytes: f64, lanes: usize) -> f64 {
        match self.determinism {
            _ if self.ranks == 1 => 0.0,
            Determinism::Relaxed => self.ring_phase_time(bytes),
            Determinism::Strict => self.ordered_scatter_time(bytes, lanes),
        }
    }

    /// Returns the seconds of an all-reduce in the flat protocol, where an ordered sum makes each
    /// rank send `partial_sums` buffers.
    fn flat_all_reduce_time(&self, bytes: f64, partial_sums: u32) -> f64 {
        if self.ranks == 1 || self.determinism == Determinism::Relaxed {
            return self.all_reduce_time(bytes, self.ranks);
        }

        f64::from(partial_sums) * self.all_to_all_time(bytes)
            + NCCL_LATENCY_SECONDS
            + self.ring_phase_time(bytes)
    }

    /// Returns the seconds for every rank to send each shard directly to its owner.
    fn all_to_all_time(&self, bytes: f64) -> f64 {
        let Self { ranks, stride, cluster, .. } = *self;
        let ranks_on_host = (cluster.ranks_per_host / stride).clamp(1, ranks);
        let network_bytes = bytes * (1.0 - ranks_on_host as f64 / ranks as f64);
        let network_time = network_bytes / (LINK_EFFICIENCY * cluster.device.network_bandwidth);

        ring_time(bytes, ranks, stride, cluster).max(network_time)
    }

    fn ring_phase_time(&self, bytes: f64) -> f64 {
        ring_time(bytes, self.ranks, self.stride, self.cluster) + NCCL_LATENCY_SECONDS
    }

    /// Unlike in a ring, the exchanges inside and between hosts run one after the other.
    fn ordered_scatter_time(&self, bytes: f64, lanes: usize) -> f64 {
        // Infeasible plans are estimated too, as if they had enough lanes.
        let ranks = self.ranks.min(MAX_LANES as usize);
        let tree = LaneTree::new(lanes.clamp(ranks, MAX_LANES as usize) as u32);

        let host_of = |rank: usize| (rank * self.stride / self.cluster.ranks_per_host) as u32;
        let host_ids: Vec<u32> = (0..ranks).map(host_of).collect();
        let shard_len = (bytes / F32_BYTES / ranks as f64).ceil() as usize;
        let subtrees = tree.subtrees_by_rank(ranks as u32);
        let sent = traffic::scatter_lanes(&tree, &subtrees, &host_ids, shard_len);
        let host_bytes = sent.iter().map(|rank| rank.inside_hosts).max().unwrap_or(0);
        let network_bytes = sent.iter().map(|rank| rank.between_hosts).max().unwrap_or(0);

        let device = &self.cluster.device;
        let transfer_time = |bytes: u64, bandwidth: f64| {
            bytes as f64 / (LINK_EFFICIENCY * bandwidth) + NCCL_LATENCY_SECONDS
        };
        let kernel_time =
            RELAY_MEMORY_PASSES * bytes / (BANDWIDTH_EFFICIENCY * device.memory_bandwidth);
        let relay_time = kernel_time + transfer_time(network_bytes, device.network_bandwidth);
        transfer_time(host_bytes, device.host_bandwidth) + amount_if(network_bytes > 0, relay_time)
    }
}
