//! A dense layer on a GPU: cuBLASLt's products, with at most one kernel of ours before and after.

use burn::backend::flex::FlexTensor;
use cuda::{Argument, Buffer, Epilogue, Gpu, Grid};
use half::bf16;

use super::fp8::{self, Fp8Factors, Fp8Products, Magnitudes};
use super::memory::{Byproducts, find_byproducts, wrap_tensor_with};
use super::product::{MatmulOperand, matmul, matmul_onto, matmul_with};
use super::sums::column_sums;
use super::swiglu_output::{SwiGluOutput, SwiGluOutputSlot};
use super::{
    CheckCase, GpuValues, Kernels, PACK_LEN, PackedSources, packed, to_compute_values,
    to_f32_buffer, to_gpu_values, wrap_tensor,
};
use crate::fused::{FusedOp, from_vec};
use crate::linear::Activation;

pub(super) const SOURCE: PackedSources = packed!("linear.cu");

/// Rows per *strip*, the part of a matrix that one thread processes.
const STRIP_ROWS: usize = 4;
/// Strips whose sums are written out are longer, so that the sums add little traffic.
const SUMMED_STRIP_ROWS: usize = 32;
const THREADS: usize = 128;

#[derive(Clone, Debug)]
pub(crate) struct GpuLinear {
    pub gpu: Gpu,
    pub activation: Activation,
    /// Whether the weight holds `[outputs, inputs]`.
    pub is_transposed: bool,
    /// The rows, inputs and outputs.
    pub sizes: [usize; 3],
    /// Constants that the product adds to its result, which is then f32. There is no activation.
    pub residual: Option<Epilogue<f32>>,
}

#[derive(Clone, Debug)]
pub(crate) struct LinearState {
    products: Products,
    weight: FlexTensor,
    activation_input: Option<ActivationInput>,
    /// Per-strip sums of that gradient, if there is a bias.
    bias_partials: Option<Buffer>,
    weight_gradient_sum: Option<Buffer>,
}

/// The factors of the backward products, except for the weight. [`FusedOp::prepare_backward`] sets
/// the gradient of the forward product.
#[derive(Clone, Debug)]
enum Products {
    Plain { x: SavedInput, gradient: Option<MatmulOperand> },
    Fp8(Fp8Products),
}

/// The layer's input, which only the weight's gradient needs.
#[derive(Clone, Debug)]
enum SavedInput {
    Kept(MatmulOperand),
    Recomputed(SwiGluOutput),
}

/// The inputs of an activation, saved for the backward pass.
#[derive(Clone, Debug)]
pub(super) struct ActivationInput {
    /// The matmul result, before the bias and the activation.
    sums: GpuValues,
    bias: Option<Buffer>,
    activation: Activation,
    output_slot: Option<SwiGluOutputSlot>,
}

impl GpuLinear {
    /// Returns the weight as `[inputs, outputs]`. A converted copy is made again in each pass.
    /// Saving it for the backward pass would, with pipeline parallelism, hold one per microbatch.
    fn weight_operand(&self, weight: &FlexTensor) -> MatmulOperand {
        let [_, inputs, outputs] = self.sizes;
        let values = to_gpu_values(self.gpu, weight);
        match self.is_transposed {
            true => MatmulOperand::new(values, inputs).transposed(),
            false => MatmulOperand::new(values, outputs),
        }
    }

    /// Returns the forward product in FP8, plus its bias or the residual.
    fn fp8_sums(&self, factors: &Fp8Factors, bias: Option<GpuValues>) -> GpuValues {
        let [rows, _, outputs] = self.sizes;
        // For a result in f32, cuBLASLt would take the bias only in bf16.
        if let Some(residual @ Epilogue { bias: None, .. }) = self.residual.clone() {
            let out: Buffer = self.gpu.alloc_uninit(rows * outputs);
            factors.multiply(&out, residual);
            return out.into();
        }

        let out: Buffer<bf16> = self.gpu.alloc_uninit(rows * outputs);
        factors.multiply(&out, Epilogue { addend: None, bias: bias.map(GpuValues::into_bf16) });
        let sums = GpuValues::from(out);
        let Some(Epilogue { addend: Some(residual), bias }) = self.residual.clone() else {
            return sums;
        };
        let bias = bias.map(Buffer::into_aligned);
        add_branch(&residual.into_aligned(), &sums, &bias, [rows, outputs]).into()
    }

    fn input_gradient(&self, LinearState { products, weight, .. }: &LinearState) -> GpuValues {
        match products {
            Products::Plain { gradient, .. } => {
                let gradient = gradient.as_ref().expect("the pass has begun");
                matmul(gradient, &self.weight_operand(weight).transposed(), None, self.sizes[1])
            }
            Products::Fp8(products) => {
                products.input_gradient(to_gpu_values(self.gpu, weight), self.sizes)
            }
        }
    }

    /// Returns the weight's gradient, added to `sum`.
    fn weight_gradient(&self, products: &Products, sum: Option<Buffer>) -> Buffer {
        match products {
            Products::Plain { x, gradient } => {
                let gradient = gradient.as_ref().expect("the pass has begun");
                let x = &match x {
                    SavedInput::Kept(x) => x.clone(),
                    SavedInput::Recomputed(x) => MatmulOperand::new(x.values(), self.sizes[1]),
                };
                let [left, right] = if self.is_transposed { [gradient, x] } else { [x, gradient] };
                matmul_onto(&left.clone().transposed(), right, sum)
            }
            Products::Fp8(products) => products.weight_gradient(sum, self.sizes[1] * self.sizes[2]),
        }
    }
}

impl ActivationInput {
    /// Returns what the backward pass needs, which is nothing without an activation.
    pub(super) fn saved(
        sums: GpuValues,
        bias: Option<Buffer>,
        activation: Activation,
    ) -> Option<Self> {
        (activation != Activation::None).then_some(Self {
            sums,
            bias,
            activation,
            output_slot: None,
        })
    }
}

/// Launches a kernel of `linear.cu` with a thread for each strip of a matrix. The sizes are passed
/// after `arguments`.
fn launch_strips(kernels: Kernels, name: &str, shape: [usize; 2], arguments: &[&dyn Argument]) {
    launch_strips_of(STRIP_ROWS, kernels, name, shape, arguments);
}

fn launch_strips_of(
    strip_rows: usize,
    kernels: Kernels,
    name: &str,
    [rows, columns]: [usize; 2],
    arguments: &[&dyn Argument],
) {
    let grid = Grid::new(warp_count(strip_rows, kernels, [rows, columns]) * 32 / THREADS, THREADS);
    let sizes: [&dyn Argument; 3] = [&rows, &columns, &strip_rows];
    kernels.launch(name, grid, &[arguments, &sizes].concat());
}

/// Returns the warps of a launch. They fill whole blocks, and their [`Magnitudes`] whole packs.
fn warp_count(strip_rows: usize, kernels: Kernels, [rows, columns]: [usize; 2]) -> usize {
    let strips = rows.div_ceil(strip_rows) * (columns / kernels.pack_len);
    strips.div_ceil(32).next_multiple_of(PACK_LEN)
}

/// Returns `scale` times `columns` columns of a matrix with rows of `stride` values, from `first`.
/// Columns beyond its rows are 0.
pub(super) fn take_columns(
    matrix: &GpuValues,
    [stride, first, columns]: [usize; 3],
    scale: f32,
) -> GpuValues {
    let rows = matrix.len() / stride;
    let out = matrix.uninit_like(rows * columns);
    let kernels = matrix.kernels(&SOURCE, &[stride, first, columns]);
    launch_strips(
        kernels,
        "take_columns",
        [rows, columns],
        &[&out, matrix, &stride, &first, &scale],
    );
    out
}

/// Writes `scale` times `part` to `columns` columns of a matrix with rows of `stride` values, from
/// `first`.
pub(super) fn put_columns(
    matrix: &GpuValues,
    part: &GpuValues,
    [stride, first, columns]: [usize; 3],
    scale: f32,
) {
    let kernels = matrix.kernels(&SOURCE, &[stride, first, columns]);
    let shape = [part.len() / columns, columns];
    launch_strips(kernels, "put_columns", shape, &[matrix, part, &stride, &first, &scale]);
}

/// Computes `x + (branch + bias)` in f32.
pub(super) fn add_branch(
    x: &Buffer,
    branch: &GpuValues,
    bias: &Option<Buffer>,
    shape: [usize; 2],
) -> Buffer {
    let out = x.gpu().alloc_uninit(x.len());
    let kernels = branch.kernels(&SOURCE, &shape[1..]);
    launch_strips(kernels, "add_branch", shape, &[&out, x, branch, bias]);
    out
}

/// Computes `activation(sums + bias)`. Returns the same buffer if there is nothing to do.
pub(super) fn apply_activation(
    sums: &GpuValues,
    shape: [usize; 2],
    bias: &Option<Buffer>,
    activation: Activation,
) -> GpuValues {
    apply_activation_with_magnitudes(sums, shape, bias, activation, false).0
}

fn apply_activation_with_magnitudes(
    sums: &GpuValues,
    [rows, outputs]: [usize; 2],
    bias: &Option<Buffer>,
    activation: Activation,
    wants_magnitudes: bool,
) -> (GpuValues, Option<Magnitudes>) {
    assert!(bias.as_ref().is_none_or(|bias| bias.len() == outputs), "a bias for each output");
    let (name, columns) = match activation {
        Activation::None if bias.is_none() => return (sums.clone(), None),
        Activation::None => ("add_bias", outputs),
        Activation::Gelu => ("gelu", outputs),
        Activation::SwiGlu => ("swiglu", outputs / 2),
    };

    let out = sums.uninit_like(rows * columns);
    let kernels = sums.kernels(&SOURCE, &[columns]);
    let magnitudes: Option<Magnitudes> = wants_magnitudes
        .then(|| sums.gpu().alloc_uninit(warp_count(STRIP_ROWS, kernels, [rows, columns])));
    launch_strips(kernels, name, [rows, columns], &[&out, &magnitudes, sums, bias]);
    (out, magnitudes)
}

/// Backpropagates through [`apply_activation`] in at most one launch. `upstream` is in the GPU's
/// precision. Returns the gradient of the sums and, if there is a bias, partial sums of its
/// gradient for [`column_sums`].
pub(super) fn activation_backward(
    upstream: GpuValues,
    shape: [usize; 2],
    activation_input: Option<ActivationInput>,
    has_bias: bool,
) -> (GpuValues, Option<Buffer>) {
    let (gradient, _, bias_partials) =
        activation_backward_with_magnitudes(upstream, shape, activation_input, has_bias, false);
    (gradient, bias_partials)
}

fn activation_backward_with_magnitudes(
    upstream: GpuValues,
    [rows, outputs]: [usize; 2],
    activation_input: Option<ActivationInput>,
    has_bias: bool,
    wants_magnitudes: bool,
) -> (GpuValues, Option<Magnitudes>, Option<Buffer>) {
    let strip_rows = if has_bias { SUMMED_STRIP_ROWS } else { STRIP_ROWS };
    let bias_partials =
        has_bias.then(|| upstream.gpu().alloc_uninit(rows.div_ceil(strip_rows) * outputs));
    let columns = upstream.len() / rows;
    let kernels = upstream.kernels(&SOURCE, &[columns]);
    let launch = |name: &str, arguments: &[&dyn Argument]| {
        launch_strips_of(strip_rows, kernels, name, [rows, columns], arguments);
    };

    let Some(ActivationInput { sums, bias, activation, output_slot }) = activation_input else {
        if has_bias {
            launch("strip_sums", &[&bias_partials, &upstream]);
        }
        return (upstream, None, bias_partials);
    };
    let gradient = sums.uninit_like(sums.len());
    let magnitudes: Option<Magnitudes> = wants_magnitudes
        .then(|| sums.gpu().alloc_uninit(warp_count(strip_rows, kernels, [rows, columns])));
    if activation == Activation::Gelu {
        launch("gelu_backward", &[&gradient, &magnitudes, &bias_partials, &upstream, &sums, &bias]);
    } else {
        let out = output_slot.and_then(|slot| slot.allocate(&upstream));
        launch(
            "swiglu_backward",
            &[&gradient, &magnitudes, &bias_partials, &out, &upstream, &sums, &bias],
        );
    }
    (gradient, magnitudes, bias_partials)
}

/// The inputs are `x`, the weight and an optional bias.
impl<const N: usize> FusedOp<N> for GpuLinear {
    type Saved = LinearState;

    fn forward(
        &self,
        inputs: &[FlexTensor; N],
        save_for_backward: bool,
    ) -> (FlexTensor, LinearState) {
        let Self { gpu, activation, sizes: [rows, input_width, outputs], .. } = *self;
        let x = to_gpu_values(gpu, &inputs[0]);
        let weight = inputs[1].clone();
        // Without an activation, the product adds the bias.
        let (product_bias, activation_bias) = match (inputs.get(2), activation) {
            (bias, Activation::None) => (bias.map(|bias| to_gpu_values(gpu, bias)), None),
            (bias, _) => (None, bias.map(|bias| to_f32_buffer(gpu, bias))),
        };

        let widths = [input_width, outputs];
        let uses_fp8 = !self.is_transposed && fp8::applies_to(gpu, widths);
        let of_x = find_byproducts(&inputs[0]);
        let (sums, products) = if uses_fp8 {
            let factors = [x, to_gpu_values(gpu, &weight)];
            let (products, factors) =
                Fp8Products::new(factors, of_x.magnitudes, widths, save_for_backward);
            (self.fp8_sums(&factors, product_bias), Products::Fp8(products))
        } else {
            let x = MatmulOperand::new(x, input_width);
            let operand = self.weight_operand(&weight);
            let sums = if let Some(residual) = &self.residual {
                let out: Buffer = gpu.alloc_uninit(rows * outputs);
                matmul_with(&x, &operand, &out, residual.clone());
                out.into()
            } else {
                matmul(&x, &operand, product_bias, outputs)
            };
            let x = of_x.recomputed.map_or(SavedInput::Kept(x), SavedInput::Recomputed);
            (sums, Products::Plain { x, gradient: None })
        };

        let (out, magnitudes) = apply_activation_with_magnitudes(
            &sums,
            [rows, outputs],
            &activation_bias,
            activation,
            uses_fp8,
        );
        // GELU's output is kept: writing it again would be a larger share of the step.
        let recomputed = (save_for_backward && activation == Activation::SwiGlu)
            .then(|| SwiGluOutput::new(sums.clone(), [rows, outputs], activation_bias.clone()));
        let output_slot = recomputed.as_ref().map(SwiGluOutput::slot);
        let saved = LinearState {
            products,
            weight,
            activation_input: ActivationInput::saved(sums, activation_bias, activation)
                .map(|input| ActivationInput { output_slot, ..input }),
            bias_partials: None,
            weight_gradient_sum: None,
        };
        let byproducts = Byproducts { recomputed, magnitudes };
        (wrap_tensor_with(&[rows, out.len() / rows], out, byproducts), saved)
    }

    fn backward(
        &self,
        mut saved: LinearState,
        _: FlexTensor,
        needs_gradient: [bool; N],
    ) -> [Option<FlexTensor>; N] {
        let [rows, inputs, outputs] = self.sizes;
        std::array::from_fn(|input| {
            needs_gradient[input].then(|| match input {
                0 => wrap_tensor(&[rows, inputs], self.input_gradient(&saved)),
                1 => {
                    let sum = saved.weight_gradient_sum.take();
                    wrap_tensor(&[inputs * outputs], self.weight_gradient(&saved.products, sum))
                }
                _ => {
                    let bias_partials = saved.bias_partials.as_ref().expect("there is a bias");
                    wrap_tensor(&[outputs], column_sums(bias_partials, outputs))
                }
            })
        })
    }

    fn saved_weight(saved: &mut LinearState) -> Option<&mut FlexTensor> {
        Some(&mut saved.weight)
    }

    fn weight_gradient_sum(saved: &mut LinearState) -> Option<&mut Option<Buffer>> {
        Some(&mut saved.weight_gradient_sum)
    }

    fn prepare_backward(&mut self, saved: &mut LinearState, gradient: &mut FlexTensor) {
        let [rows, _, outputs] = self.sizes;
        // Release the incoming gradient and the residual. The engine postpones the weight's
        // gradient, and only the matmul operands should stay in memory until then.
        self.residual = None;
        let upstream = std::mem::replace(gradient, from_vec(Vec::new(), &[0]));
        let (gradient, magnitudes, bias_partials) = activation_backward_with_magnitudes(
            to_compute_values(self.gpu, &upstream),
            [rows, outputs],
            saved.activation_input.take(),
            // The third input, if present, is the bias.
            N == 3,
            matches!(saved.products, Products::Fp8(_)),
        );
        match &mut saved.products {
            Products::Plain { gradient: slot, .. } => {
                *slot = Some(MatmulOperand::new(gradient, outputs));
            }
            Products::Fp8(products) => products.set_gradient(gradient, magnitudes, outputs),
        }
        saved.bias_partials = bias_partials;
    }
}

pub(super) fn check_cases() -> Vec<CheckCase> {
    let mut all_cases = Vec::new();
    for [rows, inputs, outputs] in [[70, 13, 22], [133, 48, 144], [1, 9, 6]] {
        let mut cases = Vec::new();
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
        for (has_bias, bias) in [(true, "with"), (false, "without")] {
            let name = format!("linear, {sizes}, added to a residual, {bias} bias");
            let lengths = [rows * inputs, inputs * outputs, rows * outputs, outputs];
            cases.push(CheckCase::new(
                name,
                &lengths[..3 + usize::from(has_bias)],
                move |tensors| {
                    let x = tensors[0].clone().reshape([rows, inputs]);
                    let residual = tensors[2].clone().reshape([rows, outputs]);
                    let bias = tensors.get(3).cloned();
                    crate::add_linear(residual, x, tensors[1].clone(), bias, crate::Stack::SINGLE)
                },
            ));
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
        let uses_fp8 = inputs.is_multiple_of(16);
        all_cases.extend(cases.into_iter().map(|case| case.with_matmul().with_fp8(uses_fp8)));
    }
    all_cases
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::seeded_noise;

    #[test]
    fn magnitudes_have_the_largest_value_of_an_activation_and_of_its_gradient() {
        let gpu = cuda::testing::mock_gpu();
        let noise = |len: usize| {
            let values = GpuValues::from(gpu.upload(&seeded_noise(&len.to_string(), len)));
            GpuValues::from(values.into_bf16())
        };
        let largest =
            |values: GpuValues| values.read().into_iter().map(|value| value.abs().to_bits()).max();

        let shape @ [rows, outputs] = [133, 144];
        for activation in [Activation::Gelu, Activation::SwiGlu] {
            let sums = noise(rows * outputs);
            let (out, magnitudes) =
                apply_activation_with_magnitudes(&sums, shape, &None, activation, true);
            let upstream = noise(out.len());
            assert_eq!(largest(magnitudes.unwrap().into()), largest(out), "{activation:?}");

            let input = ActivationInput::saved(sums, None, activation);
            let (gradient, magnitudes, _) =
                activation_backward_with_magnitudes(upstream, shape, input, true, true);
            assert_eq!(largest(magnitudes.unwrap().into()), largest(gradient), "{activation:?}");
        }
    }
}
