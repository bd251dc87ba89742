//! Tests downloads to pinned memory. The mock fails any write or free that could overtake them.

use cuda::{Buffer, Gpu, Grid};

use crate::{KERNELS, assert_passes, open_gpu};

/// The library pins this many bytes at a time.
const PIECE_BYTES: usize = 64 << 20;

fn overwrite(buffer: &Buffer, value: f32) {
    let source = buffer.gpu().upload(&vec![value; buffer.len()]);
    buffer.gpu().launch(&KERNELS, "copy", Grid::elementwise(2), &[buffer, &source, &buffer.len()]);
}

#[test]
fn a_download_has_the_values_from_before_later_changes() {
    assert_passes(&[], "", || {
        let gpu = open_gpu(0);
        let [updated, written, freed] = [1f32, 2.0, 3.0].map(|value| gpu.upload(&[value; 2]));
        let address = updated.address();
        let download = gpu.start_download(&[
            updated.view(0..1),
            updated.view(1..2),
            written.view(1..2),
            freed,
        ]);

        let updated = updated.into_unique();
        assert_eq!(updated.address(), address, "the download does not force a copy");
        overwrite(&updated, 7.0);
        written.write(&[8.0; 2]);

        let memory = download.wait().expect("the GPU works");
        assert_eq!(bytemuck::cast_slice::<u8, f32>(memory.as_ref()), [1.0, 1.0, 2.0, 3.0, 3.0]);
        assert_eq!([updated.read(), written.read()], [[7.0; 2], [8.0; 2]]);
    });
}

#[test]
fn a_download_fails_if_the_gpu_has_failed() {
    assert_passes(&[], "a race", || {
        let gpu = open_gpu(0);
        let buffer = gpu.upload(&[1f32; 2]);
        let download = gpu.start_download(std::slice::from_ref(&buffer));
        // This write skips `is_unique`, so nothing orders it after the download.
        cuda::catch(|| overwrite(&buffer, 7.0)).expect_err("it races");
        assert!(download.wait().is_err());
    });
}

#[test]
fn pinned_memory_is_reused_but_never_shared() {
    assert_passes(&[], "", || {
        let gpu = open_gpu(0);
        gpu.reserve_pinned_memory(100);
        let mut first = gpu.pinned_memory(100);
        first.as_mut().fill(5);

        let second = gpu.start_download(&[gpu.upload(&[9u8; 100])]).wait().expect("copied");
        assert_eq!([first.as_ref(), second.as_ref()], [[5; 100], [9; 100]]);

        drop(first);
        assert_eq!(gpu.pinned_memory(100).as_ref(), [5; 100]);
    });
}

fn copy_across_pieces(gpu: Gpu) {
    let mut bytes = Vec::from_iter(0..251u8).repeat(PIECE_BYTES / 251 + 2);
    let buffer = gpu.upload(&bytes);
    let memory = gpu.start_download(&[buffer.view(0..3), buffer]).wait().expect("copied");
    assert!(memory.upload::<u8>(3..3 + bytes.len()).read() == bytes);

    bytes.splice(0..0, [0, 1, 2]);
    assert!(memory.as_ref() == bytes);
    drop(memory);
    gpu.reserve_pinned_memory(0);
}

#[test]
fn copies_span_pieces_whether_or_not_they_can_be_pinned() {
    assert_passes(&[], "", || copy_across_pieces(open_gpu(0)));
    assert_passes(&[("STANDIN_NO_REGISTERING", "1")], "", || copy_across_pieces(open_gpu(0)));
}
