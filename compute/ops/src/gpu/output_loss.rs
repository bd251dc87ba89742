//! A model's output layer and its loss as one operation on a GPU. The logits never become a tensor:
//! their rows are padded for wide accesses, and one kernel replaces them with their gradient.

use std::ops::Range;

use burn::backend::flex::FlexTensor;
use burn::tensor::Tensor;
use cuda::{Buffer, Gpu};

use super::cross_entropy::{RowLosses, targets_tensor};
use super::linear::take_columns;
use super::product::{MatmulOperand, matmul, matmul_f32, matmul_into, matmul_onto};
use super::{
    CheckCase, GpuValues, PACK_LEN, add_values, to_compute_values, to_gpu_values, wrap_tensor,
};
use crate::flat::FlatBuffer;
use crate::fused::{FusedOp, apply_op, as_slice, op_input};
use crate::tensor_group::TensorGroup;

/// Computes [`crate::output_loss`].
pub(crate) fn output_loss(
    gpu: Gpu,
    x: Tensor<2>,
    weight: Tensor<1>,
    is_transposed: bool,
    targets: &[usize],
    group: &TensorGroup,
) -> (Tensor<1>, FlatBuffer) {
    let [rows, inputs] = x.dims();
    assert_eq!(rows, targets.len(), "one target per row");
    let classes = weight.dims()[0] / inputs;
    let loss = RowLosses::new(gpu, targets, classes, group);
    let correct_count = loss.correct_count();

    let stride = classes.next_multiple_of(PACK_LEN);
    let op = OutputLoss { gpu, loss, is_transposed, rows, inputs, classes, stride };
    (apply_op(op, [op_input(x), op_input(weight)]), correct_count)
}

#[derive(Clone, Debug)]
struct OutputLoss {
    gpu: Gpu,
    loss: RowLosses,
    /// Whether the weight holds `[classes, inputs]`.
    is_transposed: bool,
    rows: usize,
    inputs: usize,
    classes: usize,
    /// The length of a row of logits, and the number of classes that the products see. cuBLASLt is
    /// six times slower for GPT-2's 50,257, even if only the distance between rows is padded.
    stride: usize,
}

#[derive(Clone, Debug)]
struct OutputLossState {
    x: MatmulOperand,
    /// As `[inputs, stride]`, padded with zeros.
    weight: MatmulOperand,
    d_logits: GpuValues,
    weight_gradient_sum: Option<Buffer>,
}

impl OutputLoss {
    fn weight_operand(&self, weight: &FlexTensor) -> MatmulOperand {
        let Self { gpu, inputs, classes, stride, .. } = *self;
        let weight = to_compute_values(gpu, weight);
        if self.is_transposed {
            let weight =
                if stride == classes { weight } else { weight.zero_padded(stride * inputs) };
            MatmulOperand::new(weight, inputs).transposed()
        } else if stride == classes {
            MatmulOperand::new(weight, classes)
        } else {
            MatmulOperand::new(take_columns(&weight, [classes, 0, stride], 1.0), stride)
        }
    }

    /// Returns the weight's gradient, added to the saved sum.
    fn weight_gradient(&self, saved: OutputLossState) -> GpuValues {
        let Self { classes, stride, .. } = *self;
        let OutputLossState { x, d_logits, weight_gradient_sum: sum, .. } = saved;
        if self.is_transposed {
            return self.transposed_weight_gradient(&x, d_logits, sum).into();
        }

        let d_logits = MatmulOperand::new(d_logits, stride);
        if stride == classes {
            return matmul_onto(&x.transposed(), &d_logits, sum).into();
        }
        let padded_gradient = matmul_f32(&x.transposed(), &d_logits).into();
        let gradient = take_columns(&padded_gradient, [stride, 0, classes], 1.0);
        sum.into_iter().map(GpuValues::from).fold(gradient, add_values)
    }

    /// The classes after the last whole pack get a product of their own, because cuBLASLt takes
    /// 1.6 times as long for an odd number of rows.
    fn transposed_weight_gradient(
        &self,
        x: &MatmulOperand,
        d_logits: GpuValues,
        sum: Option<Buffer>,
    ) -> Buffer {
        let Self { gpu, inputs, classes, stride, .. } = *self;
        let accumulate = sum.is_some();
        let out = sum.map_or_else(|| gpu.alloc_uninit(classes * inputs), Buffer::into_unique);
        let multiply = |d_logits: GpuValues, stride: usize, classes: Range<usize>| {
            let d_logits = MatmulOperand::padded(d_logits, classes.len(), stride).transposed();
            let out = out.view(classes.start * inputs..classes.end * inputs);
            matmul_into(&d_logits, x, &out, accumulate);
        };

        let packed = classes / PACK_LEN * PACK_LEN;
        if packed < classes {
            let last_pack = take_columns(&d_logits, [stride, packed, PACK_LEN], 1.0);
            multiply(last_pack, PACK_LEN, packed..classes);
        }
        if packed > 0 {
            multiply(d_logits, stride, 0..packed);
        }
        out
    }
}

/// The inputs are `x` and the weight.
impl FusedOp<2> for OutputLoss {
    type Saved = OutputLossState;

    fn forward(
        &self,
        [x, weight]: &[FlexTensor; 2],
        save_for_backward: bool,
    ) -> (FlexTensor, OutputLossState) {
        let x = MatmulOperand::new(to_gpu_values(self.gpu, x), self.inputs);
        let weight = self.weight_operand(weight);
        let logits = matmul(&x, &weight, None, self.stride);
        if save_for_backward {
            self.loss.score_and_differentiate(&logits);
        } else {
            self.loss.score(&logits);
        }
        (
            self.loss.total(),
            OutputLossState { x, weight, d_logits: logits, weight_gradient_sum: None },
        )
    }

    fn backward(
        &self,
        saved: OutputLossState,
        gradient: FlexTensor,
        [needs_dx, needs_d_weight]: [bool; 2],
    ) -> [Option<FlexTensor>; 2] {
        let Self { rows, inputs, classes, stride, .. } = *self;
        assert_eq!(as_slice(&gradient), [1.0], "the backward pass starts at this loss");
        let dx = needs_dx.then(|| {
            let d_logits = MatmulOperand::new(saved.d_logits.clone(), stride);
            let dx = matmul(&d_logits, &saved.weight.clone().transposed(), None, inputs);
            wrap_tensor(&[rows, inputs], dx)
        });
        [dx, needs_d_weight.then(|| wrap_tensor(&[inputs * classes], self.weight_gradient(saved)))]
    }

    fn weight_gradient_sum(saved: &mut OutputLossState) -> Option<&mut Option<Buffer>> {
        Some(&mut saved.weight_gradient_sum)
    }
}

pub(super) fn check_cases() -> Vec<CheckCase> {
    let case = |([rows, inputs, classes], is_transposed): ([usize; 3], bool)| {
        let layout = if is_transposed { "transposed" } else { "not transposed" };
        let name = format!("output layer and loss, {rows} × {inputs} × {classes}, {layout}");
        let run = move |buffers: Vec<FlatBuffer>| {
            let [x, weight] =
                [0, 1].map(|index| buffers[index].clone().into_tensor().autodiff().require_grad());
            let targets = targets_tensor((0..rows).map(|row| classes - 1 - row * 769 % classes));
            let input = x.clone().reshape([rows, inputs]);
            let group = TensorGroup::single_rank();
            let (loss, _) =
                crate::output_loss(input, weight.clone(), is_transposed, &targets, &group);

            let mut gradients = loss.backward();
            let gradient = |leaf: Tensor<1>| leaf.grad_remove(&mut gradients).map(FlatBuffer::from);
            let mut results: Vec<FlatBuffer> =
                [x, weight].into_iter().filter_map(gradient).collect();
            results.push(loss.into());
            results
        };
        CheckCase::with_results(name, &[rows * inputs, inputs * classes], run).with_matmul()
    };

    // The last two have rows that exceed a block's registers, and several rows for each block.
    let sizes = [[5, 16, 24], [9, 8, 3011], [3, 5, 7], [3, 8, 15003], [2500, 8, 11]];
    sizes.into_iter().flat_map(|sizes| [(sizes, false), (sizes, true)]).map(case).collect()
}
