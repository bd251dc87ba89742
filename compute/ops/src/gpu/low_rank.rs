//! LoRA on a GPU. Each update runs as two dense layers, and its output is added before the
//! activation.

use std::ops::Range;

use burn::backend::flex::FlexTensor;
use burn::tensor::Tensor;
use cuda::{Argument, Gpu};

use super::dropout::GpuDropout;
use super::linear::{
    ActivationInput, SOURCE, activation_backward, apply_activation, launch_strips, take_columns,
};
use super::{CheckCase, GpuValues, to_compute_values, wrap_tensor};
use crate::fused::{FusedOp, apply_op, op_input};
use crate::linear::{Activation, linear};
use crate::low_rank::{LoraPair, LoraUpdate};
use crate::mode::{Mode, StepKey};

/// Adds the LoRA updates for `x` to the dense layer's `sums`, then applies the activation.
pub(crate) fn apply_lora_updates(
    gpu: Gpu,
    x: Tensor<2>,
    mut sums: Tensor<2>,
    activation: Activation,
    pairs: Vec<LoraPair>,
) -> Tensor<2> {
    let shape = sums.dims();
    for LoraPair { factors: [a, b], update: LoraUpdate { columns, scale, mask } } in pairs {
        let x = match mask {
            Some(mask) => apply_op(GpuDropout { gpu, mask }, [op_input(x.clone())]),
            None => x.clone(),
        };
        let delta = linear(
            linear(x, a, None, Activation::None, crate::Stack::SINGLE),
            b,
            None,
            Activation::None,
            crate::Stack::SINGLE,
        );
        sums =
            apply_op(AddColumns { gpu, shape, columns, scale }, [op_input(sums), op_input(delta)]);
    }

    match activation {
        Activation::None => sums,
        _ => apply_op(ActivationOp { gpu, shape, activation }, [op_input(sums)]),
    }
}

/// Adds a multiple of the second matrix to some columns of the first.
#[derive(Clone, Debug)]
struct AddColumns {
    gpu: Gpu,
    shape: [usize; 2],
    columns: Range<usize>,
    scale: f32,
}

impl FusedOp<2> for AddColumns {
    type Saved = ();

    fn forward(&self, inputs: &[FlexTensor; 2], _save_for_backward: bool) -> (FlexTensor, ()) {
        let Self { gpu, shape: [rows, stride], scale, .. } = *self;
        let [sums, delta] = inputs.each_ref().map(|input| to_compute_values(gpu, input));
        let first_column = self.columns.start;
        let width = self.columns.len();

        let out = GpuValues::uninit(gpu, rows * stride);
        let kernels = out.kernels(&SOURCE, &[stride, first_column, width]);
        let arguments: [&dyn Argument; 6] = [&out, &sums, &delta, &first_column, &width, &scale];
        launch_strips(kernels, "add_columns", self.shape, &arguments);
        (wrap_tensor(&self.shape, out), ())
    }

    fn backward(&self, (): (), gradient: FlexTensor, _: [bool; 2]) -> [Option<FlexTensor>; 2] {
        let Self { gpu, shape: [rows, stride], scale, .. } = *self;
        let first_column = self.columns.start;
        let width = self.columns.len();
        let upstream = to_compute_values(gpu, &gradient);
        let out = take_columns(&upstream, [stride, first_column, width], scale);
        [Some(wrap_tensor(&self.shape, upstream)), Some(wrap_tensor(&[rows, width], out))]
    }
}

#[derive(Clone, Debug)]
struct ActivationOp {
    gpu: Gpu,
    shape: [usize; 2],
    activation: Activation,
}

impl FusedOp<1> for ActivationOp {
    type Saved = GpuValues;

    fn forward(
        &self,
        [sums]: &[FlexTensor; 1],
        _save_for_backward: bool,
    ) -> (FlexTensor, GpuValues) {
        let sums = to_compute_values(self.gpu, sums);
        let rows = self.shape[0];
        let out = apply_activation(&sums, self.shape, &None, self.activation);
        (wrap_tensor(&[rows, out.len() / rows], out), sums)
    }

    fn backward(
        &self,
        sums: GpuValues,
        gradient: FlexTensor,
        _: [bool; 1],
    ) -> [Option<FlexTensor>; 1] {
        let Self { gpu, shape, activation } = *self;
        let activation_input = Some(ActivationInput { sums, bias: None, activation });
        let (out, _) = activation_backward(
            to_compute_values(gpu, &gradient),
            shape,
            activation_input,
            // There is no bias.
            false,
        );
        [Some(wrap_tensor(&self.shape, out))]
    }
}

pub(super) fn check_cases() -> Vec<CheckCase> {
    let [rows, inputs, outputs, rank] = [53, 13, 24, 3];
    let mode = Mode::Train(StepKey { seed: 1, step: 2, microbatch: 3 });
    let case =
        |(activation, dropout_rate, column_ranges): (Activation, f32, &'static [[usize; 2]])| {
            let factor_lengths =
                column_ranges.iter().flat_map(|[start, end]| [inputs * rank, rank * (end - start)]);
            // The input, the weight, the bias, a bias for the input, and then the LoRA factors.
            let mut lengths = vec![rows * inputs, inputs * outputs, outputs, inputs];
            lengths.extend(factor_lengths);
            let name = format!("low rank, columns {column_ranges:?}, activation {activation:?}");

            CheckCase::new(name, &lengths, move |tensors| {
                let pair = |(&[start, end], factors): (&[usize; 2], &[Tensor<1>; 2])| {
                    LoraPair::new(factors.clone(), start..end, 0.7).with_dropout(
                        dropout_rate,
                        &start.to_string(),
                        mode,
                    )
                };
                let pairs =
                    column_ranges.iter().zip(tensors[4..].as_chunks().0).map(pair).collect();
                // Make the input a non-leaf tensor, as it is in a model.
                let x =
                    crate::add_bias(tensors[0].clone().reshape([rows, inputs]), tensors[3].clone());
                crate::lora_linear(
                    x,
                    tensors[1].clone(),
                    Some(tensors[2].clone()),
                    activation,
                    pairs,
                    crate::Stack::SINGLE,
                )
            })
            .with_matmul()
        };

    // (activation, dropout rate, column range of each LoRA update)
    let cases: [(_, _, &[_]); 3] = [
        (Activation::None, 0.3, &[[0, 12], [12, 17], [17, 24]]),
        (Activation::SwiGlu, 0.0, &[[8, 24]]),
        (Activation::Gelu, 0.0, &[[0, 5], [9, 24]]),
    ];
    cases.map(case).into()
}
