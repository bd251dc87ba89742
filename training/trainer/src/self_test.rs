//! `cluster self-test`: checks the memory and arithmetic of this host, or of a GPU with `--gpu`.
//! The worker runs it in a separate process, so that a broken device crashes nothing else.
//!
//! The sums use small integers, which every float type represents exactly. The checksum is thus the
//! same in any summation order and on any device.

use std::process::ExitCode;

use burn::tensor::{Tensor, TensorData};

use cuda::{Gpu, Libraries};
use ops::FlatBuffer;

use crate::check::PRECISIONS;
use crate::check::product::{MIN_SIDE, MatmulBenchmark};

/// How much memory is allocated and verified. Enough to detect a nearly exhausted limit, but small
/// compared with a rank.
const MEMORY_BYTES: usize = 32 << 20;
/// Elements that are sent to a GPU, added there and read back.
const GPU_ELEMENTS: usize = 5_000;
/// The driver errors that indicate a broken GPU rather than a host setting or an incompatible
/// library. cuBLAS errors are excluded, because it reports an out-of-memory GPU the same way as a
/// broken one.
const GPU_HARDWARE_ERRORS: [&str; 10] = [
    "ECC_UNCORRECTABLE",
    "NVLINK_UNCORRECTABLE",
    "CONTAINED",
    "HARDWARE_STACK_ERROR",
    "ILLEGAL_ADDRESS",
    "ILLEGAL_INSTRUCTION",
    "MISALIGNED_ADDRESS",
    "INVALID_PC",
    "LAUNCH_FAILED",
    "UNKNOWN",
];
/// The dimension of the square matrices.
const SIDE: usize = 64;
/// The FNV-1a hash of the product's elements as integers, in row-major order.
const PRODUCT_CHECKSUM: u64 = 0x5441_5926_9847_395c;
/// The 64-bit FNV-1a constants, from RFC 9923.
const FNV_OFFSET: u64 = 0xcbf2_9ce4_8422_2325;
const FNV_PRIME: u64 = 0x0000_0100_0000_01b3;

/// Runs every test. Prints a line to standard output for each failure, and then returns exit code
/// 1.
pub fn run_self_test(should_test_gpu: bool) -> ExitCode {
    if should_test_gpu {
        return test_gpu()
            .inspect_err(|reason| println!("{reason}"))
            .map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS);
    }

    let results = [
        ("memory", test_memory()),
        ("the CPU", test_arithmetic(matmul_with_loops)),
        ("device cpu", test_arithmetic(matmul_with_tensors)),
    ];

    let mut code = ExitCode::SUCCESS;
    for (component, result) in results {
        if let Err(reason) = result {
            println!("{component}: {reason}");
            code = ExitCode::FAILURE;
        }
    }
    code
}

/// Runs a short form of `cluster check gpu` on the first visible GPU.
///
/// The test also passes if the CUDA libraries that Cohort needs are missing, fail to load or reject
/// the GPU, or if other processes occupy it. The host can still run user programs then: they bring
/// their own libraries, and some need no GPU.
fn test_gpu() -> Result<(), String> {
    let _ = api::protocol::control::die_with_parent();
    let Ok(libraries) = Libraries::from_environment() else { return Ok(()) };
    let result = cuda::catch(|| Gpu::open(libraries, 0).map(test_gpu_arithmetic)).flatten();
    result.unwrap_or_else(
        |error| if is_hardware_error(&error) { Err(error.to_string()) } else { Ok(()) },
    )
}

fn is_hardware_error(error: &cuda::Error) -> bool {
    let text = error.to_string();
    GPU_HARDWARE_ERRORS.iter().any(|name| text.contains(&format!("CUDA_ERROR_{name}")))
}

/// Tests a kernel and cuBLAS at the same time, because both are slow to load and a job is waiting.
fn test_gpu_arithmetic(gpu: Gpu) -> Result<(), String> {
    std::thread::scope(|scope| {
        let kernel_test = scope.spawn(|| test_gpu_kernel(gpu));
        let products = test_gpu_products(gpu);
        kernel_test.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)).and(products)
    })
}

/// Tests one small kernel file. The others take seconds to compile.
fn test_gpu_kernel(gpu: Gpu) -> Result<(), String> {
    let multiples =
        |factor: usize| (0..GPU_ELEMENTS).map(|index| (factor * index) as f32).collect::<Vec<_>>();
    let mut sum = FlatBuffer::from(gpu.upload(&multiples(3)));
    sum.accumulate(gpu.upload(&multiples(4)).into());
    if *sum.read() != multiples(7) {
        return Err(
            "a sum of two buffers differs from the CPU's: it computes incorrect results".into()
        );
    }
    Ok(())
}

/// Tests a matrix product in each precision.
fn test_gpu_products(gpu: Gpu) -> Result<(), String> {
    for (precision, name) in
        PRECISIONS.into_iter().filter(|it| gpu.properties().check_precision(it.0).is_ok())
    {
        let product = MatmulBenchmark::new(gpu, precision, MIN_SIDE);
        product.run(1);
        product.verify().map_err(|error| format!("in {name}, {error}"))?;
    }
    Ok(())
}

/// Multiplies two row-major square matrices of dimension [`SIDE`] with plain loops.
fn matmul_with_loops(left: &[f32], right: &[f32]) -> Result<Vec<f32>, String> {
    let mut product = vec![0.0; SIDE * SIDE];
    for (row, sums) in product.as_chunks_mut::<SIDE>().0.iter_mut().enumerate() {
        for inner in 0..SIDE {
            let factor = std::hint::black_box(left[row * SIDE + inner]);
            let right_row = &right[inner * SIDE..(inner + 1) * SIDE];
            sums.iter_mut().zip(right_row).for_each(|(sum, other)| *sum += factor * other);
        }
    }
    Ok(product)
}

/// Multiplies two row-major square matrices with Burn tensors.
fn matmul_with_tensors(left: &[f32], right: &[f32]) -> Result<Vec<f32>, String> {
    let device = burn::tensor::Device::flex();
    let matrix = |values: &[f32]| {
        Tensor::<2>::from_data(TensorData::new(values.to_vec(), [SIDE, SIDE]), &device)
    };
    let product = matrix(left).matmul(matrix(right));
    product.into_data().try_to_vec::<f32>().map_err(|error| format!("{error:?}"))
}

/// Allocates memory, fills it with a pattern and its complement, and reads both back.
fn test_memory() -> Result<(), String> {
    let words = MEMORY_BYTES / size_of::<u64>();
    let mut memory: Vec<u64> = Vec::new();
    let mebibytes = MEMORY_BYTES >> 20;
    memory
        .try_reserve_exact(words)
        .map_err(|error| format!("cannot allocate {mebibytes} MiB: {error}"))?;
    memory.resize(words, 0);

    for mask in [0, u64::MAX] {
        let pattern = |index: usize| (index as u64).wrapping_mul(FNV_PRIME) ^ mask;
        memory.iter_mut().enumerate().for_each(|(index, word)| *word = pattern(index));
        let memory = std::hint::black_box(&memory);
        if let Some(index) = memory.iter().enumerate().position(|(i, word)| *word != pattern(i)) {
            let actual = memory[index];
            let expected = pattern(index);
            return Err(format!(
                "word {index} of {words} reads {actual:016x}, {expected:016x} was written"
            ));
        }
    }
    Ok(())
}

/// Checks a matrix multiplication against the known checksum.
fn test_arithmetic(
    product: impl Fn(&[f32], &[f32]) -> Result<Vec<f32>, String>,
) -> Result<(), String> {
    let matrix = |step: usize| -> Vec<f32> {
        (0..SIDE * SIDE).map(|index| (index * step % 17) as f32 - 8.0).collect()
    };
    let product = product(&matrix(5), &matrix(7))?;

    let checksum = product.iter().fold(FNV_OFFSET, |hash, element| {
        let element = *element as i64 as u64;
        element
            .to_le_bytes()
            .iter()
            .fold(hash, |hash, byte| (hash ^ u64::from(*byte)).wrapping_mul(FNV_PRIME))
    });
    if checksum != PRODUCT_CHECKSUM {
        return Err(format!(
            "a matrix product has the checksum {checksum:016x}, expected {PRODUCT_CHECKSUM:016x}: \
             it computes incorrect results"
        ));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn this_host_passes() {
        assert_eq!(test_memory(), Ok(()));
        assert_eq!(test_arithmetic(matmul_with_loops), Ok(()));
        assert_eq!(test_arithmetic(matmul_with_tensors), Ok(()));
    }

    #[test]
    fn only_hardware_errors_fail_the_gpu_test() {
        let fails = |message: &str| {
            is_hardware_error(&cuda::Error::Failed {
                call: "a call".into(),
                message: message.into(),
            })
        };
        assert!(fails("uncorrectable ECC error encountered (CUDA_ERROR_ECC_UNCORRECTABLE)"));
        for harmless in [
            "CUDA_ERROR_OUT_OF_MEMORY",
            "CUDA_ERROR_INVALID_DEVICE",
            "CUDA_ERROR_INVALID_IMAGE",
            "CUDA_ERROR_MPS_MAX_CLIENTS_REACHED",
            "CUBLAS_STATUS_EXECUTION_FAILED",
        ] {
            assert!(!fails(harmless), "{harmless}");
        }
    }

    #[test]
    fn a_wrong_element_is_noticed() {
        let faulty_product = |left: &[f32], right: &[f32]| {
            let mut product = matmul_with_loops(left, right)?;
            product[77] += 1.0;
            Ok(product)
        };
        let error = test_arithmetic(faulty_product).expect_err("it is wrong");
        assert!(error.ends_with("it computes incorrect results"), "{error}");
    }
}
