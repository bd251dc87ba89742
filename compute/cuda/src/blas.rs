//! Matrix multiplication with cuBLAS.

use std::ffi::{c_int, c_void};
use std::ptr::null_mut;
use std::sync::PoisonError;

use cudarc::cublas::sys::{self as blas, cublasComputeType_t as Compute, cudaDataType};

use crate::buffer::{Buffer, Element};
use crate::error::{Error, unwrap_or_raise};
use crate::functions::RawHandle;
use crate::gpu::{CublasContext, Gpu, Precision};

/// The size that NVIDIA recommends for its newest GPUs. A dedicated workspace makes cuBLAS
/// deterministic.
const WORKSPACE_BYTES: usize = 32 << 20;
/// For a matrix without this alignment, cuBLAS picks a slower kernel with a different summation
/// order.
const ALIGNMENT_BYTES: u64 = 16;

/// A matmul operand: a row-major matrix, or its transpose.
#[derive(Clone, Debug)]
pub struct Matrix<T: Element> {
    values: Buffer<T>,
    /// The column count as stored, before any transposition.
    columns: usize,
    is_transposed: bool,
}

impl<T: Element> Matrix<T> {
    /// Wraps a buffer as a row-major matrix.
    pub fn new(values: Buffer<T>, columns: usize) -> Self {
        assert!(values.len().is_multiple_of(columns), "{values:?} must form rows of {columns}");
        Self { values, columns, is_transposed: false }
    }

    /// Returns the transpose without copying.
    pub fn transposed(self) -> Self {
        Self { is_transposed: !self.is_transposed, ..self }
    }

    /// Returns `[rows, columns]`.
    pub fn shape(&self) -> [usize; 2] {
        let rows = self.values.len() / self.columns;
        if self.is_transposed { [self.columns, rows] } else { [rows, self.columns] }
    }

    fn to_aligned(&self) -> Self {
        let values =
            if is_aligned(&self.values) { self.values.clone() } else { self.values.deep_copy() };
        Self { values, ..*self }
    }

    fn transpose_op(&self) -> blas::cublasOperation_t {
        match self.is_transposed {
            true => blas::cublasOperation_t::CUBLAS_OP_T,
            false => blas::cublasOperation_t::CUBLAS_OP_N,
        }
    }
}

impl CublasContext {
    fn new(gpu: Gpu) -> Result<Self, Error> {
        let cublas = &gpu.libraries().cublas;
        let mut handle = null_mut();
        let workspace = gpu.alloc_uninit(WORKSPACE_BYTES);

        // SAFETY: `cublasCreate` writes one handle, which is never destroyed. The stream is set
        // before the workspace, because setting the stream resets the workspace.
        unsafe {
            check_status("cublasCreate", (cublas.cublasCreate_v2)(&mut handle))?;
            check_status(
                "cublasSetStream",
                (cublas.cublasSetStream_v2)(handle, gpu.compute_stream().as_raw().cast()),
            )?;
            check_status(
                "cublasSetWorkspace",
                (cublas.cublasSetWorkspace_v2)(handle, device_pointer(&workspace), WORKSPACE_BYTES),
            )?;
            // Without this mode, cuBLAS may accumulate partial sums in bf16 when the output is
            // bf16.
            let mode = blas::cublasMath_t::CUBLAS_MATH_DISALLOW_REDUCED_PRECISION_REDUCTION;
            check_status("cublasSetMathMode", (cublas.cublasSetMathMode)(handle, mode))?;
        }
        Ok(Self { handle: RawHandle(handle), _workspace: workspace })
    }
}

impl Gpu {
    /// Returns the matmul precision, which defaults to [`Precision::F32`].
    pub fn precision(self) -> Precision {
        *self.0.precision.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Sets the precision of all later matmuls.
    pub fn set_precision(self, precision: Precision) {
        *self.0.precision.lock().unwrap_or_else(PoisonError::into_inner) = precision;
    }

    /// Computes `out = left · right`, or `out += left · right` if `accumulate` is set.
    ///
    /// The inputs are `f32` or `bf16`, and `out` is the same type or `f32`. Unless the precision is
    /// [`Precision::F32`], `f32` inputs may be rounded to TF32. A matrix that is not 16-byte
    /// aligned is copied.
    ///
    /// # Panics
    /// If the shapes do not match.
    pub fn matmul<T: Element, O: Element>(
        self,
        [left, right]: [&Matrix<T>; 2],
        out: &Buffer<O>,
        accumulate: bool,
    ) {
        let [rows, inner] = left.shape();
        let [right_rows, columns] = right.shape();
        assert!(
            inner == right_rows && out.len() == rows * columns,
            "{left:?} · {right:?} must fit {out:?}"
        );

        // cuBLAS sums in a different order for unaligned matrices. Use aligned copies, so that the
        // result does not depend on the offset at which sharding has placed a matrix.
        if !is_aligned(out) {
            let aligned_out =
                if accumulate { out.deep_copy() } else { self.alloc_uninit(out.len()) };
            self.matmul([left, right], &aligned_out, accumulate);
            return self.compute_stream().copy(&aligned_out, out);
        }
        let [left, right] = [left, right].map(Matrix::to_aligned);

        let (input_type, compute_type) = match (T::NAME, self.precision()) {
            ("float", Precision::F32) => (cudaDataType::CUDA_R_32F, Compute::CUBLAS_COMPUTE_32F),
            ("float", _) => (cudaDataType::CUDA_R_32F, Compute::CUBLAS_COMPUTE_32F_FAST_TF32),
            ("bf16", _) => (cudaDataType::CUDA_R_16BF, Compute::CUBLAS_COMPUTE_32F),
            (other, _) => panic!("matrix multiplication does not support {other}"),
        };
        assert!([T::NAME, "float"].contains(&O::NAME), "{left:?} cannot produce {out:?}");
        let output_type = if O::NAME == T::NAME { input_type } else { cudaDataType::CUDA_R_32F };

        let mut blas = self.0.blas.lock().unwrap_or_else(PoisonError::into_inner);
        unwrap_or_raise(self.enter());
        let handle = blas.get_or_insert_with(|| unwrap_or_raise(CublasContext::new(self))).handle.0;

        // An oversized dimension becomes -1, which cuBLAS rejects.
        let to_c_int = |size: usize| c_int::try_from(size).unwrap_or(-1);
        let alpha = 1f32;
        let beta = f32::from(accumulate);
        // cuBLAS is column-major, so it sees every matrix transposed and computes outᵀ = rightᵀ ·
        // leftᵀ. The batch count is 1, so the batch strides are 0.
        // SAFETY: each buffer holds its whole matrix, as the assertions above checked.
        #[rustfmt::skip]
        let code = unsafe {
            (self.libraries().cublas.cublasGemmStridedBatchedEx)(
                handle, right.transpose_op(), left.transpose_op(), to_c_int(columns), to_c_int(rows), to_c_int(inner),
                (&raw const alpha).cast(),
                device_pointer(&right.values), input_type, to_c_int(right.columns), 0,
                device_pointer(&left.values), input_type, to_c_int(left.columns), 0,
                (&raw const beta).cast(),
                device_pointer(out), output_type, to_c_int(columns), 0,
                1, compute_type, blas::cublasGemmAlgo_t::CUBLAS_GEMM_DEFAULT,
            )
        };
        unwrap_or_raise(check_status("cublasGemmStridedBatchedEx", code));
    }
}

fn is_aligned<T: Element>(buffer: &Buffer<T>) -> bool {
    buffer.address().is_multiple_of(ALIGNMENT_BYTES)
}

fn device_pointer<T: Element>(buffer: &Buffer<T>) -> *mut c_void {
    std::ptr::without_provenance_mut(buffer.address() as usize)
}

fn check_status(call: &str, code: c_int) -> Result<(), Error> {
    let name = match code {
        0 => return Ok(()),
        // CUBLAS_STATUS_ALLOC_FAILED
        3 => return Err(Error::OUT_OF_MEMORY),
        1 => "CUBLAS_STATUS_NOT_INITIALIZED",
        7 => "CUBLAS_STATUS_INVALID_VALUE",
        8 => "CUBLAS_STATUS_ARCH_MISMATCH",
        11 => "CUBLAS_STATUS_MAPPING_ERROR",
        13 => "CUBLAS_STATUS_EXECUTION_FAILED",
        14 => "CUBLAS_STATUS_INTERNAL_ERROR",
        15 => "CUBLAS_STATUS_NOT_SUPPORTED",
        16 => "CUBLAS_STATUS_LICENSE_ERROR",
        _ => &format!("cuBLAS status {code}"),
    };
    Err(Error::Failed { call: call.into(), message: name.into() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn matmul_accepts_unaligned_matrices() {
        let gpu = crate::testing::mock_gpu();
        let buffer = gpu.upload(&[9f32, 1.0, 2.0, 3.0, 4.0, 10.0, 20.0, 9.0]);
        let [row, square] = [1..3, 1..5].map(|range| Matrix::new(buffer.view(range), 2));

        // `true` adds the product to the output, and `false` below overwrites the output.
        gpu.matmul([&row, &square], &buffer.view(5..7), true);
        assert_eq!(buffer.read()[4..], [4.0, 17.0, 30.0, 9.0]);

        gpu.matmul([&row, &square.transposed()], &buffer.view(5..7), false);
        assert_eq!(buffer.read()[4..], [4.0, 5.0, 11.0, 9.0]);
    }
}
