//! The optimiser step on a GPU. The gradient norm and the update each take a single launch for all
//! parameters.

use cuda::{Buffer, Gpu, Grid, Source, WithTraffic};

use super::{CheckCase, GpuValues};
use crate::device::Device;
use crate::flat::FlatBuffer;
use crate::optimizer::UpdateFormula;

pub(super) const SOURCE: Source = cuda::source!("optimizer.cu");

/// Elements that each thread block updates.
const ELEMENTS_PER_BLOCK: usize = 4096;
/// Threads per block. Changing this changes how norms are rounded.
const THREADS: usize = 128;

/// A table of gradients in the layout that the kernels expect.
struct GradientTable {
    /// Five words per gradient: its first thread block, its address, its offset in the weights, its
    /// length and the bits of its decay factor.
    entries: Buffer<u64>,
    /// Keeps the gradients' memory alive until the launch.
    gradients: Vec<Buffer>,
    grid: Grid,
}

impl GradientTable {
    /// Builds the table, with `block_len` elements per thread block. Each gradient is paired with
    /// the factor that weight decay multiplies its weights by.
    fn new(gpu: Gpu, parts: impl Iterator<Item = (FlatBuffer, f32)>, block_len: usize) -> Self {
        let mut entries = Vec::new();
        let mut gradients = Vec::new();
        let mut blocks = 0;
        let mut start = 0;
        for (gradient, decay_factor) in parts.filter(|(gradient, _)| !gradient.is_empty()) {
            let len = gradient.len() as u64;
            let gradient = gradient.into_gpu_buffer(gpu);
            entries.extend([blocks, gradient.address(), start, len, decay_factor.to_bits().into()]);
            blocks += len.div_ceil(block_len as u64);
            start += len;
            gradients.push(gradient);
        }
        Self { entries: gpu.upload(&entries), gradients, grid: Grid::new(blocks as usize, THREADS) }
    }
}

/// Returns the L2 norm of every `block_len` elements of each gradient. Each norm depends only on
/// its own elements, bit for bit.
pub fn block_norms(gpu: Gpu, gradients: &[FlatBuffer], block_len: usize) -> FlatBuffer {
    // Norms do not use the decay factor.
    let parts = gradients.iter().map(|gradient| (gradient.clone(), 1.0));
    let GradientTable { entries, gradients, grid } = GradientTable::new(gpu, parts, block_len);
    let norms = gpu.alloc_uninit::<f32>(grid.blocks[0]);
    let entries = WithTraffic(&entries, gradients.iter().map(Buffer::byte_len).sum());
    gpu.launch(&SOURCE, "block_norms", grid, &[&norms, &entries, &gradients.len(), &block_len]);
    norms.into()
}

/// Implements [`UpdateFormula::apply`] on a GPU.
pub(crate) fn apply_update(
    gpu: Gpu,
    formula: UpdateFormula,
    [weights, m, v]: [&mut FlatBuffer; 3],
    parts: &[(FlatBuffer, f32)],
    gradient_scale: f32,
) {
    let bf16_copy = match weights.gpu_values() {
        Some(GpuValues::F32WithBf16Copy(_, bf16_copy)) => Some(bf16_copy.clone()),
        _ => None,
    };
    let copy_start = bf16_copy.as_ref().map_or(0, |copy| weights.len() - copy.len());
    // Make the weights and the moments `m` and `v` unshared, so that the kernel can update them in
    // place.
    let [weight_buffer, m, v] = [&mut *weights, m, v].map(|flat| {
        let buffer =
            (!flat.is_empty()).then(|| std::mem::take(flat).into_gpu_buffer(gpu).into_unique());
        *flat = buffer.clone().map(FlatBuffer::from).unwrap_or_default();
        buffer
    });

    let bf16_copy = bf16_copy.map(|old_copy| {
        if old_copy.is_unique() { old_copy } else { gpu.alloc_uninit(old_copy.len()) }
    });
    if let Some((buffer, bf16_copy)) = weight_buffer.clone().zip(bf16_copy.clone()) {
        *weights = FlatBuffer::from_gpu_values(GpuValues::F32WithBf16Copy(buffer, bf16_copy));
    }

    let GradientTable { entries, gradients, grid } =
        GradientTable::new(gpu, parts.iter().cloned(), ELEMENTS_PER_BLOCK);
    let gradient_count = gradients.len();
    // Besides writing the state, the kernel reads it and the gradients.
    let read_buffers = gradients.iter().chain([&weight_buffer, &m, &v].into_iter().flatten());
    let entries = WithTraffic(&entries, read_buffers.map(Buffer::byte_len).sum());
    match formula {
        UpdateFormula::AdamW { step_size, beta1, beta2, inverse_sqrt_correction, epsilon } => gpu
            .launch(
                &SOURCE,
                "adamw",
                grid,
                &[
                    &weight_buffer,
                    &bf16_copy,
                    &copy_start,
                    &m,
                    &v,
                    &entries,
                    &gradient_count,
                    &ELEMENTS_PER_BLOCK,
                    &gradient_scale,
                    &step_size,
                    &beta1,
                    &beta2,
                    &inverse_sqrt_correction,
                    &epsilon,
                ],
            ),
        UpdateFormula::Sgd { learning_rate, momentum } => {
            gpu.launch(
                &SOURCE,
                "sgd",
                grid,
                &[
                    &weight_buffer,
                    &bf16_copy,
                    &copy_start,
                    &m,
                    &entries,
                    &gradient_count,
                    &ELEMENTS_PER_BLOCK,
                    &gradient_scale,
                    &learning_rate,
                    &momentum,
                ],
            );
        }
    }
}

pub(super) fn check_cases() -> Vec<CheckCase> {
    const PART_LENGTHS: [usize; 5] = [1, 2 * ELEMENTS_PER_BLOCK + 3, ELEMENTS_PER_BLOCK, 130, 7];
    const COPY_START: usize = 5;
    let len: usize = PART_LENGTHS.iter().sum();
    let update_case = |name: &str, formula: UpdateFormula, moment_count: usize| {
        // The first input is a one-element dummy, because `CheckCase` may round its first input to
        // bf16.
        let run = move |inputs: Vec<FlatBuffer>| {
            let weights = &inputs[1];
            let gradients = &inputs[2..];
            let device = weights.gpu().map_or(Device::Cpu, Device::Gpu);
            let [mut m, mut v] =
                [1, 2].map(|n| FlatBuffer::zeros(if n <= moment_count { len } else { 0 }, &device));
            // Pair each gradient with a weight decay factor.
            let parts: Vec<_> = gradients.iter().cloned().zip([1.0, 0.99, 0.9, 1.0, 0.5]).collect();

            let mut weight_buffer = weights.clone();
            weight_buffer.attach_bf16_copy(COPY_START);
            let initial_weights = weight_buffer.clone();
            for gradient_scale in [0.3, -1.7] {
                formula.apply([&mut weight_buffer, &mut m, &mut v], &parts, gradient_scale);
            }

            // The initial weights were shared, so they must be unchanged.
            vec![
                weight_buffer.view(COPY_START..len).round_to_bf16(&device),
                weight_buffer,
                m,
                v,
                initial_weights.view(COPY_START..len).round_to_bf16(&device),
                initial_weights,
            ]
        };
        CheckCase::with_results(name, &[&[1, len][..], &PART_LENGTHS].concat(), run)
            .require_exact()
            .with_bf16()
    };

    let norms = CheckCase::with_results("gradient's norm", &PART_LENGTHS, |gradients| {
        let norm =
            |block: &[f32]| block.iter().map(|g| f64::from(*g).powi(2)).sum::<f64>().sqrt() as f32;
        let cpu_norms =
            |gradient: &FlatBuffer| Vec::from_iter(gradient.read().chunks(4096).map(norm)).into();
        match gradients[0].gpu_buffer() {
            Some(buffer) => vec![block_norms(buffer.gpu(), &gradients, 4096)],
            None => vec![FlatBuffer::concat(gradients.iter().map(cpu_norms))],
        }
    });

    let adamw = UpdateFormula::AdamW {
        step_size: 0.01,
        beta1: 0.9,
        beta2: 0.99,
        inverse_sqrt_correction: 7.1,
        epsilon: 1e-8,
    };
    // The last argument is the number of moments that the rule uses.
    vec![
        update_case("AdamW", adamw, 2),
        update_case("SGD", UpdateFormula::Sgd { learning_rate: 0.1, momentum: 0.0 }, 0),
        update_case(
            "SGD with momentum",
            UpdateFormula::Sgd { learning_rate: 0.1, momentum: 0.9 },
            1,
        ),
        norms,
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unshared_state_is_updated_in_place() {
        let gpu = cuda::testing::mock_gpu();
        let mut weights = FlatBuffer::from(gpu.upload(&[1f32, 2.0]));
        let gradient = vec![1.0, -1.0].into();
        let address = weights.gpu_buffer().map(Buffer::address);

        let state = [&mut weights, &mut FlatBuffer::default(), &mut FlatBuffer::default()];
        UpdateFormula::Sgd { learning_rate: 0.5, momentum: 0.0 }.apply(
            state,
            &[(gradient, 1.0)],
            1.0,
        );
        assert_eq!(weights.gpu_buffer().map(Buffer::address), address);
        assert_eq!(*weights.read(), [0.5, 2.5]);
    }

    #[test]
    fn norm_is_finite_even_if_squares_overflow_f32() {
        let gradients = [vec![3e30, 4e30].into(), vec![f32::NAN, 1.0].into()];
        let norms = block_norms(cuda::testing::mock_gpu(), &gradients, 4096).into_host();
        assert!(
            (norms.read()[0] / 5e30 - 1.0).abs() < 1e-6 && norms.read()[1].is_nan(),
            "{norms:?}"
        );
    }
}
