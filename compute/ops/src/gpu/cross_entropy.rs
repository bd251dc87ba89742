//! Softmax cross-entropy on a GPU. A first pass over the logits computes the loss, and a second
//! overwrites them with their gradient.

use std::panic::resume_unwind;
use std::sync::mpsc::{Receiver, Sender, channel};

use burn::backend::flex::FlexTensor;
use burn::tensor::{Int, Tensor, TensorData};
use cuda::{Buffer, Grid};

use super::{CheckCase, GpuValues, TypedSources, to_f32_buffer, to_gpu_values, typed, wrap_tensor};
use crate::flat::FlatBuffer;
use crate::fused::{FusedOp, apply_op, op_input};
use crate::tensor_group::TensorGroup;
use crate::testing::seeded_noise;

pub(super) const SOURCE: TypedSources = typed!("cross_entropy.cu");

/// Number of floats in the kernels' `Row` struct.
const STATS_PER_ROW: usize = 4;

/// Computes [`crate::cross_entropy`] for logits whose GPU storage is `values`.
pub(crate) fn cross_entropy(
    logits: Tensor<2>,
    values: GpuValues,
    targets: &[usize],
    group: &TensorGroup,
) -> (Tensor<1>, FlatBuffer) {
    let gpu = values.gpu();
    let [rows, classes] = logits.dims();
    let ranks = group.rank_count();
    assert_eq!(rows, targets.len(), "one target per row of logits");
    // -1 marks a target class that another rank holds.
    let local_index = |target: &usize| {
        group.local_index(*target, classes).map_or(-1, |local_index| local_index as i32)
    };
    let targets = gpu.upload(&targets.iter().map(local_index).collect::<Vec<_>>());

    let local_stats = gpu.alloc_uninit::<f32>(rows * ranks * STATS_PER_ROW);
    let grid = row_grid(rows, classes);
    values.launch(
        &SOURCE,
        "logit_rows",
        grid,
        &[&local_stats, &values, &targets, &classes, &group.rank_index(), &ranks],
    );

    // Each rank fills only its own slots, so the sum gathers all ranks' statistics.
    let row_stats = group.all_reduce(local_stats.into()).into_gpu_buffer(gpu);
    // [total loss, number of correct predictions]
    let sums = gpu.alloc_uninit::<f32>(2);
    values.launch(&SOURCE, "loss_of_rows", row_grid(1, rows), &[&sums, &row_stats, &rows, &ranks]);
    let op = CrossEntropy { loss: sums.view(0..1), row_stats, targets, classes, ranks };
    (apply_op(op, [op_input(logits)]), sums.view(1..2).into())
}

/// Returns a grid of `count` thread blocks, each sized for `length` elements.
fn row_grid(count: usize, length: usize) -> Grid {
    Grid::new(count, length.div_ceil(8).next_multiple_of(32).clamp(32, 256))
}

#[derive(Clone, Debug)]
struct CrossEntropy {
    loss: Buffer,
    /// Every rank's statistics for each row.
    row_stats: Buffer,
    targets: Buffer<i32>,
    classes: usize,
    ranks: usize,
}

impl FusedOp<1> for CrossEntropy {
    /// The logits, which the backward pass overwrites with their gradients.
    type Saved = GpuValues;

    fn forward(
        &self,
        [logits]: &[FlexTensor; 1],
        _save_for_backward: bool,
    ) -> (FlexTensor, GpuValues) {
        (wrap_tensor(&[1], self.loss.clone()), to_gpu_values(self.loss.gpu(), logits))
    }

    fn backward(
        &self,
        logits: GpuValues,
        gradient: FlexTensor,
        _: [bool; 1],
    ) -> [Option<FlexTensor>; 1] {
        let Self { row_stats, targets, classes, ranks, .. } = self;
        let gpu = row_stats.gpu();
        let rows = targets.len();
        let logits = if logits.is_unique() { logits } else { logits.deep_copy() };

        let d_loss = to_f32_buffer(gpu, &gradient);
        let grid = row_grid(rows, *classes);
        logits.launch(
            &SOURCE,
            "logit_gradients",
            grid,
            &[&logits, row_stats, targets, &d_loss, classes, ranks],
        );
        [Some(wrap_tensor(&[rows, *classes], logits))]
    }
}

pub(super) fn check_cases() -> Vec<CheckCase> {
    let single_rank_case = |(rows, classes): (usize, usize)| {
        let name = format!("cross-entropy, {rows} rows of {classes}");
        CheckCase::new(name, &[rows * classes], move |inputs| {
            let logits = inputs[0].clone().reshape([rows, classes]);
            let targets = targets_tensor((0..rows).map(|row| row * 769 % classes));
            crate::cross_entropy(
                logits,
                &targets,
                &TensorGroup::single_rank(),
                crate::Stack::SINGLE,
            )
            .0
            .reshape([1, 1])
        })
    };

    let sharded_case = |rank: usize| {
        let name = format!("cross-entropy, rank {rank} of a tensor group");
        CheckCase::new(name, &[5 * 37], move |inputs| {
            let peer_logits = tensor_on_device_of(
                seeded_noise("other logits", 5 * 37),
                &inputs[0].clone().into(),
            );
            let logits = [inputs[0].clone(), peer_logits].map(|logits| logits.reshape([5, 37]));
            run_in_two_rank_group(rank, logits, &targets_tensor([0, 36, 37, 73, 50]))
                .0
                .reshape([1, 1])
        })
    };

    let wide_range_case =
        CheckCase::without_gradient("cross-entropy, logits far apart", &[1], |inputs| {
            let mut logits: Vec<f32> =
                seeded_noise("logits", 3 * 301).iter().map(|x| 300.0 * x).collect();
            logits[..100].fill(f32::NEG_INFINITY);
            let logits = tensor_on_device_of(logits, &inputs[0]).reshape([3, 301]);
            vec![
                crate::cross_entropy(
                    logits,
                    &targets_tensor([300, 0, 7]),
                    &TensorGroup::single_rank(),
                    crate::Stack::SINGLE,
                )
                .0
                .into(),
            ]
        });

    let ties_case = CheckCase::without_gradient(
        "cross-entropy, right answers with ties and NaN",
        &[1],
        |inputs| {
            let nan = f32::NAN;
            let neg_inf = f32::NEG_INFINITY;
            // Each row is a fill value and two `(index, logit)` overrides. The second rank's
            // classes start at 300.
            let rows = [
                (0.0, [(33, 1.0), (64, 1.0)]),
                (0.0, [(299, 1.0), (300, 1.0)]),
                (0.0, [(0, nan), (300, 1.0)]),
                (-1.0, [(64, -0.0), (300, 0.0)]),
                (nan, [(299, neg_inf), (599, neg_inf)]),
                (nan, [(0, nan), (300, nan)]),
                (neg_inf, [(0, neg_inf), (599, neg_inf)]),
            ];

            // Field 1 of each result is the number of correct predictions.
            let mut correct_counts = Vec::new();
            for (fill_value, overrides) in rows {
                let mut row = vec![fill_value; 600];
                overrides.iter().for_each(|(index, logit)| row[*index] = *logit);
                let to_tensor = |shard: &[f32]| {
                    tensor_on_device_of(shard.to_vec(), &inputs[0]).reshape([1, shard.len()])
                };
                for targets in overrides.map(|(index, _)| targets_tensor([index])) {
                    correct_counts.push(
                        crate::cross_entropy(
                            to_tensor(&row),
                            &targets,
                            &TensorGroup::single_rank(),
                            crate::Stack::SINGLE,
                        )
                        .1,
                    );
                    correct_counts.push(
                        run_in_two_rank_group(
                            0,
                            [to_tensor(&row[..300]), to_tensor(&row[300..])],
                            &targets,
                        )
                        .1,
                    );
                }
            }
            correct_counts
        },
    );

    let sizes = [(1, 1), (45, 10), (3, 2311)];
    sizes
        .map(single_rank_case)
        .map(CheckCase::with_bf16)
        .into_iter()
        .chain([sharded_case(0), sharded_case(1), wide_range_case, ties_case.require_exact()])
        .collect()
}

fn targets_tensor(targets: impl IntoIterator<Item = usize>) -> Tensor<1, Int> {
    let targets: Vec<i64> = targets.into_iter().map(|target| target as i64).collect();
    let shape = [targets.len()];
    Tensor::from_data(TensorData::new(targets, shape), &burn::tensor::Device::flex())
}

/// Creates a tensor on the same device as `other`.
fn tensor_on_device_of(values: Vec<f32>, other: &FlatBuffer) -> Tensor<1> {
    match other.gpu() {
        Some(gpu) => FlatBuffer::from(gpu.upload(&values)).into_tensor(),
        None => FlatBuffer::from(values).into_tensor(),
    }
}

/// Returns the result for `rank` in a two-rank tensor-parallel group. A second thread acts as the
/// peer.
fn run_in_two_rank_group(
    rank: usize,
    [local_logits, peer_logits]: [Tensor<2>; 2],
    targets: &Tensor<1, Int>,
) -> (Tensor<1>, FlatBuffer) {
    let run_rank =
        |rank, logits, (sender, receiver): (Sender<FlatBuffer>, Receiver<FlatBuffer>)| {
            let sum = move |mut values: FlatBuffer| {
                // Ignore a disconnected peer: its own failure will be reported.
                let _ = sender.send(values.clone());
                receiver.recv().into_iter().for_each(|peer_values| values.accumulate(peer_values));
                values
            };
            crate::cross_entropy(
                logits,
                targets,
                &TensorGroup::new(rank, 2, sum),
                crate::Stack::SINGLE,
            )
        };

    let (to_peer, from_local) = channel();
    let (to_local, from_peer) = channel();
    std::thread::scope(|scope| {
        let peer_thread = scope.spawn(|| run_rank(1 - rank, peer_logits, (to_local, from_local)));
        let result = run_rank(rank, local_logits, (to_peer, from_peer));
        peer_thread.join().map_or_else(|failure| resume_unwind(failure), |_| result)
    })
}
