//! Tests the mock cuBLASLt.

use std::ffi::c_void;
use std::ptr::null_mut;

use cuda::{Buffer, Epilogue, Gpu, Matrix, Precision};
use half::bf16;

use crate::{assert_passes, assert_rejected, open_gpu, raw};

/// The raw cuBLASLt arguments for `C = A · B` with 2×2 matrices.
struct GemmCall {
    handle: *mut c_void,
    stream: *mut c_void,
    workspace_address: u64,
    a_address: u64,
    /// A `cudaDataType`: 0 is f32, and 14 is bf16.
    a_type: i32,
    a_leading_dim: i64,
    b: Buffer,
    c: Buffer,
    _a_buffer: Buffer,
}

impl GemmCall {
    fn new(gpu: Gpu) -> Self {
        let a = gpu.upload(&[1f32, 2.0, 3.0, 4.0]);
        let b = gpu.upload(&[5f32, 6.0, 7.0, 8.0]);
        let mut handle: *mut c_void = null_mut();
        assert_eq!(raw!(cublasLtCreate(&raw mut handle)), 0);
        Self {
            handle,
            stream: gpu.compute_stream().as_raw(),
            workspace_address: 0,
            a_address: a.address(),
            a_type: 0,
            a_leading_dim: 2,
            b,
            c: gpu.alloc_uninit(4),
            _a_buffer: a,
        }
    }

    #[rustfmt::skip]
    fn run(&self) -> i32 {
        let alpha = 1f32;
        let beta = 0f32;
        let [mut a, mut dense, mut operation, mut preference] = [null_mut::<c_void>(); 4];
        raw!(cublasLtMatrixLayoutCreate(&raw mut a, self.a_type, 2u64, 2u64, self.a_leading_dim));
        raw!(cublasLtMatrixLayoutCreate(&raw mut dense, 0, 2u64, 2u64, 2i64));
        // 68 is CUBLAS_COMPUTE_32F.
        raw!(cublasLtMatmulDescCreate(&raw mut operation, 68, 0));
        raw!(cublasLtMatmulPreferenceCreate(&raw mut preference));

        // A proposal starts with its algorithm.
        let mut proposal = [0u64; 12];
        let mut count = 0;
        raw!(cublasLtMatmulAlgoGetHeuristic(
            self.handle, operation, a, dense, dense, dense, preference, 1, proposal.as_mut_ptr(), &raw mut count
        ));
        raw!(cublasLtMatmul(
            self.handle, operation, &raw const alpha, self.a_address, a, self.b.address(), dense,
            &raw const beta, self.c.address(), dense, self.c.address(), dense,
            proposal.as_ptr(), self.workspace_address, 0usize, self.stream
        ))
    }
}

#[test]
fn matrices_are_in_column_major_order() {
    let gemm = GemmCall::new(open_gpu(0));
    assert_eq!(gemm.run(), 0);
    // (1 3; 2 4) · (5 7; 6 8)
    assert_eq!(gemm.c.read(), [23.0, 34.0, 31.0, 46.0]);
}

#[test]
fn matmul_handles_odd_sizes_and_transposed_operands() {
    let gpu = open_gpu(0);
    let [rows, inner, columns] = [7, 5, 37];
    let values =
        |count| (0..count).map(|index| (index * 7 % 23) as f32 - 11.0).collect::<Vec<f32>>();
    let left = values(rows * inner);
    let right = values(inner * columns);

    for [transpose_left, transpose_right] in
        [[false, false], [false, true], [true, false], [true, true]]
    {
        let term = |row: usize, index: usize, column: usize| {
            left[if transpose_left { index * rows + row } else { row * inner + index }]
                * right[if transpose_right {
                    column * inner + index
                } else {
                    index * columns + column
                }]
        };
        let sum =
            |cell| (0..inner).map(|index| term(cell / columns, index, cell % columns)).sum::<f32>();

        let matrix = |values: &[f32], [rows, columns]: [usize; 2], is_transposed| {
            let values =
                gpu.upload(&values.iter().map(|it| bf16::from_f32(*it)).collect::<Vec<_>>());
            if is_transposed {
                Matrix::new(values, rows).transposed()
            } else {
                Matrix::new(values, columns)
            }
        };
        let operands = [
            matrix(&left, [rows, inner], transpose_left),
            matrix(&right, [inner, columns], transpose_right),
        ];

        let out = gpu.alloc_uninit::<f32>(rows * columns);
        // The first call overwrites `out` and the second adds to it, which doubles the result.
        gpu.matmul(operands.each_ref(), &out, false);
        gpu.matmul(operands.each_ref(), &out, true);
        assert_eq!(out.read(), (0..rows * columns).map(|cell| 2.0 * sum(cell)).collect::<Vec<_>>());
    }
}

#[test]
fn matmul_adds_its_epilogue_and_leaves_the_padding_alone() {
    let gpu = open_gpu(0);
    let left = Matrix::padded(gpu.upload(&[1f32, f32::NAN, 2.0, f32::NAN]), 1, 2);
    let right = Matrix::new(gpu.upload(&[3f32, 4.0]), 2);
    let out = gpu.upload(&[-1f32; 6]);
    let epilogue = Epilogue {
        addend: Some(gpu.upload(&[10f32, 20.0, 0.0, 30.0, 40.0, 0.0])),
        bias: Some(gpu.upload(&[100f32, 200.0])),
    };
    gpu.matmul_with([&left, &right], &Matrix::padded(out.clone(), 2, 3), epilogue);
    assert_eq!(out.read(), [113.0, 224.0, -1.0, 136.0, 248.0, -1.0]);
}

#[test]
fn tf32_keeps_eleven_bits() {
    let gpu = open_gpu(0);
    let operands = [vec![1024.25f32, 1024.75], vec![1.0]].map(|it| Matrix::new(gpu.upload(&it), 1));
    for (precision, expected) in
        [(Precision::F32, [1024.25, 1024.75]), (Precision::Tf32, [1024.0, 1025.0])]
    {
        let out = gpu.alloc_uninit::<f32>(2);
        gpu.set_precision(precision);
        gpu.matmul(operands.each_ref(), &out, false);
        assert_eq!(out.read(), expected);
    }
}

#[test]
fn rejects_invalid_arguments() {
    let status_with = |change: fn(&mut GemmCall)| {
        let mut gemm = GemmCall::new(open_gpu(0));
        change(&mut gemm);
        gemm.run()
    };

    // The cuBLAS statuses are INVALID_VALUE (7), EXECUTION_FAILED (13) and NOT_SUPPORTED (15).
    assert_passes(&[], "the leading dimension of A is 1", || {
        assert_eq!(status_with(|it| it.a_leading_dim = 1), 7)
    });
    assert_passes(&[], "leave an allocation of 16 bytes", || {
        assert_eq!(status_with(|it| it.a_leading_dim = 3), 13)
    });
    assert_passes(&[], "A is misaligned", || assert_eq!(status_with(|it| it.a_address += 2), 7));
    assert_passes(&[], "no product of types 14 and 0", || {
        assert_eq!(status_with(|it| it.a_type = 14), 15)
    });
    assert_passes(&[], "the handle is of another GPU", || {
        assert_eq!(status_with(|_| _ = open_gpu(1)), 13)
    });

    assert_passes(&[], "the workspace is not aligned", || {
        assert_eq!(status_with(|it| it.workspace_address = it.a_address + 4), 7);
    });

    assert_rejected("CUBLAS_STATUS_INVALID_VALUE", "D overlaps a factor", |gpu| {
        let values = gpu.zeros::<f32>(4);
        gpu.matmul([&Matrix::new(values.clone(), 2); 2], &values, false);
    });
}
