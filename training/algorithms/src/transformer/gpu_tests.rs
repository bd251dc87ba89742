//! Compares full language model passes on the mock GPU with the CPU.

use cuda::Precision;

use super::architecture::Architecture;
use super::tensor_parallel_tests::check_sharded_gradients;
use super::tests::{TINY, TINY_LLAMA, TINY_QWEN3, repeating_microbatch};
use crate::parameters::ParamTable;
use crate::testing::{check_on_gpu, compute_gradients, gradients_on_device, perturbed_params};
use ops::{Device, TensorGroup};

/// Returns both families, each with tied and untied heads.
fn architectures() -> [Architecture; 4] {
    let toggle_tying = |model: Architecture| Architecture { tied: !model.tied, layers: 1, ..model };
    [TINY, TINY_LLAMA, toggle_tying(TINY), toggle_tying(TINY_LLAMA)]
}

#[test]
fn gpu_gradients_match_cpu() {
    for architecture in architectures() {
        let model = architecture.build_model(0.2);
        check_on_gpu(
            &model,
            &perturbed_params(&model, 0.2),
            &repeating_microbatch(architecture, 2),
        );
    }
}

#[test]
fn bf16_gpu_gradients_are_close_to_cpu() {
    let gpu = cuda::testing::mock_gpu();
    gpu.set_precision(Precision::Bf16);

    for (architecture, dropout) in [(TINY, 0.0), (TINY, 0.2), (TINY_LLAMA, 0.0), (TINY_QWEN3, 0.0)]
    {
        let model = architecture.build_model(dropout);
        let batch = repeating_microbatch(architecture, 2);
        let values = perturbed_params(&model, 0.2);
        let (_, expected) = compute_gradients(&model, &values, &batch);
        let (_, actual) = gradients_on_device(
            Device::Gpu(gpu),
            &TensorGroup::single_rank(),
            &model,
            &values,
            &batch,
        );

        for entry in &ParamTable::from_model(&model).entries {
            let actual = &actual[entry.range.clone()];
            let expected = &expected[entry.range.clone()];
            let squared_error: f32 =
                actual.iter().zip(expected).map(|(a, b)| (a - b).powi(2)).sum();
            let relative_error =
                (squared_error / expected.iter().map(|x| x * x).sum::<f32>()).sqrt();
            // The lower bound proves that bf16 rounding actually took place.
            assert!(
                (1e-4..3e-2).contains(&relative_error),
                "{}: {relative_error}",
                entry.spec.name
            );
        }
    }

    assert_eq!(ops::gpu::fallback_count(), 0);
}

#[test]
fn tensor_parallelism_works_on_gpu() {
    check_sharded_gradients(Device::Gpu(cuda::testing::mock_gpu()));
    assert_eq!(ops::gpu::fallback_count(), 0);
}
