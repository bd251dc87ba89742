//! A dense layer with its bias and activation in one operation.

use burn::backend::flex::FlexTensor;
use burn::tensor::Tensor;
use rayon::prelude::*;

use crate::fused::{FusedOp, Input, apply, from_values, input, values, values_mut};
use crate::gpu;
use crate::matmul::{Matrix, product, rounds_factors};
use crate::parallel::{by_rows, column_sums, rows_per_part, unwritten};
use crate::row::{self, few_rows_product};
use crate::vector::{add_rows, exp};
use crate::vectorized;

/// What follows the matrix product. Kernels know the variants by their numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Activation {
    /// Nothing.
    None,
    /// GELU in its tanh form (Hendrycks and Gimpel 2016), as GPT-2.
    Gelu,
    /// SwiGLU (Shazeer 2020): the first half of the columns, through SiLU, times the second half.
    SwiGlu,
}

/// `activation(x · weight + bias)`: `x` is `[rows, inputs]`, `weight` holds `[inputs, outputs]` flat,
/// `bias` is `[outputs]`, the result `[rows, outputs]`.
pub fn linear(
    x: Tensor<2>,
    weight: Tensor<1>,
    bias: Option<Tensor<1>>,
    activation: Activation,
) -> Tensor<2> {
    let (op, sizes) = (Linear { activation, transposed: false }, (x.dims(), weight.dims()[0]));
    match bias {
        None => op.run(sizes, [input(x), input(weight)]),
        Some(bias) => op.run(sizes, [input(x), input(weight), input(bias)]),
    }
}

/// `x · weightᵀ`: `weight` holds `[outputs, inputs]` flat, as an embedding table does.
pub fn linear_transposed(x: Tensor<2>, weight: Tensor<1>) -> Tensor<2> {
    let op = Linear { activation: Activation::None, transposed: true };
    op.run((x.dims(), weight.dims()[0]), [input(x), input(weight)])
}

#[derive(Clone, Debug)]
struct Linear {
    activation: Activation,
    /// Whether the weight holds `[outputs, inputs]`.
    transposed: bool,
}

#[derive(Clone, Debug)]
struct Saved {
    x: FlexTensor,
    weight: FlexTensor,
    /// The slopes of the activation, when there is one.
    slopes: Option<FlexTensor>,
}

/// 2·sqrt(2/π): GELU's tanh form is x · sigmoid(SLOPE · (x + CUBE · x³)).
pub const SLOPE: f32 = 1.595_769;
/// The factor of x³ in GELU's tanh form.
pub const CUBE: f32 = 0.044_715;

/// Writes sigmoid(`argument(x)`) for each x of `row` to `out`. Simple loops are faster than one that does everything,
/// because the processor overlaps more of their iterations.
#[inline(always)]
fn sigmoids(out: &mut [f32], row: &[f32], argument: impl Fn(f32) -> f32) {
    for (y, x) in out.iter_mut().zip(row) {
        *y = -argument(*x);
    }
    for y in out {
        *y = 1.0 / (1.0 + exp(*y));
    }
}

/// One element of SwiGLU, and its slopes for both arguments. `s` is the sigmoid of the gate.
#[inline(always)]
fn gated(gate: f32, x: f32, s: f32) -> [f32; 3] {
    [gate * s * x, x * s * (1.0 + gate * (1.0 - s)), gate * s]
}

/// One element of GELU, and its slope. `s` is the sigmoid in its formula.
#[inline(always)]
fn gelu(x: f32, s: f32) -> [f32; 2] {
    [x * s, s + x * s * (1.0 - s) * SLOPE * (1.0 + 3.0 * CUBE * x * x)]
}

impl Activation {
    /// The outputs for sums of this shape. If it is to `keep` them, also the slopes.
    pub(crate) fn apply(
        self,
        mut sums: Vec<f32>,
        shape: [usize; 2],
        keep: bool,
    ) -> (FlexTensor, Option<FlexTensor>) {
        if self == Self::None {
            return (from_values(sums, &shape), None);
        }
        let out = self.forward(&mut sums, shape[1]);
        let width = out.len() / shape[0];
        (from_values(out, &[shape[0], width]), keep.then(|| from_values(sums, &shape)))
    }

    /// Returns the outputs for rows of `width` inputs. Replaces each input by its slope, for the backward pass.
    fn forward(self, rows: &mut [f32], width: usize) -> Vec<f32> {
        let columns = if self == Self::SwiGlu { width / 2 } else { width };
        let mut out = unwritten(rows.len() / width * columns);
        let rows = out.par_chunks_mut(columns).zip(rows.par_chunks_mut(width));
        rows.with_min_len(rows_per_part(width)).for_each(|(out, row)| {
            vectorized!(if self == Self::SwiGlu {
                let (gates, row) = row.split_at_mut(columns);
                sigmoids(out, gates, |gate| gate);
                for ((y, gate), x) in out.iter_mut().zip(gates).zip(row) {
                    [*y, *gate, *x] = gated(*gate, *x, *y);
                }
            } else {
                sigmoids(out, row, |x| SLOPE * (x + CUBE * x * x * x));
                for (y, x) in out.iter_mut().zip(row) {
                    [*y, *x] = gelu(*x, *y);
                }
            });
        });
        out
    }
}

impl Linear {
    /// `sizes` are the shape of `x` and the length of the weight.
    fn run<const N: usize>(self, sizes: ([usize; 2], usize), inputs: [Input; N]) -> Tensor<2> {
        let Self { activation, transposed } = self;
        match inputs.iter().find_map(Input::gpu) {
            Some(gpu) => {
                apply(gpu::linear::Linear::new(gpu, sizes, activation, transposed), inputs)
            }
            None => apply(self, inputs),
        }
    }

    /// The weight as `[inputs, outputs]`.
    fn matrix<'a>(&self, weight: &'a FlexTensor, inputs: usize) -> Matrix<'a> {
        let weight = values(weight);
        match self.transposed {
            true => Matrix::dense(weight, inputs).transposed(),
            false => Matrix::dense(weight, weight.len() / inputs),
        }
    }
}

/// With or without a bias.
impl<const N: usize> FusedOp<N> for Linear {
    type Saved = Saved;

    fn forward(&self, inputs: &[FlexTensor; N], keep: bool) -> (FlexTensor, Saved) {
        let (x, weight, bias) = (&inputs[0], &inputs[1], inputs.get(2).map(values));
        let (rows, inputs) = (x.layout().shape()[0], x.layout().shape()[1]);
        let outputs = values(weight).len() / inputs;
        let mut out;
        if rows <= row::ROWS && !rounds_factors() {
            out = few_rows_product(values(x), inputs, values(weight), self.transposed);
            if let Some(bias) = bias {
                out.chunks_exact_mut(outputs).for_each(|row| add_rows(row, bias));
            }
        } else {
            let (x, weight) = (Matrix::dense(values(x), inputs), self.matrix(weight, inputs));
            out = product(&x, &weight, bias);
        }
        let (out, slopes) = self.activation.apply(out, [rows, outputs], keep);
        (out, Saved { x: x.clone(), weight: weight.clone(), slopes })
    }

    fn backward(
        &self,
        saved: Saved,
        gradient: FlexTensor,
        wanted: [bool; N],
    ) -> [Option<FlexTensor>; N] {
        let [rows, inputs] = [0, 1].map(|i| saved.x.layout().shape()[i]);
        let outputs = gradient.layout().shape()[1];
        let gradient = Matrix::dense(values(&gradient), outputs);
        let x = Matrix::dense(values(&saved.x), inputs);
        std::array::from_fn(|input| {
            wanted[input].then(|| match input {
                0 => {
                    let weight = self.matrix(&saved.weight, inputs).transposed();
                    from_values(product(&gradient, &weight, None), &[rows, inputs])
                }
                1 => {
                    let product = match self.transposed {
                        true => product(&gradient.clone().transposed(), &x, None),
                        false => product(&x.clone().transposed(), &gradient, None),
                    };
                    from_values(product, &[inputs * outputs])
                }
                _ => from_values(column_sums(gradient.values(), outputs), &[outputs]),
            })
        })
    }

    fn matrix(saved: &mut Saved) -> Option<&mut FlexTensor> {
        Some(&mut saved.weight)
    }

    fn begin(&self, saved: &mut Saved, gradient: &mut FlexTensor) {
        before_activation(saved.slopes.take(), gradient);
    }
}

/// Turns the gradient of an activation with these slopes into that of its inputs.
pub(crate) fn before_activation(slopes: Option<FlexTensor>, gradient: &mut FlexTensor) {
    let Some(mut slopes) = slopes else { return };
    let (width, columns) = (slopes.layout().shape()[1], gradient.layout().shape()[1]);
    by_rows(values_mut(&mut slopes), width, |first, slopes| {
        let upstream = values(gradient)[first * columns..].chunks_exact(columns);
        vectorized!(for (row, upstream) in slopes.chunks_exact_mut(width).zip(upstream) {
            // SwiGLU has two inputs for each output.
            for part in row.chunks_exact_mut(columns) {
                part.iter_mut().zip(upstream).for_each(|(slope, d)| *slope *= d);
            }
        });
    });
    *gradient = slopes;
}
