//! Tests the GPU kernels on the mocks in `tests/gpu`.

use cuda::Precision;
use ops::gpu::check_cases;

/// Set `COHORT_TEST_CASE` to run only the cases whose name contains that string.
#[test]
fn every_gpu_kernel_matches_the_cpu() {
    let gpu = cuda::testing::mock_gpu();
    let name_filter = std::env::var("COHORT_TEST_CASE").unwrap_or_default();
    let mut failures = Vec::new();

    for precision in [Precision::F32, Precision::Tf32, Precision::Bf16, Precision::Fp8] {
        gpu.set_precision(precision);
        for case in check_cases()
            .iter()
            .filter(|case| case.name.contains(&name_filter) && case.applies_to(precision))
        {
            let difference = case.compare(gpu);
            if !difference.is_acceptable() {
                failures.push(format!("{} in {precision:?}: {difference:?}", case.name));
            }
        }
    }

    assert!(failures.is_empty(), "{failures:#?}");
}
