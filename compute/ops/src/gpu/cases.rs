//! Checks each GPU operation's output and gradients against the CPU. `cluster check gpu` and the
//! tests run the same cases.

use burn::tensor::Tensor;
use cuda::{Gpu, Precision};

use crate::device::Device;
use crate::flat::FlatBuffer;
use crate::hook::with_gradient;
use crate::testing::{max_relative_error, seeded_noise};

/// An operation with fixed sizes, to be compared between GPU and CPU.
pub struct CheckCase {
    /// The operation, and what is special about this case.
    pub name: String,
    uses_matmul: bool,
    uses_bf16: bool,
    uses_fp8: bool,
    is_exact: bool,
    input_lengths: Vec<usize>,
    run: Box<RunFn>,
}

/// Computes a case's results from its inputs and a source of random gradients for its output.
type RunFn = dyn Fn(Vec<FlatBuffer>, &dyn Fn(usize) -> FlatBuffer) -> Vec<FlatBuffer>;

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
        super::output_loss::check_cases(),
        super::optimizer::check_cases(),
        super::linear::check_cases(),
        super::swiglu_output::check_cases(),
        super::low_rank::check_cases(),
        super::quantised::check_cases(),
        super::flat::check_cases(),
        super::residual::check_cases(),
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
        // The results are the output, followed by each input's gradient.
        Self::with_run(name, input_lengths, move |inputs, random_gradient| {
            let make_leaf = |input: FlatBuffer| input.into_tensor().autodiff().require_grad();
            let leaves: Vec<Tensor<1>> = inputs.into_iter().map(make_leaf).collect();
            let output = run(leaves.clone());
            let output_values = FlatBuffer::from(output.clone());

            let seed = random_gradient(output_values.len()).into_tensor().reshape(output.dims());
            let mut gradients = with_gradient(output, seed).backward();
            let gradient = |leaf: &Tensor<1>| {
                leaf.grad_remove(&mut gradients).map(FlatBuffer::from).unwrap_or_default()
            };
            [output_values].into_iter().chain(leaves.iter().map(gradient)).collect()
        })
    }

    /// Creates a case that compares each buffer that `run` returns, and differentiates nothing.
    pub(super) fn with_results(
        name: impl Into<String>,
        input_lengths: &[usize],
        run: impl Fn(Vec<FlatBuffer>) -> Vec<FlatBuffer> + 'static,
    ) -> Self {
        Self::with_run(name, input_lengths, move |inputs, _| run(inputs))
    }

    fn with_run(
        name: impl Into<String>,
        input_lengths: &[usize],
        run: impl Fn(Vec<FlatBuffer>, &dyn Fn(usize) -> FlatBuffer) -> Vec<FlatBuffer> + 'static,
    ) -> Self {
        Self {
            name: name.into(),
            uses_matmul: false,
            uses_bf16: false,
            uses_fp8: false,
            is_exact: false,
            input_lengths: input_lengths.to_vec(),
            run: Box::new(run),
        }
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

    /// Marks the case as having sizes that are multiplied in FP8, in that precision.
    pub(super) fn with_fp8(self, uses_fp8: bool) -> Self {
        Self { uses_fp8, ..self }
    }

    /// Returns whether the case is worth running in `precision`.
    pub fn applies_to(&self, precision: Precision) -> bool {
        match precision {
            Precision::F32 => true,
            Precision::Tf32 => self.uses_matmul,
            Precision::Bf16 => self.uses_matmul || self.uses_bf16,
            Precision::Fp8 => self.uses_fp8,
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
            Precision::Fp8 => 0.15,
            Precision::Tf32 if self.uses_matmul => 4e-3,
            Precision::Bf16 if self.uses_matmul => 3e-2,
            Precision::Bf16 if self.uses_bf16 => 1e-2,
            _ => 3e-5,
        };
        CheckResult { max_error: differences.fold(0.0, f32::max), tolerance, stayed_on_gpu }
    }

    fn run_on(&self, device: Device, round_input: bool) -> Vec<FlatBuffer> {
        let random_buffer = |name: &str, len: usize| {
            // Use an offset view, because real parameters are packed together and can start at any
            // element.
            let mut buffer = FlatBuffer::from(seeded_noise(name, len + 1));
            if round_input && name == "input 0" {
                buffer = buffer.round_to_bf16(&device);
            }
            buffer.move_to(&device);
            buffer.view(1..len + 1)
        };

        let inputs = self.input_lengths.iter().enumerate();
        let inputs = inputs.map(|(index, len)| random_buffer(&format!("input {index}"), *len));
        (self.run)(inputs.collect(), &|len| random_buffer("gradient", len))
    }
}
