//! Residual addition and bias addition on a GPU.

use burn::backend::flex::FlexTensor;
use cuda::Gpu;

use super::linear::{activation_backward, add_branch, apply_activation};
use super::sums::{MAX_SINGLE_PASS_ROWS, column_sums};
use super::{CheckCase, to_compute_values, to_f32_buffer, to_gpu_values, wrap_tensor};
use crate::fused::FusedOp;
use crate::linear::Activation;

/// Computes `x + branch` or `x + (branch + bias)` in f32.
#[derive(Clone, Debug)]
pub(crate) struct AddResidual {
    pub gpu: Gpu,
    pub shape: [usize; 2],
    /// Whether the product that computed the branch has already added `x` and the bias to it. This
    /// operation then only supplies their gradients.
    pub is_added: bool,
}

impl<const N: usize> FusedOp<N> for AddResidual {
    type Saved = ();

    fn forward(&self, inputs: &[FlexTensor; N], _save_for_backward: bool) -> (FlexTensor, ()) {
        let Self { gpu, shape: [_, columns], is_added } = *self;
        if is_added {
            return (inputs[1].clone(), ());
        }

        let x = to_f32_buffer(gpu, &inputs[0]);
        let branch = to_gpu_values(gpu, &inputs[1]).into_aligned();
        let bias = inputs.get(2).map(|bias| to_f32_buffer(gpu, bias));
        assert!(
            x.len() == branch.len() && bias.iter().all(|bias| bias.len() == columns),
            "the branch and the bias match the shape of `x`"
        );

        (wrap_tensor(&self.shape, add_branch(&x, &branch, &bias, self.shape)), ())
    }

    fn backward(
        &self,
        (): (),
        gradient: FlexTensor,
        needs_gradient: [bool; N],
    ) -> [Option<FlexTensor>; N] {
        let mut gradients = std::array::from_fn(|input| (input < 2).then(|| gradient.clone()));
        if needs_gradient.get(2) == Some(&true) {
            let [d_branch, d_bias] = bias_gradients(self.gpu, &gradient, self.shape);
            (gradients[1], gradients[2]) = (d_branch, d_bias);
        }
        gradients
    }
}

/// Backpropagates through `matrix + bias`. The matrix gradient is in the compute precision, ready
/// for a dense layer's matmuls.
fn bias_gradients(
    gpu: Gpu,
    gradient: &FlexTensor,
    [rows, columns]: [usize; 2],
) -> [Option<FlexTensor>; 2] {
    // No activation (`None`), but a bias (`true`).
    let (d_matrix, partial_sums) =
        activation_backward(to_compute_values(gpu, gradient), [rows, columns], None, true);
    let d_bias = partial_sums
        .map(|partial_sums| wrap_tensor(&[columns], column_sums(&partial_sums, columns)));
    [Some(wrap_tensor(&[rows, columns], d_matrix)), d_bias]
}

#[derive(Clone, Debug)]
pub(crate) struct AddBias {
    pub gpu: Gpu,
    pub shape: [usize; 2],
}

impl FusedOp<2> for AddBias {
    type Saved = ();

    fn forward(&self, [x, bias]: &[FlexTensor; 2], _save_for_backward: bool) -> (FlexTensor, ()) {
        let x = to_gpu_values(self.gpu, x).into_aligned();
        let bias = Some(to_f32_buffer(self.gpu, bias));
        (wrap_tensor(&self.shape, apply_activation(&x, self.shape, &bias, Activation::None)), ())
    }

    fn backward(&self, (): (), gradient: FlexTensor, _: [bool; 2]) -> [Option<FlexTensor>; 2] {
        bias_gradients(self.gpu, &gradient, self.shape)
    }
}

pub(super) fn check_cases() -> Vec<CheckCase> {
    let bias_case = |[rows, columns]: [usize; 2]| {
        let name = format!("sum with a bias, {rows} × {columns}");
        CheckCase::new(name, &[rows * columns, columns], move |inputs| {
            crate::add_bias(inputs[0].clone().reshape([rows, columns]), inputs[1].clone())
        })
    };

    let residual_case = |has_bias: bool| {
        let name = format!(
            "sum with a branch of the same input, {} bias",
            ["without", "with"][usize::from(has_bias)]
        );
        CheckCase::new(name, &[37, 41 * 37, 37][..2 + usize::from(has_bias)], |inputs| {
            let x = inputs[1].clone().reshape([41, 37]);
            let branch = crate::rms_norm(x.clone(), inputs[0].clone(), 1e-2, crate::Stack::SINGLE);
            crate::add_branch(x, branch, inputs.get(2).cloned(), None, crate::Stack::SINGLE)
        })
    };

    let all_cases = [
        bias_case([37, 70]),
        bias_case([611, 24]),
        // The bias gradient is first summed in strips of 32 rows, so this size needs two passes.
        bias_case([32 * MAX_SINGLE_PASS_ROWS + 11, 1]),
        residual_case(false),
        residual_case(true),
    ];
    all_cases.map(CheckCase::with_bf16).into()
}
