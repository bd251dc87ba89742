//! Tensor addition for models. Using burn's `+` instead would move tensors off the GPU.

use burn::tensor::Tensor;
use cuda::Epilogue;

use crate::flat::FlatBuffer;
use crate::fused::{apply_op, op_input};
use crate::gpu;
use crate::linear::{Activation, linear};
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
    let gpu_op =
        gpu.map(|gpu| gpu::residual::AddResidual { gpu, shape: x.dims(), is_added: false });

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

/// Computes `residual + linear(x, weight, bias)`. A GPU adds both terms inside the product.
pub fn add_linear(
    residual: Tensor<2>,
    x: Tensor<2>,
    weight: Tensor<1>,
    bias: Option<Tensor<1>>,
    stack: Stack,
) -> Tensor<2> {
    let Some(gpu) = op_input(x.clone()).gpu() else {
        return add(residual, linear(x, weight, bias, Activation::None, stack));
    };

    let shape @ [rows, outputs] = residual.dims();
    let terms = Epilogue {
        addend: Some(FlatBuffer::from(residual.clone()).into_gpu_buffer(gpu)),
        bias: bias.clone().map(|bias| FlatBuffer::from(bias).into_gpu_buffer(gpu)),
    };
    let product = gpu::linear::GpuLinear {
        gpu,
        activation: Activation::None,
        is_transposed: false,
        sizes: [rows, x.dims()[1], outputs],
        residual: Some(terms),
    };
    let sum: Tensor<2> = apply_op(product, [op_input(x), op_input(weight)]);

    let gradients = gpu::residual::AddResidual { gpu, shape, is_added: true };
    match bias {
        Some(bias) => apply_op(gradients, [op_input(residual), op_input(sum), op_input(bias)]),
        None => apply_op(gradients, [op_input(residual), op_input(sum)]),
    }
}

/// Adds `bias` to every row of `x`.
pub fn add_bias(x: Tensor<2>, bias: Tensor<1>) -> Tensor<2> {
    match op_input(x.clone()).gpu().or_else(|| op_input(bias.clone()).gpu()) {
        Some(gpu) => {
            apply_op(gpu::residual::AddBias { gpu, shape: x.dims() }, [op_input(x), op_input(bias)])
        }
        None => x + bias.unsqueeze(),
    }
}
