//! A dense layer with a frozen weight and trainable low-rank updates (LoRA, Hu et al. 2021).

use std::borrow::Cow;
use std::ops::Range;

use burn::backend::Flex;
use burn::backend::autodiff::NodeId;
use burn::backend::flex::FlexTensor;
use burn::tensor::Tensor;
use rayon::prelude::*;

use crate::dropout::DropoutMask;
use crate::flat::FlatBuffer;
use crate::fused::{FusedOp, OpInput, apply_op, as_slice, from_vec, op_input};
use crate::gpu;
use crate::linear::{Activation, activation_backward, linear};
use crate::matmul::{Addend, Matrix, RightOperand, product};
use crate::matrices::{lent_node, lent_values};
use crate::mode::Mode;
use crate::parallel::uninitialized_vec;
use crate::quantised::{Quantisation, StoredMatrix};
use crate::stack::Stack;

/// Rows per task in `project_up`.
const ROWS_PER_TASK: usize = 48;

/// Adds `scale · (x · a) · b` to some outputs of a dense layer.
pub struct LoraPair {
    /// The flattened `[inputs, rank]` and `[rank, columns]` matrices.
    pub(crate) factors: [Tensor<1>; 2],
    pub(crate) update: LoraUpdate,
}

#[derive(Clone, Debug)]
pub(crate) struct LoraUpdate {
    pub columns: Range<usize>,
    pub scale: f32,
    /// The dropout mask for this update's input.
    pub mask: Option<DropoutMask>,
}

impl LoraPair {
    /// Creates a pair from the flattened factors `a` (`[inputs, rank]`) and `b`
    /// (`[rank, columns]`).
    pub fn new(factors: [Tensor<1>; 2], columns: Range<usize>, scale: f32) -> Self {
        Self { factors, update: LoraUpdate { columns, scale, mask: None } }
    }

    /// Applies [`crate::dropout()`] to the update's input.
    #[must_use]
    pub fn with_dropout(mut self, rate: f32, layer_name: &str, mode: Mode) -> Self {
        self.update.mask = match mode {
            Mode::Train(key) if rate > 0.0 => Some(DropoutMask::new(rate, layer_name, key)),
            _ => None,
        };
        self
    }
}

/// Computes [`linear`] with up to three LoRA updates added before the activation. With at least one
/// update or a quantised weight, the weight and bias are frozen and get no gradient.
///
/// # Panics
/// If the weight is frozen and there are several microbatches.
pub fn lora_linear(
    x: Tensor<2>,
    weight: impl Into<StoredMatrix>,
    bias: Option<Tensor<1>>,
    activation: Activation,
    pairs: Vec<LoraPair>,
    stack: Stack,
) -> Tensor<2> {
    let weight: StoredMatrix = weight.into();
    let [rows, input_width] = x.dims();
    let sizes = [rows, input_width, weight.weight_count() / input_width];
    let StoredMatrix { values: weight, quantisation } = weight;
    if pairs.is_empty() && quantisation.is_none() {
        return linear(x, weight, bias, activation, stack);
    }
    assert_eq!(stack.microbatches(), 1, "a frozen layer is not stacked");

    let frozen_matrix = match lent_node(&weight) {
        Some(node) => FrozenMatrix::Lent(node),
        None => FrozenMatrix::Owned(weight.into()),
    };
    let bias = bias.map(FlatBuffer::from);
    let gpu = frozen_matrix.values().gpu();

    let updates = pairs.iter().map(|pair| pair.update.clone()).collect();
    let layer = LoraLinear { weight: frozen_matrix, quantisation, bias, activation, updates };
    let factors = pairs.into_iter().flat_map(|pair| pair.factors).map(op_input);
    let inputs: Vec<OpInput> = [op_input(x)].into_iter().chain(factors).collect();
    // The inputs are `x` and two factors per update.
    match inputs.len() {
        1 => layer.run::<1>(gpu, sizes, inputs),
        3 => layer.run::<3>(gpu, sizes, inputs),
        5 => layer.run::<5>(gpu, sizes, inputs),
        _ => layer.run::<7>(gpu, sizes, inputs),
    }
}

/// A dense layer's frozen weight.
#[derive(Clone, Debug)]
enum FrozenMatrix {
    Owned(FlatBuffer),
    /// In memory only while a pass runs through the layer; see `matrices.rs`.
    Lent(NodeId),
}

impl FrozenMatrix {
    fn values(&self) -> FlatBuffer {
        match self {
            Self::Owned(values) => values.clone(),
            Self::Lent(node) => {
                let values = lent_values(*node).expect("the matrix is lent for both passes");
                Tensor::<1>::from_primitive::<Flex>(values).into()
            }
        }
    }
}

#[derive(Clone, Debug)]
pub(crate) struct LoraLinear {
    weight: FrozenMatrix,
    quantisation: Option<Quantisation>,
    pub bias: Option<FlatBuffer>,
    pub activation: Activation,
    pub updates: Vec<LoraUpdate>,
}

#[derive(Clone, Debug)]
pub(crate) struct LoraState {
    inputs: Vec<FlexTensor>,
    /// `scale · x · a` of each update.
    low_rank: Vec<Vec<f32>>,
    derivatives: Option<FlexTensor>,
}

impl LoraLinear {
    /// Returns the frozen weight for one product. A quantised weight is widened each time.
    pub(crate) fn widened_weight(&self, inputs: usize) -> FlatBuffer {
        let stored = self.weight.values();
        match self.quantisation {
            Some(quantisation) => quantisation.widen(&stored, inputs),
            None => stored,
        }
    }

    fn run<const N: usize>(
        self,
        gpu: Option<cuda::Gpu>,
        sizes: [usize; 3],
        inputs: Vec<OpInput>,
    ) -> Tensor<2> {
        let Ok(inputs) = <[OpInput; N]>::try_from(inputs) else { panic!("at most three updates") };
        match gpu {
            Some(gpu) => apply_op(gpu::low_rank::GpuLora { gpu, layer: self, sizes }, inputs),
            None => apply_op(self, inputs),
        }
    }
}

impl LoraUpdate {
    /// Returns `scale · left · right`.
    fn scaled_product(&self, left: &Matrix<'_>, right: &Matrix<'_>) -> Vec<f32> {
        let mut result = product(left, right, None);
        result.iter_mut().for_each(|value| *value *= self.scale);
        result
    }
}

/// Applies an update's dropout mask, if any, to the input.
fn apply_mask<'a>(x: &'a [f32], mask: Option<&[f32]>) -> Cow<'a, [f32]> {
    mask.map_or(x.into(), |mask| x.iter().zip(mask).map(|(x, factor)| x * factor).collect())
}

/// Writes `low_rank · right + addend` to `columns` of `out`.
fn project_up(
    low_rank: &[f32],
    rank: usize,
    right: Matrix<'_>,
    addend: Addend<'_>,
    out: &mut [f32],
    columns: Range<usize>,
) {
    let right = RightOperand::prepacked(right);
    let width = out.len() / (low_rank.len() / rank);
    out.par_chunks_mut(ROWS_PER_TASK * width)
        .zip(low_rank.par_chunks(ROWS_PER_TASK * rank))
        .for_each(|(out, low_rank)| {
            let mut out: Vec<_> =
                out.chunks_mut(width).map(|row| &mut row[columns.clone()]).collect();
            right.multiply(&Matrix::dense(low_rank, rank), addend, &mut out);
        });
}

/// The inputs are `x`, then `a` and `b` of each update.
impl<const N: usize> FusedOp<N> for LoraLinear {
    type Saved = LoraState;

    fn forward(
        &self,
        tensors: &[FlexTensor; N],
        save_for_backward: bool,
    ) -> (FlexTensor, LoraState) {
        let [rows, inputs] = [0, 1].map(|i| tensors[0].layout().shape()[i]);
        let x = as_slice(&tensors[0]);
        let weight = self.widened_weight(inputs);
        let weight = weight.read();
        let bias = self.bias.as_ref().map(FlatBuffer::read);
        let outputs = weight.len() / inputs;
        let mut out =
            product(&Matrix::dense(x, inputs), &Matrix::dense(&weight, outputs), bias.as_deref());

        let add_update = |(update, pair): (&LoraUpdate, &[FlexTensor; 2])| {
            let [a, b] = pair.each_ref().map(as_slice);
            let rank = a.len() / inputs;
            let mask = update.mask.map(|mask| mask.factors(x.len()));
            let x = apply_mask(x, mask.as_deref());
            let low_rank =
                update.scaled_product(&Matrix::dense(&x, inputs), &Matrix::dense(a, rank));
            let b = Matrix::dense(b, update.columns.len());
            project_up(
                &low_rank,
                rank,
                b,
                Addend::ExistingOutput,
                &mut out,
                update.columns.clone(),
            );
            low_rank
        };
        let low_rank =
            self.updates.iter().zip(tensors[1..].as_chunks().0).map(add_update).collect();

        let (out, derivatives) = self.activation.apply(out, [rows, outputs], save_for_backward);
        (out, LoraState { inputs: tensors.to_vec(), low_rank, derivatives })
    }

    fn backward(
        &self,
        LoraState { inputs: tensors, low_rank, .. }: LoraState,
        gradient: FlexTensor,
        needs_gradient: [bool; N],
    ) -> [Option<FlexTensor>; N] {
        let [rows, inputs] = [0, 1].map(|i| tensors[0].layout().shape()[i]);
        let x = as_slice(&tensors[0]);
        let outputs = gradient.layout().shape()[1];
        let gradient = Matrix::dense(as_slice(&gradient), outputs);
        let mut d_x = needs_gradient[0].then(|| {
            let weight = self.widened_weight(inputs);
            let weight = weight.read();
            product(&gradient, &Matrix::dense(&weight, outputs).transposed(), None)
        });

        let mut gradients = [const { None }; N];
        for (index, (update, low_rank)) in self.updates.iter().zip(&low_rank).enumerate() {
            let [a, b] = [1, 2].map(|factor| as_slice(&tensors[2 * index + factor]));
            let rank = a.len() / inputs;
            let mask = update.mask.map(|mask| mask.factors(x.len()));
            let gradient = gradient.submatrix(0..rows, update.columns.clone());
            let d_b = product(&Matrix::dense(low_rank, rank).transposed(), &gradient, None);
            let d_low_rank = update
                .scaled_product(&gradient, &Matrix::dense(b, update.columns.len()).transposed());
            let x = apply_mask(x, mask.as_deref());
            let d_a = product(
                &Matrix::dense(&x, inputs).transposed(),
                &Matrix::dense(&d_low_rank, rank),
                None,
            );
            gradients[2 * index + 1] = Some(from_vec(d_a, &[a.len()]));
            gradients[2 * index + 2] = Some(from_vec(d_b, &[b.len()]));

            let Some(d_x) = &mut d_x else { continue };
            let a = Matrix::dense(a, rank).transposed();
            let Some(mask) = mask else {
                project_up(&d_low_rank, rank, a, Addend::ExistingOutput, d_x, 0..inputs);
                continue;
            };

            let mut contribution = uninitialized_vec(d_x.len());
            project_up(&d_low_rank, rank, a, Addend::Zero, &mut contribution, 0..inputs);
            for ((sum, contribution), factor) in d_x.iter_mut().zip(contribution).zip(mask) {
                *sum += contribution * factor;
            }
        }

        gradients[0] = d_x.map(|d_x| from_vec(d_x, &[rows, inputs]));
        gradients
    }

    fn prepare_backward(&mut self, saved: &mut LoraState, gradient: &mut FlexTensor) {
        activation_backward(saved.derivatives.take(), gradient);
    }
}
