//! Checks the planner against step times published for other training frameworks. This covers
//! tensor core efficiency, bandwidths, and how compute and communication add up to a step. Those
//! frameworks use different kernels and communicate in bf16, so their step components are estimated
//! here.

use algorithms::TransformerSizes;
use api::job::{Determinism, PipelineSchedule, Precision, Recompute};

use super::device::{ClusterTopology, DeviceProfile};
use super::formulas::{BF16_BYTES, F32_BYTES, ParallelLayout, Workload, amount_if};
use super::time::{
    ATTENTION_EFFICIENCY, LINK_EFFICIENCY, MEMORY_ACCESSES_PER_VALUE, REPLICATED_TRAFFIC_FRACTION,
    StepComponents, ring_time, stage_transfer_time,
};

/// Memory accesses per attention weight in the forward pass of unfused attention. Forward and
/// backward together take 16, for two matmuls, softmax and dropout.
const ATTENTION_WEIGHT_ACCESSES: f64 = 16.0 / 3.0;

/// The optimizations in which training frameworks differ.
#[derive(Clone, Copy)]
struct FrameworkFeatures {
    /// Attention weights are never in memory.
    fused_attention: bool,
    /// Gradients are summed over the data ranks while the backward pass runs.
    overlaps_gradient_reduction: bool,
    /// Tensor-parallel ranks also shard the operations between matmuls, and overlap communication
    /// with the matmuls.
    sequence_parallel: bool,
    /// The fraction of a layer that is recomputed even if the job does not request recomputation.
    default_recompute_fraction: f64,
}

/// One row of `published.csv`.
struct PublishedBenchmark {
    table: String,
    gpu: String,
    framework: FrameworkFeatures,
    workload: Workload,
    mesh: ParallelLayout,
    gpus: usize,
    tokens_per_gpu_second: f64,
}

/// Returns the features of the framework behind a benchmark table, according to the table's source.
fn framework_features(table: &str) -> (FrameworkFeatures, PipelineSchedule) {
    let defaults = FrameworkFeatures {
        fused_attention: true,
        overlaps_gradient_reduction: true,
        sequence_parallel: false,
        default_recompute_fraction: 0.0,
    };

    match table {
        // Section 4.2 says that softmax is fused but attention is not. Section 5.1 gives the
        // schedule.
        "megatron-2021" => {
            let framework = FrameworkFeatures {
                fused_attention: false,
                overlaps_gradient_reduction: false,
                ..defaults
            };
            (framework, PipelineSchedule::Interleaved)
        }
        // Megatron's README says that all communication overlaps with computation. For pipeline
        // communication, that requires the interleaved schedule.
        "megatron-2024" => (
            FrameworkFeatures { sequence_parallel: true, ..defaults },
            PipelineSchedule::Interleaved,
        ),
        // `selective_ac_option = "op"` recomputes every second matmul.
        "torchtitan" | "torchtitan-compiled" => (
            FrameworkFeatures { default_recompute_fraction: 0.5, ..defaults },
            PipelineSchedule::default(),
        ),
        _ => (defaults, PipelineSchedule::default()),
    }
}

fn load_benchmarks() -> Vec<PublishedBenchmark> {
    let lines = include_str!("published.csv").lines().filter(|line| !line.starts_with('#'));
    let parse_row = |line: &str| {
        let cells: Vec<&str> = line.split(',').collect();
        let number = |i: usize| cells[i].parse::<usize>().expect("a number");
        let [gpus, tensor, pipeline, microbatch, microbatches] = [2, 3, 4, 7, 8].map(number);
        let data = gpus / tensor / pipeline;
        let heads = number(11) / 128;
        let (framework, schedule) = framework_features(cells[0]);

        PublishedBenchmark {
            table: cells[0].into(),
            gpu: cells[1].into(),
            framework,
            workload: Workload {
                sizes: TransformerSizes {
                    layers: number(10),
                    width: number(11),
                    heads,
                    head_size: number(11) / heads,
                    has_qk_norm: false,
                    adapter_params_per_layer: 0,
                    frozen_format: None,
                    key_value_heads: heads * number(12) / number(11),
                    mlp_width: number(13),
                    has_gated_mlp: cells[14] == "true",
                    vocabulary: number(15),
                    has_tied_embeddings: cells[16] == "true",
                    sequence_length: number(9),
                },
                microbatch_size: microbatch,
                microbatches_per_lane: microbatches,
                lanes: data,
                moments: 2,
                replicates_state: false,
                precision: Precision::Bf16,
                determinism: Determinism::Relaxed,
                has_memory_limit: false,
                gradient_precision: api::job::GradientPrecision::F32,
                protocol: collective::Protocol::Hierarchical,
            },
            mesh: ParallelLayout {
                data,
                zero: number(5) as u8,
                shard_group: None,
                tensor,
                pipeline,
                schedule,
                recompute: match cells[6] {
                    "full" => Recompute::Full,
                    _ => Recompute::None,
                },
            },
            gpus,
            tokens_per_gpu_second: cells[17].parse().expect("a number"),
        }
    };
    lines.skip(1).map(parse_row).collect()
}

impl PublishedBenchmark {
    /// Returns the estimated step time divided by the published one.
    fn estimate_ratio(&self) -> f64 {
        let device = DeviceProfile::from_name(&self.gpu).expect("known");
        let cluster = ClusterTopology { hosts: self.gpus.div_ceil(8), ranks_per_host: 8, device };
        let Workload {
            sizes,
            microbatch_size: microbatch,
            microbatches_per_lane: per_lane,
            lanes,
            ..
        } = self.workload;
        let tokens = (sizes.sequence_length * microbatch * per_lane * lanes) as f64;
        let published_seconds = tokens / self.tokens_per_gpu_second / self.gpus as f64;
        self.step_components(&cluster).to_step_time(&self.workload, &self.mesh, &cluster).total()
            / published_seconds
    }

    fn step_components(&self, cluster: &ClusterTopology) -> StepComponents {
        let Self { workload, mesh, .. } = self;
        let device = &cluster.device;
        let FrameworkFeatures {
            fused_attention,
            overlaps_gradient_reduction,
            sequence_parallel,
            default_recompute_fraction,
        } = self.framework;
        let sizes = &workload.sizes;
        let tokens = workload.microbatch_tokens();
        let tensor = mesh.tensor as f64;
        let [width, sequence] = [sizes.width, sizes.sequence_length].map(|n| n as f64);
        let rate = device.matmul_flops(Precision::Bf16) * tensor / tokens;
        let bandwidth = device.memory_bandwidth * tensor / (BF16_BYTES * tokens);

        let matmuls = 2.0 * mesh.matrix_parameters_per_rank(sizes) * tensor / rate;
        let attention = if fused_attention {
            2.0 * width * sequence / (ATTENTION_EFFICIENCY * rate)
        } else {
            let weights = sizes.heads as f64 * sequence;
            4.0 * width * sequence / rate + ATTENTION_WEIGHT_ACCESSES * weights / bandwidth
        };
        let attention = attention * tensor / mesh.attention_ranks(sizes);
        let replicated_fraction = amount_if(!sequence_parallel, REPLICATED_TRAFFIC_FRACTION);
        let traffic = MEMORY_ACCESSES_PER_VALUE
            * width
            * (replicated_fraction * tensor + 1.0 - replicated_fraction)
            / bandwidth;

        // Each layer has two all-reduces. Newer switches reduce the values, so each rank sends them
        // only once.
        let communication = match BF16_BYTES * width * tokens {
            bytes if device.has_in_switch_reduction && mesh.tensor > 1 => {
                2.0 * bytes / (LINK_EFFICIENCY * device.host_bandwidth)
            }
            bytes => 4.0 * ring_time(bytes, mesh.tensor, 1, cluster),
        };
        let communication = (communication - amount_if(sequence_parallel, matmuls)).max(0.0);

        let forward = matmuls + attention + traffic + communication;
        // Fused attention recomputes its weights.
        let default_recompute = amount_if(
            fused_attention,
            0.5 * attention + default_recompute_fraction * (matmuls + traffic),
        );
        let recompute_seconds =
            default_recompute + mesh.recomputed_fraction() * (forward - default_recompute);

        let classes = sizes.vocabulary as f64;
        let microbatches = workload.microbatches(mesh) as f64;
        let ring_seconds = |bytes: f64| {
            ring_time(bytes * mesh.parameters_per_rank(sizes), mesh.data, mesh.tensor, cluster)
        };
        let zero = usize::from(mesh.zero);
        StepComponents {
            forward,
            backward: 2.0 * (matmuls + attention + traffic) + communication + recompute_seconds,
            weight_gradients: matmuls,
            embedding_and_head: 6.0 * width * classes / rate
                + 3.0 * F32_BYTES / BF16_BYTES * classes / bandwidth,
            stage_transfer: stage_transfer_time(BF16_BYTES, workload, mesh, cluster),
            gradient_accumulation: 0.0,
            // The arrays give the ring passes per step for ZeRO stages 0 to 3.
            gradient_sync: ring_seconds(F32_BYTES) * [2.0, 1.0, microbatches, microbatches][zero],
            weight_sync: ring_seconds(BF16_BYTES)
                * [0.0, 1.0, microbatches, 2.0 * microbatches][zero],
            overlap: amount_if(overlaps_gradient_reduction, 1.0),
            update: mesh.updated_parameters_per_rank(sizes) * (7.0 * F32_BYTES + BF16_BYTES)
                / device.memory_bandwidth,
        }
    }
}

/// Each GPU type is calibrated on one row. Only MPT-70B on 64 A100s with 40 GB is off by more than
/// 20 %. That setup is 26 % slower than 32 A100s with 80 GB at the same microbatch size, and the
/// table does not say why.
#[test]
fn estimates_match_published_step_times() {
    let rows = load_benchmarks();
    for (gpu, max_median, max_second_worst, max_worst) in
        [("a100", 0.05, 0.2, 0.3), ("h100", 0.06, 0.18, 0.18)]
    {
        let mut errors = Vec::new();
        for row in rows.iter().filter(|row| row.gpu.starts_with(gpu)) {
            let error = row.estimate_ratio() - 1.0;
            println!("{:9} {:20} {:5} GPUs {:+.1} %", row.gpu, row.table, row.gpus, 100.0 * error);
            if (row.table.as_str(), row.gpus, row.workload.sizes.width)
                == ("llm-foundry", 128, 4096)
            {
                assert!(error.abs() < 0.002, "{gpu} is calibrated with this row: {error}");
            } else {
                errors.push(error.abs());
            }
        }

        errors.sort_by(f64::total_cmp);
        let median = errors[errors.len() / 2];
        let [.., second_worst, worst] = errors[..] else { panic!("no rows of {gpu}") };
        println!("{gpu}: median {median:.3}, worst {worst:.3}, of {} rows", errors.len());
        let is_near = median < max_median && second_worst < max_second_worst && worst < max_worst;
        assert!(is_near, "{gpu}: {median} {second_worst} {worst}");
    }
}
