//! Checks each GPU operation's output and gradients against the CPU. `cluster check gpu` and the
//! tests run the same cases.

use burn::tensor::Tensor;
use cuda::{Gpu, Precision};

use crate::device::Device;
use crate::flat::FlatBuffer;
use crate::hook::with_gradient;
use crate::testing::seeded_noise;

/// An operation with fixed sizes, to be compared between GPU and CPU.
pub struct CheckCase {
    /// The operation, and what is special about this case.
    pub name: String,
    uses_matmul: bool,
    uses_bf16: bool,
    is_exact: bool,
    input_lengths: Vec<usize>,
    run: Box<dyn Fn(Vec<Tensor<1>>) -> Tensor<2>>,
}

/// The result of comparing a GPU with the CPU.
#[derive(Clone, Debug)]
pub struct CheckResult {
    /// The largest difference in any output or gradient, relative to that tensor's largest value.
    pub max_error: f32,
    /// The largest error that rounding can explain.
    pub tolerance: f32,
    /// Whether everything ran on the GPU, with no CPU fallback.
    pub stayed_on_gpu: bool,
}

impl CheckResult {
    /// Returns whether the GPU passed the check.
    pub fn is_acceptable(&self) -> bool {
        self.max_error <= self.tolerance && self.stayed_on_gpu
    }
}

/// Returns the cases for all operations.
pub fn check_cases() -> Vec<CheckCase> {
    let cases_by_op = [
        super::cross_entropy::check_cases(),
        super::optimizer::check_cases(),
        super::linear::check_cases(),
        super::low_rank::check_cases(),
        super::sums::check_cases(),
        super::norm::check_cases(),
        super::attention::check_cases(),
        super::rotary::check_cases(),
        super::embedding::check_cases(),
        super::dropout::check_cases(),
        super::convolution::check_cases(),
        super::group_norm::check_cases(),
        super::pooling::check_cases(),
    ];
    cases_by_op.into_iter().flatten().collect()
}

impl CheckCase {
    /// Creates a case. `run` receives tensors of `input_lengths`, with values between -1 and 1.
    pub(super) fn new(
        name: impl Into<String>,
        input_lengths: &[usize],
        run: impl Fn(Vec<Tensor<1>>) -> Tensor<2> + 'static,
    ) -> Self {
        Self {
            name: name.into(),
            uses_matmul: false,
            uses_bf16: false,
            is_exact: false,
            input_lengths: input_lengths.to_vec(),
            run: Box::new(run),
        }
    }

    /// Creates a case for a non-differentiable operation.
    pub(super) fn without_gradient(
        name: impl Into<String>,
        input_lengths: &[usize],
        run: impl Fn(Vec<FlatBuffer>) -> Vec<FlatBuffer> + 'static,
    ) -> Self {
        Self::new(name, input_lengths, move |inputs| {
            let outputs =
                FlatBuffer::concat(run(inputs.into_iter().map(FlatBuffer::from).collect()));
            let shape = [1, outputs.len()];
            outputs.into_tensor().reshape(shape)
        })
    }

    /// Requires the GPU to match the CPU exactly.
    pub(super) fn require_exact(self) -> Self {
        Self { is_exact: true, ..self }
    }

    /// Marks the case as using matrix multiplication.
    pub(super) fn with_matmul(self) -> Self {
        Self { uses_matmul: true, ..self }
    }

    /// Marks the case as reading or writing bf16. In that precision, its first input is supplied as
    /// bf16.
    pub(super) fn with_bf16(self) -> Self {
        Self { uses_bf16: true, ..self }
    }

    /// Returns whether the case is worth running in `precision`.
    pub fn applies_to(&self, precision: Precision) -> bool {
        match precision {
            Precision::F32 => true,
            Precision::Tf32 => self.uses_matmul,
            Precision::Bf16 => self.uses_matmul || self.uses_bf16,
        }
    }

    /// Runs the case on the CPU and on the GPU, in the GPU's precision, and compares the results.
    pub fn compare(&self, gpu: Gpu) -> CheckResult {
        let round_input = self.uses_bf16 && super::computes_in_bf16(gpu);
        let expected = self.run_on(Device::Cpu, round_input);
        let fallbacks_before = super::fallback_count();
        let gpu_results = self.run_on(Device::Gpu(gpu), round_input);

        // An input without a gradient gives an empty buffer, which is on no device.
        let is_on_gpu = |values: &FlatBuffer| values.is_on_device() || values.is_empty();
        let stayed_on_gpu =
            super::fallback_count() == fallbacks_before && gpu_results.iter().all(is_on_gpu);

        let differences = gpu_results
            .iter()
            .zip(&expected)
            .map(|(actual, expected)| max_relative_error(&actual.read(), &expected.read()));
        let tolerance = match gpu.precision() {
            _ if self.is_exact => 0.0,
            Precision::Tf32 if self.uses_matmul => 4e-3,
            Precision::Bf16 if self.uses_matmul => 3e-2,
            Precision::Bf16 if self.uses_bf16 => 1e-2,
            _ => 3e-5,
        };
        CheckResult { max_error: differences.fold(0.0, f32::max), tolerance, stayed_on_gpu }
    }

    /// Returns the output, followed by each input's gradient.
    fn run_on(&self, device: Device, round_input: bool) -> Vec<FlatBuffer> {
        let random_tensor = |name: &str, len: usize| {
            // Use an offset view, because real parameters are packed together and can start at any
            // element.
            let mut buffer = FlatBuffer::from(seeded_noise(name, len + 1));
            if round_input && name == "input 0" {
                buffer = buffer.round_to_bf16(&device);
            }
            buffer.move_to(&device);
            buffer.view(1..len + 1).into_tensor()
        };

        let make_leaf = |(index, len): (usize, &usize)| {
            random_tensor(&format!("input {index}"), *len).autodiff().require_grad()
        };
        let leaves: Vec<Tensor<1>> = self.input_lengths.iter().enumerate().map(make_leaf).collect();

        let output = (self.run)(leaves.clone());
        let output_values = FlatBuffer::from(output.clone());
        let shape = output.dims();
        if !output.is_autodiff() {
            return vec![output_values];
        }

        let mut gradients =
            with_gradient(output, random_tensor("gradient", output_values.len()).reshape(shape))
                .backward();
        let gradient = |leaf: &Tensor<1>| {
            leaf.grad_remove(&mut gradients).map(FlatBuffer::from).unwrap_or_default()
        };
        [output_values].into_iter().chain(leaves.iter().map(gradient)).collect()
    }
}

/// Returns the largest difference relative to the largest expected value, or infinity if the
/// lengths differ or a value is not finite.
pub(super) fn max_relative_error(actual: &[f32], expected: &[f32]) -> f32 {
    if actual.len() != expected.len()
        || actual.iter().chain(expected).any(|value| !value.is_finite())
    {
        return f32::INFINITY;
    }

    // The floor of 1e-3 avoids dividing by a value near zero.
    let magnitude = expected.iter().fold(1e-3f32, |magnitude, value| magnitude.max(value.abs()));
    actual.iter().zip(expected).fold(0f32, |largest, (a, b)| largest.max((a - b).abs())) / magnitude
}
