//! Mistakes with contexts, handles and pointers.

use std::ffi::c_void;
use std::os::unix::process::ExitStatusExt;
use std::ptr::null_mut;

use cuda::Grid;

use crate::{FOLDER, KERNELS, alone, gpu, passes, raw, refused};

const INVALID_VALUE: i32 = 1;
const INVALID_HANDLE: i32 = 400;

#[test]
fn a_call_needs_the_context_of_its_handles() {
    passes(&[], "cuInit was not called", || {
        assert_eq!(raw!(cuStreamSynchronize(0usize)), 3);
    });
    passes(&[], "this thread has no context", || {
        let stream = gpu(0).compute();
        let other = std::thread::spawn(move || raw!(cuStreamSynchronize(stream.raw())));
        assert_eq!(other.join().expect("it ends"), 201);
    });
    passes(&[], "the stream is of GPU 0, but the context is of GPU 1", || {
        let [first, _] = [0, 1].map(gpu);
        assert_eq!(raw!(cuStreamSynchronize(first.compute().raw())), INVALID_HANDLE);
    });
    passes(&[], "there is no default stream", || {
        gpu(0);
        assert_eq!(raw!(cuStreamSynchronize(0usize)), INVALID_HANDLE);
    });
    refused("CUDA_ERROR_INVALID_VALUE", "the memory is of GPU 1", |first| {
        let (out, from) = (first.zeros::<f32>(1), gpu(1).zeros::<f32>(1));
        first.launch(&KERNELS, "copy", Grid::each(1), &[&out, &from, &1]);
    });
}

#[test]
fn copies_must_stay_in_their_memory() {
    passes(&[], "13 bytes from byte 4 on leave an allocation of 16 bytes", || {
        let gpu = gpu(0);
        let (buffer, stream) = (gpu.zeros::<u8>(16), gpu.compute().raw());
        assert_eq!(raw!(cuMemsetD8Async(buffer.address() + 4, 0u8, 12usize, stream)), 0);
        assert_eq!(
            raw!(cuMemsetD8Async(buffer.address() + 4, 0u8, 13usize, stream)),
            INVALID_VALUE
        );
    });
    refused("CUDA_ERROR_INVALID_VALUE", "overlap", |gpu| {
        let buffer = gpu.zeros::<f32>(3);
        gpu.compute().copy(&buffer.view(0..2), &buffer.view(1..3));
    });
}

#[test]
fn pointers_of_the_host_and_of_a_gpu_differ() {
    passes(&[], "is not memory of a GPU", || {
        let (stream, mut host) = (gpu(0).compute().raw(), 0u8);
        assert_eq!(raw!(cuMemsetD8Async(&raw mut host, 0u8, 1usize, stream)), INVALID_VALUE);
    });
    passes(&[], "is not memory of the host", || {
        let buffer = gpu(0).zeros::<u8>(1);
        assert_eq!(
            raw!(cuMemcpyDtoH_v2(buffer.address(), buffer.address(), 1usize)),
            INVALID_VALUE
        );
    });
    passes(&[], "not inside of pinned memory", || {
        let gpu = gpu(0);
        let (to, host, stream) = (gpu.zeros::<u8>(1), 0u8, gpu.compute().raw());
        let code = raw!(cuMemcpyHtoDAsync_v2(to.address(), &raw const host, 1usize, stream));
        assert_eq!(code, INVALID_VALUE);
    });
    let read = alone(&[], || {
        let gpu = gpu(0);
        gpu.load(&KERNELS).expect("they compile");
        let buffer = gpu.upload(&[7u8]);
        assert_eq!(buffer.read(), [7]);
        // SAFETY: not at all, but it ends only this child.
        assert_eq!(unsafe { (buffer.address() as *const u8).read_volatile() }, 7);
    });
    // Only a processor with protection keys can tell.
    let has_keys = std::fs::read_to_string("/proc/cpuinfo").is_ok_and(|it| it.contains(" ospke"));
    if let Some(read) = read.filter(|_| has_keys) {
        let said = String::from_utf8_lossy(&read.stderr);
        assert!(said.contains("the host reads or writes memory of a GPU"), "{said}");
        assert_eq!(read.status.signal(), Some(11));
    }
}

#[test]
fn freed_memory_cannot_be_used_or_freed() {
    refused("CUDA_ERROR_ILLEGAL_ADDRESS", "kernel copy: 0x", |gpu| {
        let freed = gpu.zeros::<f32>(1);
        assert_eq!(raw!(cuMemFreeAsync(freed.address(), gpu.compute().raw())), 0);
        gpu.launch(&KERNELS, "copy", Grid::each(1), &[&gpu.zeros::<f32>(1), &freed, &1]);
    });
    refused("CUDA_ERROR_ILLEGAL_ADDRESS", "the memory is freed already", |gpu| {
        let freed = gpu.zeros::<f32>(1);
        assert_eq!(raw!(cuMemFreeAsync(freed.address(), gpu.compute().raw())), 0);
    });
}

#[test]
fn an_image_must_be_whole_and_fit_the_gpu() {
    let folder = FOLDER.to_str().expect("it is text");
    passes(&[(cuda::library::FOLDERS_VARIABLE, folder)], "the image is for sm_80", || {
        let compiler = cuda::Compiler::from_environment().expect("it opens");
        let code = |target| compiler.compile(&KERNELS, target, &[]).expect("they compile").code;
        let load = |code: &[u8]| {
            let mut module: *mut c_void = null_mut();
            raw!(cuModuleLoadData(&raw mut module, code.as_ptr()))
        };
        gpu(0);
        let mut damaged = code(90);
        damaged[100] ^= 1;
        assert_eq!([code(90), code(80), damaged].map(|code| load(&code)), [0, 209, 200]);
    });
}
