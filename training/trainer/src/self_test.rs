//! `cluster self-test`: checks the memory and the arithmetic of this host, or with `--gpu` those of a GPU. A worker
//! runs it in a separate process, so that a broken device ends nothing else.
//!
//! Sums are of small whole numbers, which every type of float holds exactly: their checksum is the
//! same in any order of summation, on any device.

use std::process::ExitCode;

use burn::tensor::{Tensor, TensorData};

use cuda::{Gpu, Libraries};
use ops::Flat;

use crate::check::PRECISIONS;
use crate::check::product::{Product, SIDE_MIN};

/// Bytes allocated and verified. Enough to notice a memory limit that is nearly reached, but little
/// beside the memory of a rank.
const MEMORY_BYTES: usize = 32 << 20;
/// Elements that are sent to a GPU, added there and read back.
const GPU_ELEMENTS: usize = 5_000;
/// The driver's errors that mean a broken GPU, and not a setting of the host or a library that does not fit. cuBLAS has
/// none: it reports a full GPU in the same way as a broken one.
const GPU_FAULTS: [&str; 10] = [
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
/// Side of the matrices.
const SIDE: usize = 64;
/// FNV-1a of the product's elements as whole numbers, row by row.
const PRODUCT_CHECKSUM: u64 = 0x5441_5926_9847_395c;
/// The constants of FNV-1a with 64 bits, of RFC 9923.
const FNV_OFFSET: u64 = 0xcbf2_9ce4_8422_2325;
const FNV_PRIME: u64 = 0x0000_0100_0000_01b3;

/// Runs every test; one line on standard output for each that fails, and then code 1.
pub fn run_self_test(of_gpu: bool) -> ExitCode {
    if of_gpu {
        return gpu()
            .inspect_err(|reason| println!("{reason}"))
            .map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS);
    }
    let results = [
        ("memory", memory()),
        ("the processor", arithmetic(product_by_loops)),
        ("device cpu", arithmetic(product_of_tensors)),
    ];
    let mut code = ExitCode::SUCCESS;
    for (what, result) in results {
        if let Err(reason) = result {
            println!("{what}: {reason}");
            code = ExitCode::FAILURE;
        }
    }
    code
}

/// The short form of `cluster check gpu`, for the first GPU that this process sees.
///
/// Users' programs bring their own libraries, and some need no GPU. So it passes if ours are missing, do not start or
/// refuse the GPU, or if others occupy it.
fn gpu() -> Result<(), String> {
    let _ = api::protocol::control::die_with_parent();
    let Ok(libraries) = Libraries::from_environment() else { return Ok(()) };
    let tested = cuda::catch(|| Gpu::open(libraries, 0).map(computes)).flatten();
    tested.unwrap_or_else(|error| if is_fault(&error) { Err(error.to_string()) } else { Ok(()) })
}

fn is_fault(error: &cuda::Error) -> bool {
    let text = error.to_string();
    GPU_FAULTS.iter().any(|name| text.contains(&format!("CUDA_ERROR_{name}")))
}

/// One small file of kernels, because the others take seconds to compile, and a product in each precision.
fn computes(gpu: Gpu) -> Result<(), String> {
    let multiples =
        |factor: usize| (0..GPU_ELEMENTS).map(|index| (factor * index) as f32).collect::<Vec<_>>();
    let mut sum = Flat::from(gpu.upload(&multiples(3)));
    sum.accumulate(gpu.upload(&multiples(4)).into());
    if *sum.read() != multiples(7) {
        return Err("a sum of two buffers differs from the processor's: it computes wrongly".into());
    }
    for (precision, name) in
        PRECISIONS.into_iter().filter(|it| gpu.properties().supports(it.0).is_ok())
    {
        let product = Product::new(gpu, precision, SIDE_MIN);
        product.run(1);
        product.verify().map_err(|wrong| format!("in {name}, {wrong}"))?;
    }
    Ok(())
}

/// The product of two matrices of [`SIDE`] rows and columns, row by row, with plain loops.
fn product_by_loops(left: &[f32], right: &[f32]) -> Result<Vec<f32>, String> {
    let mut product = vec![0.0; SIDE * SIDE];
    for (row, sums) in product.chunks_exact_mut(SIDE).enumerate() {
        for inner in 0..SIDE {
            let factor = std::hint::black_box(left[row * SIDE + inner]);
            let others = &right[inner * SIDE..(inner + 1) * SIDE];
            sums.iter_mut().zip(others).for_each(|(sum, other)| *sum += factor * other);
        }
    }
    Ok(product)
}

/// The same with tensors.
fn product_of_tensors(left: &[f32], right: &[f32]) -> Result<Vec<f32>, String> {
    let device = burn::tensor::Device::flex();
    let matrix = |values: &[f32]| {
        Tensor::<2>::from_data(TensorData::new(values.to_vec(), [SIDE, SIDE]), &device)
    };
    let product = matrix(left).matmul(matrix(right));
    product.into_data().try_to_vec::<f32>().map_err(|error| format!("{error:?}"))
}

/// Allocates memory, fills it with a pattern and its complement, and reads both back.
fn memory() -> Result<(), String> {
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
            let (found, expected) = (memory[index], pattern(index));
            return Err(format!(
                "word {index} of {words} reads {found:016x}, {expected:016x} was written"
            ));
        }
    }
    Ok(())
}

/// Compares a product of two matrices with the known one.
fn arithmetic(product: impl Fn(&[f32], &[f32]) -> Result<Vec<f32>, String>) -> Result<(), String> {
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
            "a matrix product has the checksum {checksum:016x}, expected {PRODUCT_CHECKSUM:016x}: it \
             computes wrongly"
        ));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn this_host_passes() {
        assert_eq!(memory(), Ok(()));
        assert_eq!(arithmetic(product_by_loops), Ok(()));
        assert_eq!(arithmetic(product_of_tensors), Ok(()));
    }

    #[test]
    fn only_a_broken_gpu_keeps_work_from_its_host() {
        let fails = |message: &str| {
            is_fault(&cuda::Error::Failed { call: "a call".into(), message: message.into() })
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
        let wrong = |left: &[f32], right: &[f32]| {
            let mut product = product_by_loops(left, right)?;
            product[77] += 1.0;
            Ok(product)
        };
        let error = arithmetic(wrong).expect_err("it is wrong");
        assert!(error.ends_with("it computes wrongly"), "{error}");
    }
}
