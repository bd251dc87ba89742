//! Checks that the mock detects missing synchronization, whichever stream happens to run first.

use cuda::{Buffer, Gpu, Grid};

use crate::{KERNELS, assert_passes, assert_rejected, open_gpu, raw};

const ILLEGAL_ADDRESS: &str = "CUDA_ERROR_ILLEGAL_ADDRESS";

/// Creates two buffers that both streams may use.
fn shared_buffers(gpu: Gpu) -> [Buffer; 2] {
    let buffers = [gpu.upload(&[1f32, 2.0]), gpu.zeros(2)];
    gpu.communication_stream().wait_for_event(&gpu.compute_stream().record_event());
    buffers
}

#[test]
fn events_and_waits_order_the_streams() {
    assert_passes(&[], "", || {
        let gpu = open_gpu(0);
        let [from, to] = shared_buffers(gpu);
        gpu.communication_stream().copy(&from.view(0..1), &to.view(0..1));
        // Both streams may read the same memory and write disjoint ranges.
        gpu.compute_stream().copy(&from.view(0..1), &to.view(1..2));
        gpu.compute_stream().wait_for_event(&gpu.communication_stream().record_event());
        assert_eq!(to.read(), [1.0, 1.0]);

        gpu.communication_stream().copy(&from, &to);
        gpu.communication_stream().wait();
        // A launch does not race with itself.
        gpu.launch(&KERNELS, "copy", Grid::elementwise(2), &[&to, &to, &2]);
        drop(from);
        assert_eq!(to.read(), [1.0, 2.0]);
    });
}

#[test]
fn detects_missing_synchronization_between_streams() {
    assert_rejected(ILLEGAL_ADDRESS, "this stream has not waited for the allocation", |gpu| {
        gpu.communication_stream().copy(&gpu.alloc_uninit::<f32>(1), &gpu.alloc_uninit(1));
    });

    assert_rejected(
        ILLEGAL_ADDRESS,
        "has not waited for kernel copy, which writes the same memory",
        |gpu| {
            let [first, second] = shared_buffers(gpu);
            gpu.launch(&KERNELS, "copy", Grid::elementwise(2), &[&second, &first, &2]);
            gpu.communication_stream().copy(&second, &first);
        },
    );

    assert_rejected(
        ILLEGAL_ADDRESS,
        "has not waited for cuMemcpyDtoDAsync, which reads the same memory",
        |gpu| {
            let [from, to] = shared_buffers(gpu);
            gpu.communication_stream().copy(&from, &to);
            gpu.compute_stream().copy(&gpu.zeros(2), &from);
        },
    );

    assert_rejected(
        ILLEGAL_ADDRESS,
        "cuMemFreeAsync: this stream has not waited for cuMemcpyDtoDAsync",
        |gpu| {
            let [from, to] = shared_buffers(gpu);
            gpu.communication_stream().copy(&from, &to);
        },
    );
}

#[test]
fn detects_missing_host_waits_and_invalid_events() {
    assert_rejected(ILLEGAL_ADDRESS, "cuMemcpyDtoH: a race: the host has not waited", |gpu| {
        let [from, to] = shared_buffers(gpu);
        gpu.communication_stream().copy(&from, &to);
        to.read();
    });

    assert_rejected("CUDA_ERROR_NOT_READY", "the host has not waited for the event", |gpu| {
        let start = gpu.compute_stream().record_timed_event();
        gpu.compute_stream().record_timed_event().elapsed_since(&start);
    });

    assert_rejected("CUDA_ERROR_INVALID_HANDLE", "the event has no timing", |gpu| {
        let event = gpu.compute_stream().record_event();
        gpu.wait();
        event.elapsed_since(&event);
    });

    assert_passes(&[], "the event was not created", || {
        open_gpu(0);
        // 8 is a made-up event handle, and 400 is CUDA_ERROR_INVALID_HANDLE.
        assert_eq!(raw!(cuEventQuery(8usize)), 400);
    });
}
