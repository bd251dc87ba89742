//! Checks that the mock GPU detects bugs in kernels and their launches.

use cuda::{Grid, Source};

use crate::{KERNELS, assert_passes, assert_rejected, mock_libraries, open_gpu};

const ILLEGAL_ADDRESS: &str = "CUDA_ERROR_ILLEGAL_ADDRESS";
const LAUNCH_FAILED: &str = "CUDA_ERROR_LAUNCH_FAILED";
const SINGLE_THREAD: Grid = Grid { blocks: [1; 3], threads: 1 };

#[test]
fn shuffles_move_values_as_in_cuda() {
    let gpu = open_gpu(0);
    // Each of the 64 threads writes six results. See `shuffles` in `mistakes.cu`.
    let out = gpu.alloc_uninit::<i32>(6 * 64);
    let expected = (0..64).flat_map(|thread: i32| {
        let down = if thread % 16 < 14 { thread + 2 } else { thread };
        let up = if thread % 32 >= 2 { thread - 2 } else { thread };
        let pair = if thread % 32 < 16 { thread ^ 1 } else { -1 };
        [thread / 32 * 32 + 3, thread / 8 * 8 + 3, down, up, pair, 63 * 32]
    });

    // The mock schedules warps and threads in a different order on each launch.
    for _ in 0..4 {
        gpu.launch(&KERNELS, "shuffles", Grid::new(1, 64), &[&out]);
        assert_eq!(out.read(), expected.clone().collect::<Vec<_>>());
    }
}

#[test]
fn a_missing_barrier_gives_nan_in_every_block() {
    let gpu = open_gpu(0);
    let out = gpu.alloc_uninit::<f32>(4 * 64);
    for distance in [1, 32, 63] {
        // The last argument says whether the kernel runs its barrier.
        gpu.launch(&KERNELS, "rotate", Grid::new(4, 64), &[&out, &distance, &true]);
        let expected = (0..4 * 64).map(|thread| ((thread + distance) % 64) as f32);
        assert_eq!(out.read(), expected.collect::<Vec<_>>());

        gpu.launch(&KERNELS, "rotate", Grid::new(4, 64), &[&out, &distance, &false]);
        assert!(out.read().chunks(64).all(|block| block.iter().any(|value| value.is_nan())));
    }
}

#[test]
fn all_threads_must_reach_a_barrier_or_shuffle() {
    assert_rejected(
        LAUNCH_FAILED,
        "kernel leave_before_barrier: only 32 of 64 threads reach",
        |gpu| {
            gpu.launch(&KERNELS, "leave_before_barrier", Grid::new(1, 64), &[&32]);
        },
    );

    assert_rejected(LAUNCH_FAILED, "threads wait at different __syncthreads", |gpu| {
        gpu.launch(&KERNELS, "two_barriers", Grid::new(1, 64), &[&32]);
    });

    assert_rejected(LAUNCH_FAILED, "only lanes 000000ff of ffffffff reach the shuffle", |gpu| {
        gpu.launch(
            &KERNELS,
            "leave_before_shuffle",
            Grid::new(1, 64),
            &[&gpu.zeros::<f32>(1), &40],
        );
    });
}

#[test]
fn detects_invalid_memory_accesses() {
    assert_rejected(
        ILLEGAL_ADDRESS,
        "kernel copy: it has written outside of an allocation of 12 bytes",
        |gpu| {
            let out = gpu.alloc_uninit::<f32>(3);
            let input = gpu.alloc_uninit::<f32>(4);
            gpu.launch(&KERNELS, "copy", Grid::elementwise(4), &[&out, &input, &4]);
        },
    );

    assert_rejected(
        ILLEGAL_ADDRESS,
        "thread 64 has an index outside of its array at mistakes.cu:",
        |gpu| {
            gpu.launch(&KERNELS, "rotate", Grid::new(1, 65), &[&gpu.zeros::<f32>(65), &0, &true]);
        },
    );

    assert_rejected(ILLEGAL_ADDRESS, "kernel read_at: thread 0 uses the address 0x40", |gpu| {
        gpu.launch(&KERNELS, "read_at", SINGLE_THREAD, &[&gpu.zeros::<f32>(1), &64]);
    });

    assert_rejected(
        "CUDA_ERROR_MISALIGNED_ADDRESS",
        "a misaligned address at mistakes.cu:",
        |gpu| {
            let out = gpu.zeros::<f32>(4);
            let input = gpu.zeros::<f32>(6);
            gpu.launch(&KERNELS, "copy_four", SINGLE_THREAD, &[&out, &input.view(2..6)]);
        },
    );

    assert_rejected(
        "CUDA_ERROR_MISALIGNED_ADDRESS",
        "a misaligned address at mistakes.cu:",
        |gpu| {
            let out = gpu.zeros::<f32>(5);
            let input = gpu.zeros::<f32>(4);
            gpu.launch(&KERNELS, "copy_four", SINGLE_THREAD, &[&out.view(1..5), &input]);
        },
    );

    assert_rejected(ILLEGAL_ADDRESS, "is freed", |gpu| {
        let out = gpu.zeros::<f32>(1);
        let input = gpu.zeros::<f32>(1);
        let pointer_table = gpu.upload(&[input.address()]);
        drop(input);
        gpu.launch(&KERNELS, "copy_first", SINGLE_THREAD, &[&out, &pointer_table]);
    });
}

#[cfg(target_arch = "x86_64")]
#[test]
fn detects_integer_division_by_zero() {
    assert_rejected(LAUNCH_FAILED, "divides an integer by zero", |gpu| {
        gpu.launch(&KERNELS, "divide", SINGLE_THREAD, &[&gpu.zeros::<i32>(1), &1, &0]);
    });
}

#[test]
fn uninitialized_and_out_of_bounds_reads_return_nan() {
    let gpu = open_gpu(0);
    let out = gpu.alloc_uninit::<f32>(3);
    let input = gpu.upload(&[1f32]);
    gpu.launch(&KERNELS, "copy", Grid::elementwise(2), &[&out, &input, &2]);
    assert_eq!(
        out.read().iter().map(|value| value.is_nan()).collect::<Vec<_>>(),
        [false, true, true]
    );
}

#[test]
fn errors_are_sticky_and_affect_only_one_gpu() {
    assert_passes(&[], "uses the address", || {
        let [faulty_gpu, healthy_gpu] = [0, 1].map(open_gpu);
        faulty_gpu.launch(&KERNELS, "read_at", SINGLE_THREAD, &[&faulty_gpu.zeros::<f32>(1), &64]);
        assert!(cuda::catch(|| faulty_gpu.wait()).is_err());
        assert!(cuda::catch(|| faulty_gpu.zeros::<f32>(1)).is_err());

        let out = healthy_gpu.alloc_uninit::<f32>(1);
        healthy_gpu.launch(
            &KERNELS,
            "copy",
            SINGLE_THREAD,
            &[&out, &healthy_gpu.upload(&[2f32]), &1],
        );
        assert_eq!(out.read(), [2.0]);
    });
}

#[test]
fn grids_and_blocks_have_limits() {
    assert_rejected("CUDA_ERROR_INVALID_VALUE", "cannot run 1 x 65536 x 1 blocks", |gpu| {
        gpu.launch(&KERNELS, "two_barriers", Grid { blocks: [1, 65_536, 1], threads: 1 }, &[&0]);
    });
    assert_rejected("CUDA_ERROR_INVALID_VALUE", "blocks of 1025 threads", |gpu| {
        gpu.launch(&KERNELS, "two_barriers", Grid::new(1, 1025), &[&0]);
    });
}

#[test]
fn nvrtc_rejects_atomics_unknown_options_and_old_architectures() {
    let folder = mock_libraries().folders()[0].to_str().expect("it is text");
    assert_passes(&[(cuda::library::LIBRARY_DIRS_ENV_VAR, folder)], "", || {
        let compiler = cuda::Compiler::from_environment().expect("it opens");
        let compile_error = |source, architecture, options: &[&str]| {
            compiler.compile(source, architecture, options).expect_err("it is refused").to_string()
        };

        let atomic = Source { name: "a.cu", text: "\nKERNEL a(int* n) {\natomicAdd(n, 1); }" };
        assert!(compile_error(&atomic, 90, &[]).contains("a.cu:3:1: error: 'atomicAdd'"));
        assert!(compile_error(&KERNELS, 60, &[]).contains("sm_60"));
        assert!(compile_error(&KERNELS, 90, &["--fast"]).contains("--fast"));
    });
}
