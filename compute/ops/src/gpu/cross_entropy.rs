//! Softmax cross-entropy on a GPU. A first pass over the logits computes the loss, and a second
//! overwrites them with their gradient.

use std::panic::resume_unwind;
use std::sync::mpsc::{Receiver, Sender, channel};

use burn::backend::flex::FlexTensor;
use burn::tensor::{Int, Tensor, TensorData};
use cuda::{Argument, Buffer, Gpu, Grid, WithTraffic};

use super::{
    CheckCase, GpuValues, Kernels, PackedSources, packed, to_f32_buffer, to_gpu_values, wrap_tensor,
};
use crate::flat::FlatBuffer;
use crate::fused::{FusedOp, apply_op, op_input};
use crate::tensor_group::TensorGroup;
use crate::testing::seeded_noise;

pub(super) const SOURCE: PackedSources = packed!("cross_entropy.cu");

/// Number of floats in the kernels' `Row` struct.
const STATS_PER_ROW: usize = 4;
/// The fewest packs of a long row for each thread: as many as it keeps in its registers.
const PACKS_PER_THREAD: usize = 20;
/// The most threads of a block. A multiprocessor has the registers for this many.
const MAX_THREADS: usize = 512;

/// Computes [`crate::cross_entropy`] for logits whose GPU storage is `values`.
pub(crate) fn cross_entropy(
    logits: Tensor<2>,
    values: GpuValues,
    targets: &[usize],
    group: &TensorGroup,
) -> (Tensor<1>, FlatBuffer) {
    let [rows, classes] = logits.dims();
    assert_eq!(rows, targets.len(), "one target per row of logits");
    let loss = RowLosses::new(values.gpu(), targets, classes, group);
    let row_stats = loss.score(&values.into_aligned());
    let correct_count = loss.correct_count();
    (apply_op(CrossEntropy { loss, row_stats }, [op_input(logits)]), correct_count)
}

/// The cross-entropy of some rows of logits. A row may be padded to a whole number of packs.
#[derive(Clone, Debug)]
pub(super) struct RowLosses {
    /// Each row's class on this rank, or -1 if another rank holds it.
    targets: Buffer<i32>,
    /// The classes on this rank.
    classes: usize,
    group: TensorGroup,
    /// Receives the total loss and the number of correct predictions.
    sums: Buffer,
}

impl RowLosses {
    pub(super) fn new(gpu: Gpu, targets: &[usize], classes: usize, group: &TensorGroup) -> Self {
        let local_index = |target: &usize| {
            group.local_index(*target, classes).map_or(-1, |local_index| local_index as i32)
        };
        let targets = gpu.upload(&targets.iter().map(local_index).collect::<Vec<_>>());
        Self { targets, classes, group: group.clone(), sums: gpu.alloc_uninit(2) }
    }

    pub(super) fn total(&self) -> FlexTensor {
        wrap_tensor(&[1], self.sums.view(0..1))
    }

    pub(super) fn correct_count(&self) -> FlatBuffer {
        self.sums.view(1..2).into()
    }

    /// Computes the sums. Returns every rank's statistics for each row.
    pub(super) fn score(&self, logits: &GpuValues) -> Buffer {
        let Self { targets, classes, group, .. } = self;
        let ranks = group.rank_count();
        let local_stats = logits.gpu().alloc_uninit::<f32>(targets.len() * ranks * STATS_PER_ROW);
        let arguments: [&dyn Argument; 6] =
            [&local_stats, logits, targets, classes, &group.rank_index(), &ranks];
        self.launch_rows(logits, "logit_rows", &arguments);

        // Each rank fills only its own slots, so the sum gathers all ranks' statistics.
        let row_stats = group.all_reduce(local_stats.into()).into_gpu_buffer(logits.gpu());
        self.add_up(&row_stats);
        row_stats
    }

    /// Computes the sums, and overwrites the logits with the gradient of the total loss.
    pub(super) fn score_and_differentiate(&self, logits: &GpuValues) {
        if self.group.rank_count() > 1 {
            return self.differentiate(logits, &self.score(logits), None);
        }

        let (gpu, rows) = (logits.gpu(), self.targets.len());
        let row_stats = gpu.alloc_uninit::<f32>(rows * STATS_PER_ROW);
        let in_place = WithTraffic(logits, 2 * logits.traffic());
        let (kernels, threads) = self.row_kernels(logits);
        let resident_blocks = gpu.properties().multiprocessors as usize * (MAX_THREADS / threads);
        kernels.launch(
            "logit_rows_and_gradients",
            Grid::new(rows.min(resident_blocks), threads),
            &[&row_stats, &in_place, &self.targets, &self.classes, &rows],
        );
        self.add_up(&row_stats);
    }

    /// Overwrites the logits with their gradient. `d_loss` is that of the total, and defaults to 1.
    fn differentiate(&self, logits: &GpuValues, row_stats: &Buffer, d_loss: Option<Buffer>) {
        let in_place = WithTraffic(logits, 2 * logits.traffic());
        let arguments: [&dyn Argument; 6] =
            [&in_place, row_stats, &self.targets, &d_loss, &self.classes, &self.group.rank_count()];
        self.launch_rows(logits, "logit_gradients", &arguments);
    }

    fn add_up(&self, row_stats: &Buffer) {
        let rows = self.targets.len();
        let grid = Grid::new(1, rows.div_ceil(8).next_multiple_of(32).clamp(32, 1024));
        let arguments: [&dyn Argument; 4] =
            [&self.sums, row_stats, &rows, &self.group.rank_count()];
        // The kernel is the same in each version of the file.
        row_stats.gpu().launch(&SOURCE[0], "loss_of_rows", grid, &arguments);
    }

    /// Launches a thread block for each row.
    fn launch_rows(&self, logits: &GpuValues, name: &str, arguments: &[&dyn Argument]) {
        let (kernels, threads) = self.row_kernels(logits);
        kernels.launch(name, Grid::new(self.targets.len(), threads), arguments);
    }

    /// Returns the kernels for these logits, and the threads for a row. Their number is a power of
    /// two, so that whole blocks fill a multiprocessor.
    fn row_kernels(&self, logits: &GpuValues) -> (Kernels, usize) {
        let kernels = logits.kernels(&SOURCE, &[logits.len() / self.targets.len()]);
        let threads = (self.classes / kernels.pack_len / PACKS_PER_THREAD).clamp(32, MAX_THREADS);
        (kernels, 1 << threads.ilog2())
    }
}

#[derive(Clone, Debug)]
struct CrossEntropy {
    loss: RowLosses,
    row_stats: Buffer,
}

impl FusedOp<1> for CrossEntropy {
    /// The logits, which the backward pass overwrites with their gradients.
    type Saved = GpuValues;

    fn forward(
        &self,
        [logits]: &[FlexTensor; 1],
        _save_for_backward: bool,
    ) -> (FlexTensor, GpuValues) {
        (self.loss.total(), to_gpu_values(self.row_stats.gpu(), logits))
    }

    fn backward(
        &self,
        logits: GpuValues,
        gradient: FlexTensor,
        _: [bool; 1],
    ) -> [Option<FlexTensor>; 1] {
        let Self { loss, row_stats } = self;
        let logits = if logits.is_unique() { logits.into_aligned() } else { logits.deep_copy() };
        loss.differentiate(&logits, row_stats, Some(to_f32_buffer(logits.gpu(), &gradient)));
        [Some(wrap_tensor(&[loss.targets.len(), loss.classes], logits))]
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
        CheckCase::with_results("cross-entropy, logits far apart", &[1], |inputs| {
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

    let ties_case =
        CheckCase::with_results("cross-entropy, right answers with ties and NaN", &[1], |inputs| {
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
        });

    let sizes = [(1, 1), (45, 10), (3, 2311), (3, 2312)];
    sizes
        .map(single_rank_case)
        .map(CheckCase::with_bf16)
        .into_iter()
        .chain([sharded_case(0), sharded_case(1), wide_range_case, ties_case.require_exact()])
        .collect()
}

pub(super) fn targets_tensor(targets: impl IntoIterator<Item = usize>) -> Tensor<1, Int> {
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
