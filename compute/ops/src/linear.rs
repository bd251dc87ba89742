//! A dense layer with its bias and activation in one operation.

use burn::backend::flex::FlexTensor;
use burn::tensor::Tensor;
use rayon::prelude::*;

use crate::fused::{FusedOp, OpInput, apply_op, as_mut_slice, as_slice, from_vec, op_input};
use crate::gpu;
use crate::matmul::{Matrix, is_bf16_enabled, product, stacked_product};
use crate::parallel::{column_sums, map_row_chunks, rows_per_chunk, uninitialized_vec};
use crate::row::{self, multiply_few_rows};
use crate::stack::Stack;
use crate::vector::{add_rows, exp};
use crate::vectorized;

/// The activation applied after the matmul. GPU kernels rely on the discriminant values.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Activation {
    /// No activation.
    None,
    /// The tanh approximation of GELU (Hendrycks and Gimpel 2016), as used by GPT-2.
    Gelu,
    /// SwiGLU (Shazeer 2020): SiLU of the first half of the columns, multiplied by the second half.
    SwiGlu,
}

/// Computes `activation(x · weight + bias)`. `x` is `[rows, inputs]`, `weight` is a flattened
/// `[inputs, outputs]`, and `bias` is `[outputs]`. The result is `[rows, outputs]`, or half as wide
/// for SwiGLU.
pub fn linear(
    x: Tensor<2>,
    weight: Tensor<1>,
    bias: Option<Tensor<1>>,
    activation: Activation,
    stack: Stack,
) -> Tensor<2> {
    let op = Linear { activation, is_transposed: false, stack };
    let input_shape = x.dims();
    let weight_len = weight.dims()[0];
    match bias {
        None => op.run(input_shape, weight_len, [op_input(x), op_input(weight)]),
        Some(bias) => {
            op.run(input_shape, weight_len, [op_input(x), op_input(weight), op_input(bias)])
        }
    }
}

/// Computes `x · weightᵀ`, where `weight` is a flattened `[outputs, inputs]`, like an embedding
/// table.
pub fn linear_transposed(x: Tensor<2>, weight: Tensor<1>) -> Tensor<2> {
    let op = Linear { activation: Activation::None, is_transposed: true, stack: Stack::SINGLE };
    op.run(x.dims(), weight.dims()[0], [op_input(x), op_input(weight)])
}

#[derive(Clone, Debug)]
struct Linear {
    activation: Activation,
    /// Whether the weight holds `[outputs, inputs]`.
    is_transposed: bool,
    stack: Stack,
}

#[derive(Clone, Debug)]
struct LinearState {
    x: FlexTensor,
    weight: FlexTensor,
    /// The activation's derivatives, if there is an activation.
    derivatives: Option<FlexTensor>,
}

/// 2·sqrt(2/π): GELU's tanh form is x · sigmoid(SLOPE · (x + CUBE · x³)).
pub const SLOPE: f32 = 1.595_769;
/// The factor of x³ in GELU's tanh form.
pub const CUBE: f32 = 0.044_715;

/// Writes sigmoid(`argument(x)`) to `out` for each `x` in `row`. Two simple loops are faster than a
/// fused one, because the CPU can overlap more iterations.
#[inline(always)]
fn compute_sigmoids(out: &mut [f32], row: &[f32], argument: impl Fn(f32) -> f32) {
    for (y, x) in out.iter_mut().zip(row) {
        *y = -argument(*x);
    }
    for y in out {
        *y = 1.0 / (1.0 + exp(*y));
    }
}

/// Returns SwiGLU's value and its derivatives with respect to `gate` and `x`, given the gate's
/// sigmoid.
#[inline(always)]
fn swiglu(gate: f32, x: f32, sigmoid: f32) -> [f32; 3] {
    [gate * sigmoid * x, x * sigmoid * (1.0 + gate * (1.0 - sigmoid)), gate * sigmoid]
}

/// Returns GELU's value and derivative, given the sigmoid term of its formula.
#[inline(always)]
fn gelu(x: f32, sigmoid: f32) -> [f32; 2] {
    [x * sigmoid, sigmoid + x * sigmoid * (1.0 - sigmoid) * SLOPE * (1.0 + 3.0 * CUBE * x * x)]
}

impl Activation {
    /// Applies the activation to `sums`, the matmul result. Also returns the derivatives if
    /// `save_for_backward` is set.
    pub(crate) fn apply(
        self,
        mut sums: Vec<f32>,
        shape: [usize; 2],
        save_for_backward: bool,
    ) -> (FlexTensor, Option<FlexTensor>) {
        if self == Self::None {
            return (from_vec(sums, &shape), None);
        }

        let out = self.forward(&mut sums, shape[1]);
        let width = out.len() / shape[0];
        (from_vec(out, &[shape[0], width]), save_for_backward.then(|| from_vec(sums, &shape)))
    }

    /// Returns the outputs for rows of `width` inputs, and overwrites each input with its
    /// derivative for the backward pass.
    fn forward(self, rows: &mut [f32], width: usize) -> Vec<f32> {
        let columns = if self == Self::SwiGlu { width / 2 } else { width };
        let mut out = uninitialized_vec(rows.len() / width * columns);

        let rows = out.par_chunks_mut(columns).zip(rows.par_chunks_mut(width));
        rows.with_min_len(rows_per_chunk(width)).for_each(|(out, row)| {
            vectorized!(if self == Self::SwiGlu {
                let (gates, row) = row.split_at_mut(columns);
                compute_sigmoids(out, gates, |gate| gate);
                for ((y, gate), x) in out.iter_mut().zip(gates).zip(row) {
                    [*y, *gate, *x] = swiglu(*gate, *x, *y);
                }
            } else {
                compute_sigmoids(out, row, |x| SLOPE * (x + CUBE * x * x * x));
                for (y, x) in out.iter_mut().zip(row) {
                    [*y, *x] = gelu(*x, *y);
                }
            });
        });
        out
    }
}

impl Linear {
    /// Runs the layer on the inputs' device.
    fn run<const N: usize>(
        self,
        input_shape: [usize; 2],
        weight_len: usize,
        inputs: [OpInput; N],
    ) -> Tensor<2> {
        let Self { activation, is_transposed, .. } = self;
        match inputs.iter().find_map(OpInput::gpu) {
            Some(gpu) => {
                let [rows, input_width] = input_shape;
                let sizes = [rows, input_width, weight_len / input_width];
                let op = gpu::linear::GpuLinear {
                    gpu,
                    activation,
                    is_transposed,
                    sizes,
                    residual: None,
                };
                apply_op(op, inputs)
            }
            None => apply_op(self, inputs),
        }
    }

    /// Returns the weight as `[inputs, outputs]`.
    fn weight_matrix<'a>(&self, weight: &'a FlexTensor, input_width: usize) -> Matrix<'a> {
        let weight = as_slice(weight);
        match self.is_transposed {
            true => Matrix::dense(weight, input_width).transposed(),
            false => Matrix::dense(weight, weight.len() / input_width),
        }
    }
}

/// The inputs are `x`, the weight and an optional bias.
impl<const N: usize> FusedOp<N> for Linear {
    type Saved = LinearState;

    fn forward(
        &self,
        inputs: &[FlexTensor; N],
        save_for_backward: bool,
    ) -> (FlexTensor, LinearState) {
        let x = &inputs[0];
        let weight = &inputs[1];
        let bias = inputs.get(2).map(as_slice);
        let rows = x.layout().shape()[0];
        let input_width = x.layout().shape()[1];
        let output_width = as_slice(weight).len() / input_width;

        let mut out;
        // A microbatch uses the same kernel whether or not it is stacked.
        if self.stack.part_len(rows) <= row::MAX_ROWS && !is_bf16_enabled() {
            let multiply =
                |x| multiply_few_rows(x, input_width, as_slice(weight), self.is_transposed);
            let row_groups = as_slice(x).chunks(row::MAX_ROWS * input_width);
            out = row_groups.map(multiply).collect::<Vec<_>>().concat();
            if let Some(bias) = bias {
                out.chunks_exact_mut(output_width).for_each(|row| add_rows(row, bias));
            }
        } else {
            let x = Matrix::dense(as_slice(x), input_width);
            let weight = self.weight_matrix(weight, input_width);
            out = product(&x, &weight, bias);
        }

        let (out, derivatives) =
            self.activation.apply(out, [rows, output_width], save_for_backward);
        (out, LinearState { x: x.clone(), weight: weight.clone(), derivatives })
    }

    fn backward(
        &self,
        saved: LinearState,
        gradient: FlexTensor,
        needs_gradient: [bool; N],
    ) -> [Option<FlexTensor>; N] {
        let [rows, input_width] = [0, 1].map(|i| saved.x.layout().shape()[i]);
        let output_width = gradient.layout().shape()[1];
        let gradient = Matrix::dense(as_slice(&gradient), output_width);
        let x = Matrix::dense(as_slice(&saved.x), input_width);

        std::array::from_fn(|input| {
            needs_gradient[input].then(|| match input {
                0 => {
                    let weight = self.weight_matrix(&saved.weight, input_width).transposed();
                    from_vec(product(&gradient, &weight, None), &[rows, input_width])
                }
                1 => {
                    let product = match self.is_transposed {
                        true => stacked_product(&gradient.clone().transposed(), &x, self.stack),
                        false => stacked_product(&x.clone().transposed(), &gradient, self.stack),
                    };
                    from_vec(product, &[input_width * output_width])
                }
                _ => {
                    let sums = self.stack.sum(|microbatch| {
                        column_sums(self.stack.part(microbatch, gradient.values()), output_width)
                    });
                    from_vec(sums, &[output_width])
                }
            })
        })
    }

    fn saved_weight(saved: &mut LinearState) -> Option<&mut FlexTensor> {
        Some(&mut saved.weight)
    }

    fn prepare_backward(&mut self, saved: &mut LinearState, gradient: &mut FlexTensor) {
        activation_backward(saved.derivatives.take(), gradient);
    }
}

/// Converts the gradient of an activation's output to that of its input, using the saved
/// derivatives.
pub(crate) fn activation_backward(derivatives: Option<FlexTensor>, gradient: &mut FlexTensor) {
    let Some(mut derivatives) = derivatives else { return };
    let width = derivatives.layout().shape()[1];
    let columns = gradient.layout().shape()[1];

    map_row_chunks(as_mut_slice(&mut derivatives), width, |first_row, derivatives| {
        let upstream = as_slice(gradient)[first_row * columns..].chunks_exact(columns);
        vectorized!(for (row, upstream) in derivatives.chunks_exact_mut(width).zip(upstream) {
            // SwiGLU has two inputs for each output.
            for part in row.chunks_exact_mut(columns) {
                part.iter_mut().zip(upstream).for_each(|(derivative, d)| *derivative *= d);
            }
        });
    });
    *gradient = derivatives;
}
