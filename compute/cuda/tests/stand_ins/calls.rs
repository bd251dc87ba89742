//! Checks that the mock driver detects misuse of contexts, handles and pointers.
//!
//! `assert_passes` takes environment variables, the diagnostic that the mock must print, and the
//! case to run.

use std::ffi::c_void;
use std::os::unix::process::ExitStatusExt;
use std::ptr::null_mut;

use cuda::Grid;

use crate::{FOLDER, KERNELS, assert_passes, assert_rejected, open_gpu, raw, run_in_subprocess};

const INVALID_VALUE: i32 = 1;
const INVALID_HANDLE: i32 = 400;

#[test]
fn calls_require_the_context_that_owns_their_handles() {
    assert_passes(&[], "cuInit was not called", || {
        // 3 is CUDA_ERROR_NOT_INITIALIZED.
        assert_eq!(raw!(cuStreamSynchronize(0usize)), 3);
    });

    assert_passes(&[], "this thread has no context", || {
        let stream = open_gpu(0).compute_stream();
        let other_thread = std::thread::spawn(move || raw!(cuStreamSynchronize(stream.as_raw())));
        // 201 is CUDA_ERROR_INVALID_CONTEXT.
        assert_eq!(other_thread.join().expect("it ends"), 201);
    });

    assert_passes(&[], "the stream is of GPU 0, but the context is of GPU 1", || {
        let [first_gpu, _] = [0, 1].map(open_gpu);
        assert_eq!(raw!(cuStreamSynchronize(first_gpu.compute_stream().as_raw())), INVALID_HANDLE);
    });

    assert_passes(&[], "there is no default stream", || {
        open_gpu(0);
        assert_eq!(raw!(cuStreamSynchronize(0usize)), INVALID_HANDLE);
    });

    assert_rejected("CUDA_ERROR_INVALID_VALUE", "the memory is of GPU 1", |first_gpu| {
        let out = first_gpu.zeros::<f32>(1);
        let from = open_gpu(1).zeros::<f32>(1);
        first_gpu.launch(&KERNELS, "copy", Grid::elementwise(1), &[&out, &from, &1]);
    });
}

#[test]
fn rejects_out_of_bounds_and_overlapping_writes() {
    assert_passes(&[], "13 bytes from byte 4 on leave an allocation of 16 bytes", || {
        let gpu = open_gpu(0);
        let buffer = gpu.zeros::<u8>(16);
        let stream = gpu.compute_stream().as_raw();
        assert_eq!(raw!(cuMemsetD8Async(buffer.address() + 4, 0u8, 12usize, stream)), 0);
        assert_eq!(
            raw!(cuMemsetD8Async(buffer.address() + 4, 0u8, 13usize, stream)),
            INVALID_VALUE
        );
    });

    assert_rejected("CUDA_ERROR_INVALID_VALUE", "overlap", |gpu| {
        let buffer = gpu.zeros::<f32>(3);
        gpu.compute_stream().copy(&buffer.view(0..2), &buffer.view(1..3));
    });
}

#[test]
fn host_and_device_pointers_are_not_interchangeable() {
    assert_passes(&[], "is not memory of a GPU", || {
        let stream = open_gpu(0).compute_stream().as_raw();
        let mut host_byte = 0u8;
        assert_eq!(raw!(cuMemsetD8Async(&raw mut host_byte, 0u8, 1usize, stream)), INVALID_VALUE);
    });

    assert_passes(&[], "is not memory of the host", || {
        let buffer = open_gpu(0).zeros::<u8>(1);
        assert_eq!(
            raw!(cuMemcpyDtoH_v2(buffer.address(), buffer.address(), 1usize)),
            INVALID_VALUE
        );
    });

    assert_passes(&[], "not inside of pinned memory", || {
        let gpu = open_gpu(0);
        let to = gpu.zeros::<u8>(1);
        let host_byte = 0u8;
        let stream = gpu.compute_stream().as_raw();
        let code = raw!(cuMemcpyHtoDAsync_v2(to.address(), &raw const host_byte, 1usize, stream));
        assert_eq!(code, INVALID_VALUE);
    });

    let child_output = run_in_subprocess(&[], || {
        let gpu = open_gpu(0);
        gpu.load(&KERNELS).expect("they compile");
        let buffer = gpu.upload(&[7u8]);
        assert_eq!(buffer.read(), [7]);
        // SAFETY: this read is deliberately invalid, but can only crash this child process.
        assert_eq!(unsafe { (buffer.address() as *const u8).read_volatile() }, 7);
    });

    // The mock can only detect the read on a CPU with memory protection keys.
    let has_protection_keys =
        std::fs::read_to_string("/proc/cpuinfo").is_ok_and(|it| it.contains(" ospke"));
    if let Some(child_output) = child_output.filter(|_| has_protection_keys) {
        let stderr = String::from_utf8_lossy(&child_output.stderr);
        assert!(stderr.contains("the host reads or writes memory of a GPU"), "{stderr}");
        // Signal 11 is SIGSEGV.
        assert_eq!(child_output.status.signal(), Some(11));
    }
}

#[test]
fn detects_use_after_free_and_double_free() {
    assert_rejected("CUDA_ERROR_ILLEGAL_ADDRESS", "kernel copy: 0x", |gpu| {
        let freed_buffer = gpu.zeros::<f32>(1);
        assert_eq!(raw!(cuMemFreeAsync(freed_buffer.address(), gpu.compute_stream().as_raw())), 0);
        gpu.launch(
            &KERNELS,
            "copy",
            Grid::elementwise(1),
            &[&gpu.zeros::<f32>(1), &freed_buffer, &1],
        );
    });

    assert_rejected("CUDA_ERROR_ILLEGAL_ADDRESS", "the memory is freed already", |gpu| {
        let freed_buffer = gpu.zeros::<f32>(1);
        assert_eq!(raw!(cuMemFreeAsync(freed_buffer.address(), gpu.compute_stream().as_raw())), 0);
    });
}

#[test]
fn rejects_corrupt_images_and_wrong_architectures() {
    let folder = FOLDER.to_str().expect("it is text");
    assert_passes(
        &[(cuda::library::LIBRARY_DIRS_ENV_VAR, folder)],
        "the image is for sm_80",
        || {
            let compiler = cuda::Compiler::from_environment().expect("it opens");
            let compile_for =
                |target| compiler.compile(&KERNELS, target, &[]).expect("they compile").code;
            let load = |code: &[u8]| {
                let mut module: *mut c_void = null_mut();
                raw!(cuModuleLoadData(&raw mut module, code.as_ptr()))
            };

            open_gpu(0);
            let mut corrupt_image = compile_for(90);
            corrupt_image[100] ^= 1;
            // The mock GPU is sm_90. 209 is CUDA_ERROR_NO_BINARY_FOR_GPU, and 200 is
            // CUDA_ERROR_INVALID_IMAGE.
            assert_eq!(
                [compile_for(90), compile_for(80), corrupt_image].map(|code| load(&code)),
                [0, 209, 200]
            );
        },
    );
}
