//! Saves memory by computing SwiGLU's output a second time in the backward pass.
//!
//! The next dense layer needs that output only for its weight's gradient, which the engine defers to
//! the end of the block. SwiGLU's backward kernel runs before then and has the values in registers,
//! so getting them back costs only their write.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

use burn::tensor::Tensor;
use cuda::Buffer;

use super::linear::apply_activation;
use super::{CheckCase, GpuValues};
use crate::flat::FlatBuffer;
use crate::hook::with_gradient;
use crate::linear::Activation;
use crate::matrices::MatrixGuard;
use crate::stack::Stack;

/// A handle that recomputes SwiGLU's output. The next layer saves it instead of that output.
#[derive(Clone, Debug)]
pub(super) struct SwiGluOutput(Arc<Mutex<State>>);

/// Lets SwiGLU's backward pass supply the output, if an operation still waits for it.
#[derive(Clone, Debug)]
pub(super) struct SwiGluOutputSlot(Weak<Mutex<State>>);

#[derive(Clone, Debug)]
enum State {
    /// The arguments of [`apply_activation`], which SwiGLU saves anyway.
    Inputs {
        sums: GpuValues,
        shape: [usize; 2],
        bias: Option<Buffer>,
    },
    Recomputed(GpuValues),
}

impl SwiGluOutput {
    pub(super) fn new(sums: GpuValues, shape: [usize; 2], bias: Option<Buffer>) -> Self {
        Self(Arc::new(Mutex::new(State::Inputs { sums, shape, bias })))
    }

    pub(super) fn slot(&self) -> SwiGluOutputSlot {
        SwiGluOutputSlot(Arc::downgrade(&self.0))
    }

    /// Returns the output. Takes a launch if SwiGLU's backward pass has not run yet.
    pub(super) fn values(&self) -> GpuValues {
        let state = self.lock().clone();
        match state {
            State::Inputs { sums, shape, bias } => {
                apply_activation(&sums, shape, &bias, Activation::SwiGlu)
            }
            State::Recomputed(values) => values,
        }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl SwiGluOutputSlot {
    /// Returns the buffer that the backward kernel must write the output to, unless nothing needs
    /// it. `upstream` is the output's gradient.
    pub(super) fn allocate(self, upstream: &GpuValues) -> Option<GpuValues> {
        let output = SwiGluOutput(self.0.upgrade()?);
        let values = upstream.uninit_like(upstream.len());
        *output.lock() = State::Recomputed(values.clone());
        Some(values)
    }
}

/// Returns the gradients of an MLP's input, first weight, first bias and second weight, given in
/// that order. Like the engine, it can defer the last.
fn mlp_gradients(inputs: &[FlatBuffer], rows: usize, defers_gradient: bool) -> Vec<FlatBuffer> {
    let make_leaf = |index: usize| inputs[index].clone().into_tensor().autodiff().require_grad();
    let [x, up, bias, down] = [0, 1, 2, 3].map(make_leaf);
    let shape = [rows, inputs[0].len() / rows];
    let input: Tensor<2> = x.clone().reshape(shape);
    let hidden =
        crate::linear(input, up.clone(), Some(bias.clone()), Activation::SwiGlu, Stack::SINGLE);
    let output = crate::linear(hidden, down.clone(), None, Activation::None, Stack::SINGLE);

    let mut matrices = MatrixGuard::default();
    if defers_gradient {
        matrices.defer_gradient(&down);
    }
    let seed: Tensor<2> = inputs[0].clone().into_tensor().reshape(shape);
    let mut gradients = with_gradient(output, seed).backward();
    let gradient = |leaf: Tensor<1>| match matrices.take_deferred_gradient(&leaf) {
        Some(add_to) => add_to(FlatBuffer::default()),
        None => leaf.grad_remove(&mut gradients).map(FlatBuffer::from).unwrap_or_default(),
    };
    [x, up, bias, down].map(gradient).into()
}

fn mlp_input_lengths([rows, width, mlp_width]: [usize; 3]) -> [usize; 4] {
    [rows * width, 2 * width * mlp_width, 2 * mlp_width, mlp_width * width]
}

pub(super) fn check_cases() -> Vec<CheckCase> {
    let case = |(sizes, defers_gradient): ([usize; 3], bool)| {
        let [rows, width, mlp_width] = sizes;
        let timing = if defers_gradient { "deferred" } else { "immediate" };
        let name = format!("SwiGLU MLP, {rows} × {width} × {mlp_width}, {timing} gradient");
        let run = move |inputs: Vec<FlatBuffer>| mlp_gradients(&inputs, rows, defers_gradient);
        CheckCase::with_results(name, &mlp_input_lengths(sizes), run).with_matmul()
    };
    [([37, 8, 24], true), ([37, 8, 24], false), ([21, 6, 11], true)].map(case).into()
}

#[cfg(test)]
mod tests {
    use cuda::{Gpu, Precision};

    use super::*;
    use crate::testing::seeded_noise;

    const SIZES: [usize; 3] = [37, 8, 24];

    fn mlp_inputs(gpu: Gpu) -> [FlatBuffer; 4] {
        mlp_input_lengths(SIZES).map(|len| gpu.upload(&seeded_noise(&len.to_string(), len)).into())
    }

    #[test]
    fn both_kernels_compute_the_same_output() {
        for precision in [Precision::F32, Precision::Bf16] {
            let gpu = cuda::testing::mock_gpu();
            gpu.set_precision(precision);
            let inputs = mlp_inputs(gpu);
            let [deferred, immediate] =
                [true, false].map(|defers| mlp_gradients(&inputs, SIZES[0], defers).remove(3));

            assert_eq!(deferred.len(), inputs[3].len());
            assert_eq!(deferred.read(), immediate.read(), "{precision:?}");
        }
    }

    #[test]
    fn the_next_layer_does_not_keep_the_output() {
        let gpu = cuda::testing::mock_gpu();
        let [rows, width, _] = SIZES;
        let [x, up, _, down] =
            mlp_inputs(gpu).map(|input| input.into_tensor().autodiff().require_grad());
        let hidden =
            crate::linear(x.reshape([rows, width]), up, None, Activation::SwiGlu, Stack::SINGLE);
        let hidden_values = FlatBuffer::from(hidden.clone()).into_gpu_buffer(gpu);

        let _output = crate::linear(hidden, down, None, Activation::None, Stack::SINGLE);
        assert!(hidden_values.is_unique());
    }
}
