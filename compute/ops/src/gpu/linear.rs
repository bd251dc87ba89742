//! A dense layer on a GPU: cuBLAS matmuls, with one custom kernel before and after.

use burn::backend::flex::FlexTensor;
use cuda::{Buffer, Gpu, Grid, Precision};
use half::bf16;

use super::product::{MatmulOperand, matmul, matmul_f32, matmul_into};
use super::sums::column_sums;
use super::{
    CheckCase, GpuValues, TypedSources, computes_in_bf16, or_null, to_compute_values,
    to_f32_buffer, to_gpu_values, typed, wrap_tensor,
};
use crate::fused::{FusedOp, from_vec};
use crate::linear::Activation;

pub(super) const SOURCE: TypedSources = typed!("linear.cu");

/// Rows per *strip*, the part of a column that one thread processes. Must match `linear.cu`.
const STRIP_ROWS: usize = 32;
/// Tensor cores are several times slower unless every matrix's row length is a multiple of this.
const TENSOR_CORE_ALIGNMENT: usize = 8;

#[derive(Clone, Debug)]
pub(crate) struct GpuLinear {
    gpu: Gpu,
    activation: Activation,
    /// Whether the weight holds `[outputs, inputs]`.
    is_transposed: bool,
    rows: usize,
    inputs: usize,
    outputs: usize,
    /// Columns of the product: `outputs` plus zero padding, since a vocabulary can have any size.
    stride: usize,
}

#[derive(Clone, Debug)]
pub(crate) struct LinearState {
    x: MatmulOperand,
    weight: FlexTensor,
    activation_input: Option<ActivationInput>,
    /// The gradient of the matmul result, set by [`FusedOp::prepare_backward`].
    gradient: Option<MatmulOperand>,
    /// Per-strip sums of that gradient, if there is a bias.
    bias_partials: Option<Buffer>,
}

/// The inputs of an activation, saved for the backward pass.
#[derive(Clone, Debug)]
pub(super) struct ActivationInput {
    /// The matmul result, before the bias and the activation.
    pub sums: GpuValues,
    pub bias: Option<Buffer>,
    pub activation: Activation,
}

impl GpuLinear {
    /// Creates the operation from the input's shape and the weight's element count.
    pub(crate) fn new(
        gpu: Gpu,
        [rows, inputs]: [usize; 2],
        weight_len: usize,
        activation: Activation,
        is_transposed: bool,
    ) -> Self {
        let outputs = weight_len / inputs;
        let stride = match gpu.precision() {
            Precision::F32 => outputs,
            _ => outputs.next_multiple_of(TENSOR_CORE_ALIGNMENT),
        };
        Self { gpu, activation, is_transposed, rows, inputs, outputs, stride }
    }

    /// Returns the weight as `[inputs, stride]`. A converted or padded copy is made again in each
    /// pass. Saving it for the backward pass would, with pipeline parallelism, hold one copy per
    /// microbatch.
    fn weight_operand(&self, weight: &FlexTensor) -> MatmulOperand {
        let shape = |outputs| {
            if self.is_transposed { [outputs, self.inputs] } else { [self.inputs, outputs] }
        };
        let [rows, columns] = shape(self.outputs);
        let [height, stride] = shape(self.stride);

        let mut values = to_compute_values(self.gpu, weight);
        if self.stride != self.outputs {
            let destination = values.uninit_like(height * stride);
            let grid = strip_grid([height, stride]);
            destination.launch(
                &SOURCE,
                "pad",
                grid,
                &[&destination, &values, &rows, &columns, &height, &stride],
            );
            values = destination;
        }

        let operand = MatmulOperand::new(values, stride);
        if self.is_transposed { operand.transposed() } else { operand }
    }

    fn weight_gradient(&self, x: &MatmulOperand, gradient: &MatmulOperand) -> GpuValues {
        if self.is_transposed {
            let padded_gradient = matmul_f32(&gradient.clone().transposed(), x);
            return padded_gradient.view(0..self.outputs * self.inputs).into();
        }
        let padded_gradient = matmul_f32(&x.clone().transposed(), gradient).into();
        // With no bias and no activation, this call only removes the padding columns.
        apply_activation(&padded_gradient, [self.inputs, self.outputs], &None, Activation::None)
    }
}

fn strip_count([rows, columns]: [usize; 2]) -> usize {
    rows.div_ceil(STRIP_ROWS) * columns
}

/// Returns a grid with one thread per strip of a matrix.
pub(super) fn strip_grid(shape: [usize; 2]) -> Grid {
    Grid::new(strip_count(shape).div_ceil(128), 128)
}

/// Computes `activation(sums + bias)` for the first `outputs` columns of `sums`. Returns the same
/// buffer if there is nothing to do.
pub(super) fn apply_activation(
    sums: &GpuValues,
    [rows, outputs]: [usize; 2],
    bias: &Option<Buffer>,
    activation: Activation,
) -> GpuValues {
    let stride = sums.len() / rows;
    assert!(bias.as_ref().is_none_or(|bias| bias.len() == outputs), "a bias for each output");
    if bias.is_none() && activation == Activation::None && stride == outputs {
        return sums.clone();
    }

    let columns = if activation == Activation::SwiGlu { outputs / 2 } else { outputs };
    let out = sums.uninit_like(rows * columns);
    let grid = strip_grid([rows, columns]);
    let activation = activation as i32;
    out.launch(
        &SOURCE,
        "activate",
        grid,
        &[&out, sums, bias, &rows, &columns, &stride, &activation],
    );
    out
}

/// Backpropagates through [`apply_activation`] in at most one launch. Returns the gradient of the
/// `[rows, stride]` sums in the GPU's precision and, if there is a bias, partial sums of its
/// gradient for [`column_sums`].
pub(super) fn activation_backward(
    upstream: GpuValues,
    [rows, outputs, stride]: [usize; 3],
    activation_input: Option<ActivationInput>,
    has_bias: bool,
) -> (GpuValues, Option<Buffer>) {
    let gpu = upstream.gpu();
    // Without an activation, the kernel can read an f32 gradient directly, which saves converting
    // it.
    let (upstream_f32, upstream) = match upstream {
        GpuValues::F32(upstream_f32) if computes_in_bf16(gpu) && activation_input.is_none() => {
            (Some(upstream_f32), None)
        }
        other => (None, Some(other.into_compute_precision())),
    };

    let passthrough = upstream.clone().filter(|_| activation_input.is_none() && stride == outputs);
    let destination = passthrough.is_none().then(|| GpuValues::uninit(gpu, rows * stride));
    let bias_partials = has_bias.then(|| gpu.alloc_uninit(strip_count([rows, stride])));

    if destination.is_some() || has_bias {
        let activation = activation_input.as_ref().map_or(0, |input| input.activation as i32);
        let (sums, bias) = activation_input.map(|input| (input.sums, input.bias)).unzip();
        let source = &SOURCE[usize::from(computes_in_bf16(gpu))];
        let bias = bias.flatten();
        #[rustfmt::skip]
        gpu.launch(source, "product_gradient", strip_grid([rows, stride]), &[
            or_null(&destination), &bias_partials, &upstream_f32, or_null(&upstream), or_null(&sums), &bias, &rows, &outputs, &stride, &activation,
        ]);
    }

    (destination.or(passthrough).expect("a copy, or the original"), bias_partials)
}

/// The inputs are `x`, the weight and an optional bias.
impl<const N: usize> FusedOp<N> for GpuLinear {
    type Saved = LinearState;

    fn forward(
        &self,
        inputs: &[FlexTensor; N],
        _save_for_backward: bool,
    ) -> (FlexTensor, LinearState) {
        let Self { gpu, activation, rows, outputs, .. } = *self;
        let x = MatmulOperand::new(to_gpu_values(gpu, &inputs[0]), self.inputs);
        let weight = inputs[1].clone();
        let mut bias = inputs.get(2).map(|bias| to_f32_buffer(gpu, bias));
        let operand = self.weight_operand(&weight);

        // A small bias would be lost if added to a sum already rounded to bf16, so accumulate the
        // product onto the bias instead.
        let preload_bias =
            computes_in_bf16(gpu) && activation == Activation::None && self.stride == outputs;
        let sums = match bias.take_if(|_| preload_bias) {
            None => matmul(&x, &operand),
            Some(bias) => {
                assert_eq!(bias.len(), outputs, "a bias for each output");
                let sums = gpu.alloc_uninit::<bf16>(rows * outputs);
                let grid = strip_grid([rows, outputs]);
                // `SOURCE[1]` is the bf16 version. `true` below adds the product to `sums`.
                gpu.launch(&SOURCE[1], "repeat_bias", grid, &[&sums, &bias, &rows, &outputs]);
                matmul_into(&x, &operand, &sums, true);
                sums.into()
            }
        };

        let out = apply_activation(&sums, [rows, outputs], &bias, activation);
        let activation_input =
            (activation != Activation::None).then_some(ActivationInput { sums, bias, activation });
        let saved =
            LinearState { x, weight, activation_input, gradient: None, bias_partials: None };
        (wrap_tensor(&[rows, out.len() / rows], out), saved)
    }

    fn backward(
        &self,
        saved: LinearState,
        _: FlexTensor,
        needs_gradient: [bool; N],
    ) -> [Option<FlexTensor>; N] {
        let Self { rows, inputs, outputs, stride, .. } = *self;
        let gradient = saved.gradient.as_ref().expect("the pass has begun");
        std::array::from_fn(|input| {
            needs_gradient[input].then(|| match input {
                0 => {
                    let weight = self.weight_operand(&saved.weight).transposed();
                    wrap_tensor(&[rows, inputs], matmul(gradient, &weight))
                }
                1 => wrap_tensor(&[inputs * outputs], self.weight_gradient(&saved.x, gradient)),
                _ => {
                    let bias_partials = saved.bias_partials.as_ref().expect("there is a bias");
                    wrap_tensor(&[outputs], column_sums(bias_partials, stride).view(0..outputs))
                }
            })
        })
    }

    fn saved_weight(saved: &mut LinearState) -> Option<&mut FlexTensor> {
        Some(&mut saved.weight)
    }

    fn prepare_backward(&self, saved: &mut LinearState, gradient: &mut FlexTensor) {
        let Self { gpu, rows, outputs, stride, .. } = *self;
        // Release the incoming gradient. The engine may postpone computing the weight's gradient,
        // and only the matmul operand built below should stay in memory until then.
        let upstream = to_gpu_values(gpu, &std::mem::replace(gradient, from_vec(Vec::new(), &[0])));
        let (gradient, bias_partials) = activation_backward(
            upstream,
            [rows, outputs, stride],
            saved.activation_input.take(),
            // The third input, if present, is the bias.
            N == 3,
        );
        saved.gradient = Some(MatmulOperand::new(gradient, stride));
        saved.bias_partials = bias_partials;
    }
}

pub(super) fn check_cases() -> Vec<CheckCase> {
    let mut cases = Vec::new();
    for [rows, inputs, outputs] in [[70, 13, 22], [33, 40, 144], [1, 9, 6]] {
        let sizes = format!("{rows} × {inputs} × {outputs}");
        let lengths = [rows * inputs, inputs * outputs, outputs];
        for activation in [Activation::None, Activation::Gelu, Activation::SwiGlu] {
            for (lengths, bias) in [(&lengths[..], "with"), (&lengths[..2], "without")] {
                let name = format!("linear, {sizes}, activation {activation:?}, {bias} bias");
                cases.push(CheckCase::new(name, lengths, move |tensors| {
                    let x = tensors[0].clone().reshape([rows, inputs]);
                    crate::linear(
                        x,
                        tensors[1].clone(),
                        tensors.get(2).cloned(),
                        activation,
                        crate::Stack::SINGLE,
                    )
                }));
            }
        }
        cases.push(CheckCase::new(
            format!("linear, {sizes}, transposed"),
            &lengths[..2],
            move |tensors| {
                crate::linear_transposed(
                    tensors[0].clone().reshape([rows, inputs]),
                    tensors[1].clone(),
                )
            },
        ));
    }

    cases.into_iter().map(CheckCase::with_matmul).collect()
}
