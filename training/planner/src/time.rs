//! How long a step takes.
//!
//! Sources: Narayanan et al. 2021, "Efficient large-scale language model training on GPU clusters using Megatron-LM"; Qi et
//! al. 2023, "Zero bubble pipeline parallelism".

use api::job::{Determinism, Precision, Schedule};
use serde::Serialize;

use super::device::Cluster;
use super::formulas::{F32, Mesh, Workload, layers_per_stage, only, query_width};
use super::kernels::Rank;

/// Share of a connection's bandwidth that exchanges reach.
pub(super) const REACHED: f64 = 0.8;
/// Share of the exchanges of ZeRO 2 and 3 that computation does not hide.
const EXPOSED: f64 = 0.34;
/// Seconds of a call of NCCL, besides its bytes.
const LATENCY: f64 = 15e-6;
/// Speed of fused attention, relative to other matrix products: its matrices are small. This and the next two are not for
/// our GPU kernels, which [`super::kernels`] counts.
pub(super) const ATTENTION: f64 = 0.3;
/// Values that a layer reads or writes per feature and token, besides matrix products.
pub(super) const TRAFFIC: f64 = 60.0;
/// Share of this for norms, sums and dropout between the matrices (Korthikanti et al. 2022, table 2).
pub(super) const BETWEEN: f64 = 10.0 / 34.0;

/// Time of a step in seconds.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub struct StepTime {
    /// Forward and backward passes of the slowest stage.
    pub compute: f64,
    /// Waiting for other stages.
    pub bubble: f64,
    /// Exchanges between ranks that computation does not hide.
    pub communication: f64,
    /// The optimiser.
    pub update: f64,
}

impl StepTime {
    /// All together.
    pub fn total(&self) -> f64 {
        self.compute + self.bubble + self.communication + self.update
    }
}

/// Seconds of the parts of a step, on a rank of the last stage, which is the slowest.
pub(super) struct Parts {
    /// Of one microbatch in one layer, with the sums over the tensor group.
    pub forward: f64,
    pub backward: f64,
    /// The share of `backward` that no other stage waits for.
    pub gradients_of_weights: f64,
    /// Of one microbatch outside the layers.
    pub ends: f64,
    /// One microbatch goes to the next stage.
    pub send: f64,
    /// Of the whole step from here on: the sums of the microbatches' gradients.
    pub sums: f64,
    /// The exchanges of the data ranks.
    pub gradients: f64,
    pub weights: f64,
    /// The share of a pass during which they can run.
    pub overlap: f64,
    pub update: f64,
}

/// The time of a step.
pub fn step_time(work: &Workload, mesh: &Mesh, cluster: &Cluster) -> StepTime {
    let parts = if cluster.device.is_cpu { Parts::on_processor } else { Parts::on_gpu };
    parts(work, mesh, cluster).scheduled(work, mesh, cluster)
}

/// Seconds in which a ring of ranks scatters or gathers so many bytes.
pub(super) fn ring(bytes: f64, ranks: usize, stride: usize, cluster: &Cluster) -> f64 {
    bytes * (1.0 - 1.0 / ranks as f64) / (REACHED * cluster.bandwidth(ranks, stride))
}

/// The same if every rank sends each part straight to its owner. Ranks of one host do not add their parts first, so far more
/// goes through the network.
fn all_to_all(bytes: f64, ranks: usize, stride: usize, cluster: &Cluster) -> f64 {
    let on_host = (cluster.ranks_per_host / stride).clamp(1, ranks);
    let leaving = bytes * (1.0 - on_host as f64 / ranks as f64);
    ring(bytes, ranks, stride, cluster).max(leaving / (REACHED * cluster.device.network_bandwidth))
}

/// Seconds in which so many bytes for each value of a microbatch go to the next stage.
pub(super) fn send(bytes: f64, work: &Workload, mesh: &Mesh, cluster: &Cluster) -> f64 {
    let bandwidth = cluster.bandwidth(mesh.pipeline, mesh.tensor * mesh.data);
    bytes * work.sizes.width as f64 * work.tokens() / (REACHED * bandwidth)
}

impl Parts {
    fn on_processor(work: &Workload, mesh: &Mesh, cluster: &Cluster) -> Self {
        let (sizes, device, tokens) = (&work.sizes, &cluster.device, work.tokens());
        let [width, sequence] = [sizes.width, sizes.sequence_length].map(|n| n as f64);
        let (tensor, microbatches) = (mesh.tensor as f64, work.microbatches(mesh) as f64);
        let rate = device.product_rate(Precision::F32) / tokens;
        let per_value = F32 / device.memory_bandwidth;

        let products = 2.0 * mesh.matrices(sizes) / rate;
        // Every token attends to half of the others on average.
        let attention =
            2.0 * query_width(sizes) * sequence / (ATTENTION * rate * mesh.attention_ranks(sizes));
        let traffic = TRAFFIC * width * tokens * (BETWEEN + (1.0 - BETWEEN) / tensor) * per_value;
        // Two all-reduces.
        let exchange = 4.0 * ring(F32 * width * tokens, mesh.tensor, 1, cluster);
        let forward = products + attention + traffic + exchange;
        // Attention computes its weights again.
        let again = 0.5 * attention + mesh.recomputed() * (forward - 0.5 * attention);

        let classes = sizes.vocabulary as f64 / tensor;
        let all = ring(F32 * mesh.own(sizes), mesh.data, mesh.tensor, cluster);
        let zero = usize::from(mesh.zero);
        Self {
            forward,
            backward: 2.0 * (products + attention + traffic) + exchange + again,
            gradients_of_weights: products,
            ends: 6.0 * width * classes / rate + 3.0 * classes * tokens * per_value,
            send: send(F32, work, mesh, cluster),
            sums: 4.0 * mesh.own(sizes) * per_value * microbatches,
            gradients: all * [2.0, 1.0, microbatches, microbatches][zero],
            weights: all * [0.0, 1.0, microbatches, 2.0 * microbatches][zero],
            overlap: 1.0,
            update: 8.0 * mesh.copies(work) * mesh.updated(sizes) * per_value,
        }
    }

    /// Everything that ranks exchange is f32, whatever the precision.
    fn on_gpu(work: &Workload, mesh: &Mesh, cluster: &Cluster) -> Self {
        let (sizes, rank) = (&work.sizes, Rank { work, mesh, device: &cluster.device });
        let (layer, lanes) = (rank.layer(), work.lanes_per_rank(mesh));
        // A rank sends so many partial sums, if the sum has to keep its order. Otherwise NCCL adds on the way.
        let all_reduce = |bytes: f64, partials: f64, ranks: usize, stride: usize| {
            let half = ring(bytes, ranks, stride, cluster) + LATENCY;
            let in_switch = cluster.device.switch_adds && ranks * stride <= cluster.ranks_per_host;
            match work.determinism {
                _ if ranks == 1 => 0.0,
                Determinism::Strict => {
                    partials * all_to_all(bytes, ranks, stride, cluster) + LATENCY + half
                }
                Determinism::Relaxed if in_switch => {
                    (bytes / (REACHED * cluster.device.host_bandwidth) + LATENCY).min(2.0 * half)
                }
                Determinism::Relaxed => 2.0 * half,
            }
        };
        let sum = all_reduce(F32 * sizes.width as f64 * work.tokens(), 1.0, mesh.tensor, 1);
        let exchange = sum + only(mesh.attention_ranks(sizes) > 1.0, sum);
        let forward = layer.forward.seconds() + exchange;
        let backward = (layer.backward + layer.gradients_of_weights).seconds() + exchange;

        let (own, microbatches) = (F32 * mesh.own(sizes), work.microbatches(mesh) as f64);
        let gathers = [0.0, 1.0, 1.0, 2.0 * microbatches][usize::from(mesh.zero)];
        Self {
            forward,
            backward: backward + mesh.recomputed() * forward,
            gradients_of_weights: layer.gradients_of_weights.seconds(),
            ends: rank.ends().seconds() + sum + only(mesh.pipeline == 1, sum),
            send: send(F32, work, mesh, cluster) + LATENCY,
            sums: rank.sums().seconds(),
            gradients: match mesh.zero {
                0 | 1 => all_reduce(own, lanes.count_ones().into(), mesh.data, mesh.tensor),
                _ => lanes as f64 * all_to_all(own, mesh.data, mesh.tensor, cluster),
            },
            weights: gathers * ring(own, mesh.data, mesh.tensor, cluster),
            // All exchanges share one stream, so the next sum of a tensor group waits for those of the data ranks.
            overlap: if mesh.tensor > 1 { 0.5 } else { 1.0 },
            update: rank.update().seconds(),
        }
    }

    /// What of the parts waits for others, and what overlaps.
    pub(super) fn scheduled(&self, work: &Workload, mesh: &Mesh, cluster: &Cluster) -> StepTime {
        let Self { forward, backward, gradients, weights, overlap, update, .. } = *self;
        let layers = layers_per_stage(&work.sizes, mesh);
        let stage = layers * (forward + backward) + self.ends;
        let compute = stage * work.microbatches(mesh) as f64 + self.sums;

        let waiting = match mesh.schedule {
            Schedule::Gpipe | Schedule::OneForwardOneBackward => forward + backward,
            Schedule::Interleaved => (forward + backward) / 2.0,
            // Stages that share weights postpone no gradients.
            Schedule::ZeroBubble if work.sizes.tied => forward + backward,
            Schedule::ZeroBubble => (forward + backward - 2.0 * self.gradients_of_weights).max(0.0),
        };
        let bubble = (mesh.pipeline - 1) as f64 * (layers * waiting + 2.0 * self.send);

        let exposed = |exchange: f64, beside: f64| (exchange - overlap * beside).max(0.0);
        let communication = match mesh.zero {
            // Once per step: the gradients during the last backward pass, the changed weights during the next forward pass.
            0 | 1 => exposed(gradients, layers * backward) + exposed(weights, layers * forward),
            _ => exposed(gradients + weights, compute) + EXPOSED * (gradients + weights),
        };
        // The copy of another rank's part needs the same gradients.
        let bandwidth = REACHED * cluster.bandwidth(2, cluster.ranks().div_ceil(2));
        let copy = (mesh.copies(work) - 1.0) * F32 * mesh.updated(&work.sizes) / bandwidth;
        StepTime { compute, bubble, communication: communication + copy, update }
    }
}
