//! Tests the mock GPU's environment variables and its call trace.
//!
//! Once more than `STANDIN_DRY_ABOVE_MIB` is allocated, the mock switches to a *dry run*, which
//! measures the work of each launch without producing real results.

use cuda::{Error, Gpu, Grid, Matrix};

use crate::{KERNELS, assert_passes, mock_libraries, open_gpu, run_in_subprocess};

#[test]
fn environment_variables_configure_the_mock_gpus() {
    // This selects GPU 3, and GPU 1 by its UUID. There is no GPU 4, so the rest is ignored.
    let visible_devices = "3,GPU-5a5a5a5a-5a5a-5a5a-5a5a-5a5a5a5a5a01,4,0";
    assert_passes(&[("STANDIN_GPUS", "4"), ("CUDA_VISIBLE_DEVICES", visible_devices)], "", || {
        assert_eq!(mock_libraries().gpu_count(), Ok(2));
        assert_eq!([0, 1].map(|number| open_gpu(number).properties().uuid[15]), [3, 1]);
    });

    assert_passes(&[("STANDIN_MEMORY_MIB", "3")], "", || {
        let gpu = open_gpu(0);
        let first_buffer = gpu.alloc_uninit::<u8>(2 << 20);
        let out_of_memory =
            Error::OutOfMemory { requested: 2 << 20, free: 1 << 20, total: 3 << 20 };
        assert_eq!(cuda::catch(|| gpu.alloc_uninit::<u8>(2 << 20)).err(), Some(out_of_memory));
        drop(first_buffer);
        gpu.zeros::<u8>(3 << 20);
        gpu.wait();
    });

    // This setting makes GPU 1 compute wrong results.
    assert_passes(&[("STANDIN_WRONG_GPU", "1")], "", || {
        let square = |gpu: Gpu| {
            let out = gpu.alloc_uninit::<f32>(1);
            gpu.matmul([&Matrix::new(gpu.upload(&[2f32]), 1); 2], &out, false);
            out.read()[0]
        };
        assert_eq!([0, 1].map(open_gpu).map(square), [4.0, 5.0]);
    });
}

/// Runs the case and returns its trace lines, with tabs replaced by spaces.
#[track_caller]
fn capture_trace(dry_run_above_mib: &str, case: impl FnOnce()) -> Option<Vec<String>> {
    // The child exits without running destructors, so only the parent creates the directory.
    let folder = std::env::var_os(crate::CASE_ENV_VAR)
        .is_none()
        .then(|| tempfile::tempdir().expect("a folder"));
    let path = folder.as_ref().and_then(|it| it.path().to_str()).unwrap_or_default();
    let output = run_in_subprocess(
        &[("STANDIN_TRACE", path), ("STANDIN_DRY_ABOVE_MIB", dry_run_above_mib)],
        case,
    )?;
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));

    let file = std::fs::read_dir(path).expect("it is there").flatten().next().expect("a trace");
    let text = std::fs::read_to_string(file.path()).expect("it is text");
    Some(text.lines().map(|line| line.replace('\t', " ")).collect())
}

#[test]
fn the_trace_has_a_line_for_each_call() {
    let Some(lines) = capture_trace("", || {
        let gpu = open_gpu(2);
        let input = gpu.upload(&[1f32; 6]);
        let out = gpu.zeros::<f32>(4);
        gpu.launch(&KERNELS, "copy", Grid::elementwise(2), &[&out, &input.view(4..6), &2]);
        let operand = Matrix::new(input.clone(), 3);
        gpu.matmul([&operand, &operand.clone().transposed()], &out, false);
        gpu.communication_stream().wait_for_event(&gpu.compute_stream().record_event());
        gpu.communication_stream().copy(&input.view(0..1), &out.view(0..1));
        gpu.communication_stream().wait();
        out.read();
        gpu.wait();
    }) else {
        return;
    };

    // The columns are: action, name, GPU, stream, bytes, FLOPs, total bytes allocated.
    let expected = [
        "allocate - 2 0 24 0 24",
        "upload - 2 0 24 0 24",
        "allocate - 2 0 16 0 40",
        "memset - 2 0 16 0 40",
        "load mistakes.cu 2 - 0 0 40",
        "launch copy 2 0 24 0 40",
        "allocate - 2 0 33554432 0 33554472",
        "product f32 2x2x3 2 0 64 24 33554472",
        "copy - 2 1 8 0 33554472",
        "wait stream 2 1 0 0 33554472",
        "wait stream 2 0 0 0 33554472",
        "download - 2 - 16 0 33554472",
        "free - 2 0 16 0 33554456",
        "free - 2 0 24 0 33554432",
    ];
    assert_eq!(lines, expected);
}

#[test]
fn dry_run_measures_a_multi_gigabyte_launch() {
    let [rows, width] = [1 << 20, 1024];
    let Some(lines) = capture_trace("1", || {
        let gpu = open_gpu(0);
        assert_eq!(gpu.upload(&[2f32]).read(), [2.0]);
        // The scales are a small view of a large buffer.
        let [out, input, scales] = [(); 3].map(|()| gpu.alloc_uninit::<f32>(rows * width));
        let arguments: [&dyn cuda::Argument; 4] = [&out, &input, &scales.view(0..width), &width];
        gpu.launch(&KERNELS, "scale_rows", Grid::new(rows, 256), &arguments);
        assert!(out.view(0..1).read()[0].is_finite());
    }) else {
        return;
    };

    let launch = lines.iter().find(|line| line.starts_with("launch")).expect("it is traced");
    let numbers: Vec<usize> = launch.split(' ').filter_map(|word| word.parse().ok()).collect();
    // The numbers start with the GPU, the stream, the bytes accessed and the FLOPs.
    assert!(numbers[2].abs_diff(8 * rows * width) < rows * width / 10, "{launch}");
    assert_eq!(numbers[3], 2 * rows * width);
}

#[test]
fn a_dry_run_counts_tensor_cores_and_asynchronous_copies() {
    let Some(lines) = capture_trace("1", || {
        let gpu = open_gpu(0);
        gpu.alloc_uninit::<u8>(2 << 20);
        crate::tensor_cores::matmul_is_correct(gpu, 32, 0);
    }) else {
        return;
    };

    // The bytes of two bf16 inputs and an f32 output, then the FLOPs of a 16x8x16 product.
    let launch = format!("launch product 0 0 {} {} ", 2 * 256 + 2 * 128 + 4 * 128, 2 * 16 * 8 * 16);
    assert!(lines.iter().any(|line| line.starts_with(&launch)), "{lines:?}");
}

#[test]
fn kernels_compute_until_the_dry_run_threshold_is_exceeded() {
    assert_passes(&[("STANDIN_DRY_ABOVE_MIB", "1")], "", || {
        let gpu = open_gpu(0);
        let out = gpu.alloc_uninit::<f32>(1);
        gpu.launch(&KERNELS, "copy", Grid::elementwise(1), &[&out, &gpu.upload(&[2f32]), &1]);
        assert_eq!(out.read(), [2.0]);
        gpu.alloc_uninit::<u8>(1 << 20);
        // In a dry run, reads return the filler byte 0x3f.
        assert_eq!(out.read()[0].to_bits(), 0x3f3f_3f3f);
    });
}
