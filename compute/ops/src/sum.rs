//! Tensor addition for models. Using burn's `+` instead would move tensors off the GPU.

use burn::tensor::Tensor;

use crate::fused::{apply_op, op_input};
use crate::gpu;
use crate::mode::Mode;
use crate::stack::Stack;

/// Adds two tensors of the same shape.
pub fn add(a: Tensor<2>, b: Tensor<2>) -> Tensor<2> {
    add_branch(a, b, None, None, Stack::SINGLE)
}

/// Computes the residual sum `x + dropout(branch + bias)`. `dropout` holds the rate, the layer name
/// and the mode for [`crate::dropout()`]. Without dropout, a GPU needs only one kernel launch.
///
/// # Panics
/// If there are a bias and several microbatches.
pub fn add_branch(
    x: Tensor<2>,
    branch: Tensor<2>,
    bias: Option<Tensor<1>>,
    dropout: Option<(f32, &str, Mode)>,
    stack: Stack,
) -> Tensor<2> {
    assert!(bias.is_none() || stack.microbatches() == 1, "a separate bias is not stacked");
    let gpu = op_input(x.clone()).gpu().or_else(|| op_input(branch.clone()).gpu());
    let gpu_op = gpu.map(|gpu| gpu::sums::AddResidual { gpu, shape: x.dims() });

    match (gpu_op, bias, dropout.filter(|(rate, _, mode)| *rate > 0.0 && *mode != Mode::Evaluate)) {
        (Some(gpu_op), Some(bias), None) => {
            apply_op(gpu_op, [op_input(x), op_input(branch), op_input(bias)])
        }
        (_, Some(bias), _) => add_branch(x, add_bias(branch, bias), None, dropout, stack),
        (_, None, Some((rate, layer_name, mode))) => {
            add(x, crate::dropout(branch, rate, layer_name, mode, stack))
        }
        (Some(gpu_op), None, None) => apply_op(gpu_op, [op_input(x), op_input(branch)]),
        (None, None, None) => x + branch,
    }
}

/// Adds `bias` to every row of `x`.
pub fn add_bias(x: Tensor<2>, bias: Tensor<1>) -> Tensor<2> {
    match op_input(x.clone()).gpu().or_else(|| op_input(bias.clone()).gpu()) {
        Some(gpu) => {
            apply_op(gpu::sums::AddBias { gpu, shape: x.dims() }, [op_input(x), op_input(bias)])
        }
        None => x + bias.unsqueeze(),
    }
}
