//! LoRA on a GPU. The factors of a layer's updates are joined into two matrices, so that one thin
//! product serves all of them. Their result is the addend of the frozen weight's product, in the
//! forward and in the backward pass.

use std::ops::Range;

use burn::backend::flex::FlexTensor;
use burn::tensor::Tensor;
use cuda::Gpu;

use super::dropout::GpuDropout;
use super::linear::{
    ActivationInput, activation_backward, apply_activation, put_columns, take_columns,
};
use super::product::{MatmulOperand, matmul_f32, matmul_plus};
use super::{
    CheckCase, GpuValues, PACK_LEN, add_values, to_compute_values, to_gpu_values, wrap_tensor,
};
use crate::fused::FusedOp;
use crate::linear::Activation;
use crate::low_rank::{LoraLinear, LoraPair};
use crate::mode::{Mode, StepKey};

#[derive(Clone, Debug)]
pub(crate) struct GpuLora {
    pub gpu: Gpu,
    pub layer: LoraLinear,
    /// The rows, inputs and outputs.
    pub sizes: [usize; 3],
}

#[derive(Clone, Debug)]
pub(crate) struct GpuLoraState {
    groups: Vec<UpdateGroup>,
    activation_input: Option<ActivationInput>,
    /// The gradients of each update's two factors, set by [`FusedOp::prepare_backward`].
    factor_gradients: Vec<GpuValues>,
}

/// Updates that read the same input: all of them, unless each has its own dropout.
#[derive(Clone, Debug)]
struct UpdateGroup {
    /// Each update's index, and its columns of `a`, which are its rows of `b`.
    members: Vec<(usize, Range<usize>)>,
    /// The sum of the ranks, padded for the tensor cores.
    rank: usize,
    dropout: Option<GpuDropout>,
    x: MatmulOperand,
    /// `[inputs, rank]`.
    a: MatmulOperand,
    /// `[rank, outputs]`, scaled, with zeros in the columns that an update does not change.
    b: MatmulOperand,
    /// `x · a` in the forward pass, and its gradient in the backward pass.
    low_rank: MatmulOperand,
}

impl GpuLora {
    fn frozen_weight(&self) -> MatmulOperand {
        let values = self.layer.widened_weight(self.sizes[1]).gpu_values().cloned();
        MatmulOperand::new(values.expect("the weight is on the GPU"), self.sizes[2])
    }

    /// Joins the factors of some updates, and multiplies `x` by the first ones.
    fn build_group(
        &self,
        x: &FlexTensor,
        factors: &[[FlexTensor; 2]],
        updates: Range<usize>,
    ) -> UpdateGroup {
        let Self { gpu, sizes: [_, inputs, outputs], ref layer } = *self;
        let dropout = layer.updates[updates.start].mask.map(|mask| GpuDropout { gpu, mask });
        let x = dropout.as_ref().map_or_else(|| x.clone(), |dropout| dropout.apply_mask(x));
        let x = MatmulOperand::new(to_gpu_values(gpu, &x), inputs);

        let mut end = 0;
        let members = Vec::from_iter(updates.map(|index| {
            let start = end;
            end += factors[index][0].layout().shape()[0] / inputs;
            (index, start..end)
        }));
        let rank = end.next_multiple_of(PACK_LEN);
        let [a, b] = [inputs, outputs].map(|len| GpuValues::zeros(gpu, rank * len));
        for (index, ranks) in &members {
            let [own_a, own_b] = factors[*index].each_ref().map(|it| to_compute_values(gpu, it));
            let update = &layer.updates[*index];
            put_columns(&a, &own_a, [rank, ranks.start, ranks.len()], 1.0);
            let rows = b.view(ranks.start * outputs..ranks.end * outputs);
            let columns = [outputs, update.columns.start, update.columns.len()];
            put_columns(&rows, &own_b, columns, update.scale);
        }

        let [a, b] = [MatmulOperand::new(a, rank), MatmulOperand::new(b, outputs)];
        let low_rank = MatmulOperand::new(matmul_plus(&x, &a, None, None), rank);
        UpdateGroup { members, rank, dropout, x, a, b, low_rank }
    }

    /// Returns the gradient of `x`, given that of the sums.
    fn input_gradient(&self, groups: &[UpdateGroup], upstream: &MatmulOperand) -> GpuValues {
        let through_group = |UpdateGroup { dropout, a, low_rank, .. }: &UpdateGroup| {
            let gradient = matmul_plus(low_rank, &a.clone().transposed(), None, None);
            let Some(dropout) = dropout else { return gradient };
            to_gpu_values(self.gpu, &dropout.apply_mask(&wrap_tensor(&self.sizes[..2], gradient)))
        };
        let through_updates = groups.iter().map(through_group).reduce(add_values);
        matmul_plus(upstream, &self.frozen_weight().transposed(), through_updates, None)
    }
}

/// The inputs are `x` and two factors for each update.
impl<const N: usize> FusedOp<N> for GpuLora {
    type Saved = GpuLoraState;

    fn forward(&self, inputs: &[FlexTensor; N], _: bool) -> (FlexTensor, GpuLoraState) {
        let Self { gpu, sizes: [rows, input_width, outputs], ref layer } = *self;
        let (factors, _) = inputs[1..].as_chunks();
        let has_dropout = layer.updates.iter().any(|update| update.mask.is_some());
        let group_len = if has_dropout { 1 } else { factors.len().max(1) };
        let groups = Vec::from_iter(
            (0..factors.len())
                .step_by(group_len)
                .map(|first| self.build_group(&inputs[0], factors, first..first + group_len)),
        );

        let updates = groups
            .iter()
            .fold(None, |sum, group| Some(matmul_plus(&group.low_rank, &group.b, sum, None)));
        let x = MatmulOperand::new(to_gpu_values(gpu, &inputs[0]), input_width);
        let bias = layer.bias.clone().map(|bias| bias.into_gpu_buffer(gpu).into());
        let sums = matmul_plus(&x, &self.frozen_weight(), updates, bias);
        let out = apply_activation(&sums, [rows, outputs], &None, layer.activation);

        let activation_input = ActivationInput::saved(sums, None, layer.activation);
        let saved = GpuLoraState { groups, activation_input, factor_gradients: Vec::new() };
        (wrap_tensor(&[rows, out.len() / rows], out), saved)
    }

    fn prepare_backward(&mut self, saved: &mut GpuLoraState, gradient: &mut FlexTensor) {
        let [rows, _, outputs] = self.sizes;
        let upstream = to_compute_values(self.gpu, gradient);
        let (d_sums, _) =
            activation_backward(upstream, [rows, outputs], saved.activation_input.take(), false);
        *gradient = wrap_tensor(&[rows, outputs], d_sums.clone());
        let d_sums = MatmulOperand::new(d_sums, outputs);

        for UpdateGroup { members, rank, x, b, low_rank, .. } in &mut saved.groups {
            let d_b = GpuValues::from(matmul_f32(&low_rank.clone().transposed(), &d_sums));
            let d_low_rank = matmul_plus(&d_sums, &b.clone().transposed(), None, None);
            *low_rank = MatmulOperand::new(d_low_rank, *rank);
            let d_a = GpuValues::from(matmul_f32(&x.clone().transposed(), low_rank));

            for (index, ranks) in members {
                let update = &self.layer.updates[*index];
                let d_rows = d_b.view(ranks.start * outputs..ranks.end * outputs);
                let columns = [outputs, update.columns.start, update.columns.len()];
                saved.factor_gradients.extend([
                    take_columns(&d_a, [*rank, ranks.start, ranks.len()], 1.0),
                    take_columns(&d_rows, columns, update.scale),
                ]);
            }
        }
    }

    fn backward(
        &self,
        saved: GpuLoraState,
        d_sums: FlexTensor,
        needs_gradient: [bool; N],
    ) -> [Option<FlexTensor>; N] {
        let [rows, inputs, outputs] = self.sizes;
        std::array::from_fn(|input| {
            needs_gradient[input].then(|| match input.checked_sub(1) {
                None => {
                    let d_sums = MatmulOperand::new(to_gpu_values(self.gpu, &d_sums), outputs);
                    wrap_tensor(&[rows, inputs], self.input_gradient(&saved.groups, &d_sums))
                }
                Some(factor) => {
                    let gradient = saved.factor_gradients[factor].clone();
                    wrap_tensor(&[gradient.len()], gradient)
                }
            })
        })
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
