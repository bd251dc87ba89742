//! A dense layer: products by cuBLAS, and one kernel before and after them.

use burn::backend::flex::FlexTensor;
use cuda::{Argument, Buffer, Gpu, Precision, Source};

use super::product::{Cast, Factor, by_strips, product, strips};
use super::sums::column_sums;
use super::{Case, buffer, tensor};
use crate::fused::{FusedOp, from_values};
use crate::linear::Activation;

pub(super) const SOURCE: Source = cuda::source!("linear.cu");

/// Tensor cores are several times slower unless the rows of all matrices are multiples of so many elements.
const TENSOR_CORES: usize = 8;

#[derive(Clone, Debug)]
pub(crate) struct Linear {
    gpu: Gpu,
    activation: Activation,
    /// Whether the weight holds `[outputs, inputs]`.
    transposed: bool,
    rows: usize,
    inputs: usize,
    outputs: usize,
    /// Columns of the product: the outputs, then zeros. A vocabulary can have any size.
    stride: usize,
}

#[derive(Clone, Debug)]
pub(crate) struct Saved {
    x: Factor,
    weight: FlexTensor,
    /// The product and the bias, if an activation follows them.
    activated: Option<(Buffer, Option<Buffer>)>,
    /// From [`FusedOp::begin`] on: the gradient of the product.
    gradient: Option<Factor>,
    /// The sums of its strips, if there is a bias.
    parts: Option<Buffer>,
    /// The weight, cast again: otherwise each microbatch in a pipeline would keep a copy.
    factor: Option<Factor>,
}

impl Linear {
    /// For an input of this shape, and a weight of so many elements.
    pub(crate) fn new(
        gpu: Gpu,
        ([rows, inputs], weights): ([usize; 2], usize),
        activation: Activation,
        transposed: bool,
    ) -> Self {
        let outputs = weights / inputs;
        let stride = match gpu.precision() {
            Precision::F32 => outputs,
            _ => outputs.next_multiple_of(TENSOR_CORES),
        };
        Self { gpu, activation, transposed, rows, inputs, outputs, stride }
    }

    fn cast(&self, weight: &FlexTensor) -> Cast {
        let shape =
            |outputs| if self.transposed { [outputs, self.inputs] } else { [self.inputs, outputs] };
        Cast::padded(buffer(self.gpu, weight), shape(self.outputs), shape(self.stride))
    }

    /// The weight as `[inputs, stride]`.
    fn factor(&self, weight: Cast) -> Factor {
        if self.transposed { weight.factor().transposed() } else { weight.factor() }
    }

    fn weight_gradient(&self, x: &Factor, gradient: &Factor) -> Buffer {
        if self.transposed {
            return product(&gradient.clone().transposed(), x).view(0..self.outputs * self.inputs);
        }
        let padded = product(&x.clone().transposed(), gradient);
        activate(&padded, [self.inputs, self.outputs], &None, Activation::None)
    }
}

/// `activation(sums + bias)` for the first `outputs` columns of `sums`. If that changes nothing, it is the same buffer.
pub(super) fn activate(
    sums: &Buffer,
    [rows, outputs]: [usize; 2],
    bias: &Option<Buffer>,
    activation: Activation,
) -> Buffer {
    let (gpu, stride) = (sums.gpu(), sums.len() / rows);
    assert!(bias.as_ref().is_none_or(|bias| bias.len() == outputs), "a bias for each output");
    if bias.is_none() && activation == Activation::None && stride == outputs {
        return sums.clone();
    }
    let columns = if activation == Activation::SwiGlu { outputs / 2 } else { outputs };
    let (out, grid) = (gpu.unwritten(rows * columns), by_strips(strips([rows, columns])));
    let activation = activation as i32;
    gpu.launch(
        &SOURCE,
        "activate",
        grid,
        &[&out, sums, bias, &rows, &columns, &stride, &activation],
    );
    out
}

/// With or without a bias.
impl<const N: usize> FusedOp<N> for Linear {
    type Saved = Saved;

    fn forward(&self, inputs: &[FlexTensor; N], _keep: bool) -> (FlexTensor, Saved) {
        let Self { gpu, activation, rows, outputs, .. } = *self;
        let (x, weight) = (Cast::new(buffer(gpu, &inputs[0]), self.inputs), self.cast(&inputs[1]));
        Cast::run([&x, &weight]);
        let (x, bias) = (x.factor(), inputs.get(2).map(|bias| buffer(gpu, bias)));
        let sums = product(&x, &self.factor(weight));
        let out = activate(&sums, [rows, outputs], &bias, activation);
        let activated = (activation != Activation::None).then_some((sums, bias));
        let weight = inputs[1].clone();
        let saved = Saved { x, weight, activated, gradient: None, parts: None, factor: None };
        (tensor(&[rows, out.len() / rows], out), saved)
    }

    fn backward(&self, saved: Saved, _: FlexTensor, wanted: [bool; N]) -> [Option<FlexTensor>; N] {
        let Self { rows, inputs, outputs, stride, .. } = *self;
        let gradient = saved.gradient.as_ref().expect("the pass has begun");
        std::array::from_fn(|input| {
            wanted[input].then(|| match input {
                0 => {
                    let weight = saved.factor.clone().expect("this gradient is not postponed");
                    tensor(&[rows, inputs], product(gradient, &weight.transposed()))
                }
                1 => tensor(&[inputs * outputs], self.weight_gradient(&saved.x, gradient)),
                _ => {
                    let parts = saved.parts.as_ref().expect("there is a bias");
                    tensor(&[outputs], column_sums(parts, stride).view(0..outputs))
                }
            })
        })
    }

    fn matrix(saved: &mut Saved) -> Option<&mut FlexTensor> {
        // The caller may take the matrix away, and then its copy must go too.
        saved.factor = None;
        Some(&mut saved.weight)
    }

    fn begin(&self, saved: &mut Saved, gradient: &mut FlexTensor) {
        let Self { gpu, rows, outputs, stride, .. } = *self;
        // A postponed gradient keeps only the factor.
        let upstream = buffer(gpu, &std::mem::replace(gradient, from_values(Vec::new(), &[0])));
        let (sums, bias) = saved.activated.take().unzip();
        let mut cast = Cast::padded(upstream.clone(), [rows, outputs], [rows, stride]);
        if sums.is_some() {
            cast.to.get_or_insert_with(|| Factor::unwritten(gpu, [rows, stride]));
        }
        saved.parts = (N == 3).then(|| gpu.unwritten(strips([rows, stride])));
        let (weight, bias) = (self.cast(&saved.weight), bias.flatten());
        let threads = cast.strips().max(weight.strips());
        let grid = by_strips(threads.max(saved.parts.as_ref().map_or(0, Buffer::len)));
        let (to, activation, rounds) =
            (cast.target(), self.activation as i32, saved.x.is_rounded());
        let own: [&dyn Argument; 9] =
            [to, &saved.parts, &upstream, &sums, &bias, &rows, &outputs, &stride, &activation];
        let arguments = [&own[..], &weight.arguments(), &[&rounds]].concat();
        gpu.launch(&SOURCE, "cast_gradient", grid, &arguments);
        (saved.gradient, saved.factor) = (Some(cast.factor()), Some(self.factor(weight)));
    }
}

pub(super) fn cases() -> Vec<Case> {
    let mut cases = Vec::new();
    for [rows, inputs, outputs] in [[70, 13, 22], [33, 40, 144], [1, 9, 6]] {
        let (sizes, lengths) =
            (format!("{rows} × {inputs} × {outputs}"), [rows * inputs, inputs * outputs, outputs]);
        for activation in [Activation::None, Activation::Gelu, Activation::SwiGlu] {
            for (lengths, bias) in [(&lengths[..], "with"), (&lengths[..2], "without")] {
                let name = format!("linear, {sizes}, activation {activation:?}, {bias} bias");
                cases.push(Case::new(name, lengths, move |all| {
                    let x = all[0].clone().reshape([rows, inputs]);
                    crate::linear(x, all[1].clone(), all.get(2).cloned(), activation)
                }));
            }
        }
        cases.push(Case::new(format!("linear, {sizes}, transposed"), &lengths[..2], move |all| {
            crate::linear_transposed(all[0].clone().reshape([rows, inputs]), all[1].clone())
        }));
    }
    cases.into_iter().map(Case::multiplying).collect()
}
