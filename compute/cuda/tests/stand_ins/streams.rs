//! Missing events and waits. They are found whichever stream happens to be faster.

use cuda::{Buffer, Gpu, Grid};

use crate::{KERNELS, gpu, passes, raw, refused};

const ILLEGAL: &str = "CUDA_ERROR_ILLEGAL_ADDRESS";

/// Two buffers that both streams may use.
fn shared(gpu: Gpu) -> [Buffer; 2] {
    let buffers = [gpu.upload(&[1f32, 2.0]), gpu.zeros(2)];
    gpu.exchanges().after(&gpu.compute().record());
    buffers
}

#[test]
fn events_and_waits_order_the_streams() {
    passes(&[], "", || {
        let gpu = gpu(0);
        let [from, to] = shared(gpu);
        gpu.exchanges().copy(&from.view(0..1), &to.view(0..1));
        // Both may read the same memory, and write different parts.
        gpu.compute().copy(&from.view(0..1), &to.view(1..2));
        gpu.compute().after(&gpu.exchanges().record());
        assert_eq!(to.read(), [1.0, 1.0]);
        gpu.exchanges().copy(&from, &to);
        gpu.exchanges().wait();
        // A launch does not race with itself.
        gpu.launch(&KERNELS, "copy", Grid::each(2), &[&to, &to, &2]);
        drop(from);
        assert_eq!(to.read(), [1.0, 2.0]);
    });
}

#[test]
fn a_missing_event_is_refused() {
    refused(ILLEGAL, "this stream has not waited for the allocation", |gpu| {
        gpu.exchanges().copy(&gpu.unwritten::<f32>(1), &gpu.unwritten(1));
    });
    refused(ILLEGAL, "has not waited for kernel copy, which writes the same memory", |gpu| {
        let [first, second] = shared(gpu);
        gpu.launch(&KERNELS, "copy", Grid::each(2), &[&second, &first, &2]);
        gpu.exchanges().copy(&second, &first);
    });
    refused(ILLEGAL, "has not waited for cuMemcpyDtoDAsync, which reads the same memory", |gpu| {
        let [from, to] = shared(gpu);
        gpu.exchanges().copy(&from, &to);
        gpu.compute().copy(&gpu.zeros(2), &from);
    });
    refused(ILLEGAL, "cuMemFreeAsync: this stream has not waited for cuMemcpyDtoDAsync", |gpu| {
        let [from, to] = shared(gpu);
        gpu.exchanges().copy(&from, &to);
    });
}

#[test]
fn a_missing_wait_is_refused() {
    refused(ILLEGAL, "cuMemcpyDtoH: a race: the host has not waited", |gpu| {
        let [from, to] = shared(gpu);
        gpu.exchanges().copy(&from, &to);
        to.read();
    });
    refused("CUDA_ERROR_NOT_READY", "the host has not waited for the event", |gpu| {
        let start = gpu.compute().record_time();
        gpu.compute().record_time().since(&start);
    });
    refused("CUDA_ERROR_INVALID_HANDLE", "the event has no timing", |gpu| {
        let event = gpu.compute().record();
        gpu.wait();
        event.since(&event);
    });
    passes(&[], "the event was not created", || {
        gpu(0);
        assert_eq!(raw!(cuEventQuery(8usize)), 400);
    });
}
