//! Tests the mock GPU's emulation of inline PTX, and its detection of misuse.

use cuda::{Gpu, Grid, Source};
use half::bf16;

use crate::{assert_passes, assert_rejected, mock_libraries, open_gpu};

const KERNELS: Source = cuda::source!("tensor_cores.cu");
const ILLEGAL_ADDRESS: &str = "CUDA_ERROR_ILLEGAL_ADDRESS";
const MISALIGNED_ADDRESS: &str = "CUDA_ERROR_MISALIGNED_ADDRESS";
const LAUNCH_FAILED: &str = "CUDA_ERROR_LAUNCH_FAILED";
const SINGLE_THREAD: Grid = Grid { blocks: [1; 3], threads: 1 };

/// Runs a tensor core matmul on `lanes` threads, with the first operand's rows offset by
/// `shift_bytes`. Returns whether the result is correct.
pub fn matmul_is_correct(gpu: Gpu, lanes: i32, shift_bytes: i32) -> bool {
    // `a` is 16x16 and `b` is 16x8.
    let a: Vec<f32> = (0..256).map(|index| (index * index % 23 - 11) as f32).collect();
    let b: Vec<f32> = (0..128).map(|index| (index * 7 % 19 - 9) as f32).collect();
    let upload = |values: &[f32]| {
        gpu.upload(&values.iter().copied().map(bf16::from_f32).collect::<Vec<_>>())
    };

    let out = gpu.alloc_uninit::<f32>(128);
    let arguments: [&dyn cuda::Argument; 5] =
        [&out, &upload(&a), &upload(&b), &lanes, &shift_bytes];
    gpu.launch(&KERNELS, "product", Grid::new(1, 32), &arguments);

    let sum =
        |index: usize| (0..16).map(|k| a[index / 8 * 16 + k] * b[8 * k + index % 8]).sum::<f32>();
    out.read() == (0..128).map(|index| sum(index) + 1.0).collect::<Vec<_>>()
}

#[test]
fn tensor_cores_are_correct_unless_configured_as_faulty() {
    // The setting makes the tensor cores of GPU 1 faulty.
    assert_passes(&[("STANDIN_WRONG_TENSOR_CORES", "1")], "", || {
        // The mock schedules threads in a different order on each launch.
        let actual = [0, 0, 0, 0, 1].map(|ordinal| matmul_is_correct(open_gpu(ordinal), 32, 0));
        assert_eq!(actual, [true, true, true, true, false]);
    });
}

#[test]
fn mma_requires_a_full_warp_and_aligned_shared_memory() {
    assert_rejected(LAUNCH_FAILED, "only lanes 7fffffff reach the mma in line 27", |gpu| {
        matmul_is_correct(gpu, 31, 0);
    });
    assert_rejected(
        MISALIGNED_ADDRESS,
        "the ldmatrix in line 20 has a misaligned address",
        |gpu| {
            matmul_is_correct(gpu, 32, 8);
        },
    );
    assert_rejected(
        ILLEGAL_ADDRESS,
        "the ldmatrix in line 20 has an address outside of shared memory",
        |gpu| {
            matmul_is_correct(gpu, 32, 1 << 20);
        },
    );
}

/// Runs the `groups` kernel of `tensor_cores.cu`, which makes asynchronous copies in separate
/// groups, and returns its output.
fn copy_in_groups(gpu: Gpu, bytes: u32, second_offset: i32) -> Vec<f32> {
    let out = gpu.alloc_uninit::<f32>(5);
    let input = gpu.upload(&[1f32, 2.0, 3.0, 4.0]);
    gpu.launch(&KERNELS, "groups", SINGLE_THREAD, &[&out, &input, &bytes, &second_offset]);
    out.read()
}

#[test]
fn async_copy_target_is_nan_until_its_group_is_awaited() {
    assert_eq!(format!("{:?}", copy_in_groups(open_gpu(0), 12, 4)), "[NaN, 4.0, NaN, 3.0, 0.0]");
}

#[test]
fn async_copy_requires_a_valid_source_and_an_exclusive_target() {
    assert_rejected(LAUNCH_FAILED, "has a source larger than its target", |gpu| {
        drop(copy_in_groups(gpu, 17, 4))
    });
    assert_rejected(LAUNCH_FAILED, "races with another write", |gpu| {
        drop(copy_in_groups(gpu, 16, 0))
    });
    assert_rejected(MISALIGNED_ADDRESS, "has a misaligned address", |gpu| {
        drop(copy_in_groups(gpu, 16, 2))
    });
    assert_rejected(MISALIGNED_ADDRESS, "has a misaligned source", |gpu| {
        let input = gpu.zeros::<f32>(8);
        gpu.launch(&KERNELS, "copy_from", SINGLE_THREAD, &[&(input.address() + 8)]);
        gpu.wait();
    });
    assert_rejected(ILLEGAL_ADDRESS, "has a source outside of global memory", |gpu| {
        gpu.launch(&KERNELS, "copy_from", SINGLE_THREAD, &[&64]);
    });
}

#[test]
fn conversions_round_to_the_nearest_even_number() {
    // A number, and its bits as bf16 and f16.
    let cases: [(f32, u32, u32); 8] = [
        (3.0, 0x4040, 0x4200),
        (-130.5, 0xc302, 0xd814),
        (-131.5, 0xc304, 0xd81c),
        (2049.0, 0x4500, 0x6800),
        (2051.0, 0x4500, 0x6802),
        (65520.0, 0x4780, 0x7c00),
        (3.0 / 33_554_432.0, 0x33c0, 0x0002),
        (f32::NAN, 0x7fff, 0x7fff),
    ];

    let gpu = open_gpu(0);
    let out = gpu.alloc_uninit::<u32>(32);
    let numbers = gpu.upload(&cases.map(|case| case.0));
    gpu.launch(&KERNELS, "convert", Grid::new(1, 8), &[&out, &numbers]);

    let out = out.read();
    for (actual, (number, bf16, f16)) in out.chunks(4).zip(cases) {
        // The first word packs two bf16 values: the number, and 1.0 (0x3f80).
        assert_eq!(actual[..2], [(bf16 << 16) | 0x3f80, f16], "{number}");
    }

    let column = |index: usize| {
        format!("{:?}", out.chunks(4).map(|row| f32::from_bits(row[index])).collect::<Vec<_>>())
    };
    // Column 2 is the number after a round trip through f16. Column 3 is 2 to the power of the
    // number.
    assert_eq!(column(2), "[3.0, -130.5, -131.5, 2048.0, 2052.0, inf, 1.1920929e-7, NaN]");
    assert_eq!(column(3), "[8.0, 0.0, 0.0, inf, inf, inf, 1.0, NaN]");
}

#[test]
fn target_architecture_is_defined_and_launch_bounds_are_enforced() {
    assert_rejected(
        "CUDA_ERROR_INVALID_VALUE",
        "65 threads, but __launch_bounds__ allows 64",
        |gpu| {
            let out = gpu.alloc_uninit::<i32>(1);
            cuda::catch(|| gpu.launch(&KERNELS, "target", Grid::new(1, 64), &[&out]))
                .expect("it fits");
            // 900 is `__CUDA_ARCH__` for sm_90.
            assert_eq!(out.read(), [900]);
            gpu.launch(&KERNELS, "target", Grid::new(1, 65), &[&out]);
        },
    );
}

#[test]
fn nvrtc_rejects_invalid_ptx() {
    macro_rules! kernel {
        ($body:literal) => {
            &Source { name: "a.cu", text: concat!("\nKERNEL a(float x, int n) { ", $body, "; }") }
        };
    }

    let cases: [(&Source, &str); 6] = [
        (kernel!(r#"asm("cp.async.wait_all;")"#), "the target lacks this instruction"),
        (kernel!(r#"asm("trap;")"#), "does not know the instruction trap"),
        (kernel!(r#"asm("ex2.approx.ftz.f32 %0, %1;" : "+f"(x))"#), "has no operand %1"),
        (kernel!(r#"asm("ex2.approx.ftz.f32 %0, %0;" : "+r"(n))"#), "r,r, but needs f,f"),
        (kernel!(r#"asm("ex2.approx.ftz.f32 %0, %0;" : "+f"(n))"#), "does not fit its constraint"),
        (
            kernel!(r#"asm("ldmatrix.sync.aligned.m8n8.x1.shared.b16 {%0}, [%0];" : "+r"(n))"#),
            "must be volatile",
        ),
    ];

    let folder = mock_libraries().folders()[0].to_str().expect("it is text");
    assert_passes(&[(cuda::library::LIBRARY_DIRS_ENV_VAR, folder)], "", || {
        let compiler = cuda::Compiler::from_environment().expect("it opens");
        for (source, cause) in cases {
            let error = compiler.compile(source, 75, &[]).expect_err("it is refused").to_string();
            assert!(error.contains(cause), "{error}");
        }
    });
}
