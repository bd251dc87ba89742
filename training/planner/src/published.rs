//! What published step times of other programs can check: the efficiency of the tensor cores, the bandwidths, and how passes
//! and exchanges add up to a step. Those programs have other kernels and exchange bf16, so their parts are estimated here.

use algorithms::TransformerSizes;
use api::job::{Determinism, Precision, Recompute, Schedule};

use super::device::{Cluster, Device};
use super::formulas::{F32, Mesh, Workload, only};
use super::time::{ATTENTION, BETWEEN, Parts, REACHED, TRAFFIC, ring, send};

const BF16: f64 = 2.0;
/// How often a forward pass reads or writes each attention weight if they are in memory: 16 times with the
/// backward pass, for two products, softmax and dropout.
const WEIGHT_TRAFFIC: f64 = 16.0 / 3.0;

/// What programs do in different ways.
#[derive(Clone, Copy)]
struct Program {
    /// Attention weights are never in memory.
    fused_attention: bool,
    /// Gradients are summed over the data ranks while the backward pass runs.
    overlaps_sums: bool,
    /// Tensor ranks also divide what is between the matrices, and exchange while they multiply.
    sequence_parallel: bool,
    /// Share of a layer that is computed again if the job does not ask for it.
    repeated: f64,
}

/// One row of `published.csv`.
struct Published {
    table: String,
    gpu: String,
    program: Program,
    work: Workload,
    mesh: Mesh,
    gpus: usize,
    /// Per second and GPU.
    tokens: f64,
}

/// What the program of a table does, by its source.
fn program(table: &str) -> (Program, Schedule) {
    let usual = Program {
        fused_attention: true,
        overlaps_sums: true,
        sequence_parallel: false,
        repeated: 0.0,
    };
    match table {
        // Section 4.2 names what is fused: softmax, but not attention. Section 5.1: the schedule.
        "megatron-2021" => {
            let program = Program { fused_attention: false, overlaps_sums: false, ..usual };
            (program, Schedule::Interleaved)
        }
        // The README says that all exchanges overlap. Those of a pipeline do so only if it is interleaved.
        "megatron-2024" => (Program { sequence_parallel: true, ..usual }, Schedule::Interleaved),
        // `selective_ac_option = "op"` computes every second matrix product again.
        "torchtitan" | "torchtitan-compiled" => {
            (Program { repeated: 0.5, ..usual }, Schedule::default())
        }
        _ => (usual, Schedule::default()),
    }
}

fn published() -> Vec<Published> {
    let lines = include_str!("published.csv").lines().filter(|line| !line.starts_with('#'));
    let row = |line: &str| {
        let cells: Vec<&str> = line.split(',').collect();
        let number = |i: usize| cells[i].parse::<usize>().expect("a number");
        let [gpus, tensor, pipeline, microbatch, microbatches] = [2, 3, 4, 7, 8].map(number);
        let data = gpus / tensor / pipeline;
        let heads = number(11) / 128;
        let (program, schedule) = program(cells[0]);
        Published {
            table: cells[0].into(),
            gpu: cells[1].into(),
            program,
            work: Workload {
                sizes: TransformerSizes {
                    layers: number(10),
                    width: number(11),
                    heads,
                    head_size: number(11) / heads,
                    head_norms: false,
                    adapter: 0,
                    key_value_heads: heads * number(12) / number(11),
                    mlp_width: number(13),
                    gated: cells[14] == "true",
                    vocabulary: number(15),
                    tied: cells[16] == "true",
                    sequence_length: number(9),
                },
                microbatch,
                per_lane: microbatches,
                lanes: data,
                moments: 2,
                copies: false,
                precision: Precision::Bf16,
                determinism: Determinism::Relaxed,
            },
            mesh: Mesh {
                data,
                zero: number(5) as u8,
                tensor,
                pipeline,
                schedule,
                recompute: match cells[6] {
                    "full" => Recompute::Full,
                    _ => Recompute::None,
                },
            },
            gpus,
            tokens: cells[17].parse().expect("a number"),
        }
    };
    lines.skip(1).map(row).collect()
}

impl Published {
    /// The estimated step time relative to the published one.
    fn ratio(&self) -> f64 {
        let device = Device::named(&self.gpu).expect("known");
        let cluster = Cluster { hosts: self.gpus.div_ceil(8), ranks_per_host: 8, device };
        let Workload { sizes, microbatch, per_lane, lanes, .. } = self.work;
        let tokens = (sizes.sequence_length * microbatch * per_lane * lanes) as f64;
        let published = tokens / self.tokens / self.gpus as f64;
        self.parts(&cluster).scheduled(&self.work, &self.mesh, &cluster).total() / published
    }

    fn parts(&self, cluster: &Cluster) -> Parts {
        let (Self { work, mesh, .. }, device) = (self, &cluster.device);
        let Program { fused_attention, overlaps_sums, sequence_parallel, repeated } = self.program;
        let (sizes, tokens, tensor) = (&work.sizes, work.tokens(), mesh.tensor as f64);
        let [width, sequence] = [sizes.width, sizes.sequence_length].map(|n| n as f64);
        let rate = device.product_rate(Precision::Bf16) * tensor / tokens;
        let bandwidth = device.memory_bandwidth * tensor / (BF16 * tokens);

        let products = 2.0 * mesh.matrices(sizes) * tensor / rate;
        let attention = if fused_attention {
            2.0 * width * sequence / (ATTENTION * rate)
        } else {
            let weights = sizes.heads as f64 * sequence;
            4.0 * width * sequence / rate + WEIGHT_TRAFFIC * weights / bandwidth
        };
        let attention = attention * tensor / mesh.attention_ranks(sizes);
        let whole = only(!sequence_parallel, BETWEEN);
        let traffic = TRAFFIC * width * (whole * tensor + 1.0 - whole) / bandwidth;
        // Two all-reduces. Newer switches add the values, so that each rank sends them only once.
        let exchange = match BF16 * width * tokens {
            bytes if device.switch_adds && mesh.tensor > 1 => {
                2.0 * bytes / (REACHED * device.host_bandwidth)
            }
            bytes => 4.0 * ring(bytes, mesh.tensor, 1, cluster),
        };
        let exchange = (exchange - only(sequence_parallel, products)).max(0.0);
        let forward = products + attention + traffic + exchange;
        // Fused attention computes its weights again.
        let kept = only(fused_attention, 0.5 * attention + repeated * (products + traffic));
        let again = kept + mesh.recomputed() * (forward - kept);

        let (classes, microbatches) = (sizes.vocabulary as f64, work.microbatches(mesh) as f64);
        let all = |bytes: f64| ring(bytes * mesh.own(sizes), mesh.data, mesh.tensor, cluster);
        let zero = usize::from(mesh.zero);
        Parts {
            forward,
            backward: 2.0 * (products + attention + traffic) + exchange + again,
            gradients_of_weights: products,
            ends: 6.0 * width * classes / rate + 3.0 * F32 / BF16 * classes / bandwidth,
            send: send(BF16, work, mesh, cluster),
            sums: 0.0,
            gradients: all(F32) * [2.0, 1.0, microbatches, microbatches][zero],
            weights: all(BF16) * [0.0, 1.0, microbatches, 2.0 * microbatches][zero],
            overlap: only(overlaps_sums, 1.0),
            update: mesh.updated(sizes) * (7.0 * F32 + BF16) / device.memory_bandwidth,
        }
    }
}

/// With one calibrated row per type of GPU. Only MPT-70B on 64 A100 with 40 GB is off by more than 20 %: they
/// are 26 % slower than 32 of them with 80 GB and the same microbatch, and the table does not say why.
#[test]
fn step_times_are_near_the_published_ones() {
    let rows = published();
    for (gpu, median_max, second_worst_max, worst_max) in
        [("a100", 0.05, 0.2, 0.3), ("h100", 0.06, 0.18, 0.18)]
    {
        let mut errors = Vec::new();
        for row in rows.iter().filter(|row| row.gpu.starts_with(gpu)) {
            let error = row.ratio() - 1.0;
            println!("{:9} {:20} {:5} GPUs {:+.1} %", row.gpu, row.table, row.gpus, 100.0 * error);
            if (row.table.as_str(), row.gpus, row.work.sizes.width) == ("llm-foundry", 128, 4096) {
                assert!(error.abs() < 0.002, "{gpu} is calibrated with this row: {error}");
            } else {
                errors.push(error.abs());
            }
        }
        errors.sort_by(f64::total_cmp);
        let median = errors[errors.len() / 2];
        let [.., second_worst, worst] = errors[..] else { panic!("no rows of {gpu}") };
        println!("{gpu}: median {median:.3}, worst {worst:.3}, of {} rows", errors.len());
        let is_near = median < median_max && second_worst < second_worst_max && worst < worst_max;
        assert!(is_near, "{gpu}: {median} {second_worst} {worst}");
    }
}
