//! Estimates how long GPUs take to exchange activations, gradients and weights.

use api::job::{Determinism, MAX_LANES};
use collective::{LaneTree, traffic};

use crate::device::ClusterTopology;
use crate::formulas::{F32_BYTES, ParallelLayout, Workload, amount_if};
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
    pub(super) fn estimate(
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
        let kernel_time = RELAY_MEMORY_PASSES * bytes / device.kernel_bandwidth();
        let relay_time = kernel_time + transfer_time(network_bytes, device.network_bandwidth);
        transfer_time(host_bytes, device.host_bandwidth) + amount_if(network_bytes > 0, relay_time)
    }
}
