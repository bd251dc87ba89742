//! Matrix multiplication with cuBLASLt.
//!
//! The algorithm is the first that the library's heuristic proposes for a fixed workspace,
//! alignment and kind of reduction. It therefore depends only on the library's version, the GPU,
//! and the types and sizes of the matrices: never on a timing, an address or the addend.

use std::ffi::{c_int, c_void};
use std::mem::MaybeUninit;
use std::ptr::null_mut;
use std::sync::PoisonError;

use cudarc::cublaslt::sys::{
    self as lt, cublasComputeType_t as Compute, cublasLtMatmulDescAttributes_t as Setting,
    cublasLtMatmulPreferenceAttributes_t as Preference, cudaDataType,
};

use crate::buffer::{Buffer, Element};
use crate::error::{Error, unwrap_or_raise};
use crate::functions::{Cublas, RawHandle};
use crate::gpu::{Gpu, Precision};
use crate::trace::Work;

/// The size that NVIDIA recommends for its newest GPUs.
const WORKSPACE_BYTES: usize = 32 << 20;
/// The alignment that the widest memory accesses need.
const ALIGNMENT_BYTES: u32 = 16;

/// A row-major matrix, or its transpose.
#[derive(Clone, Debug)]
pub struct Matrix<T: Element> {
    values: Buffer<T>,
    /// The column count as stored, before any transposition.
    columns: usize,
    /// The distance between two stored rows.
    stride: usize,
    is_transposed: bool,
    /// For bytes: their format, and the one number that all of them are multiplied by.
    scaling: Option<(Fp8Format, Buffer)>,
}

/// A format of 8-bit floats, named by the bits of its exponent and its mantissa.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fp8Format {
    /// The more precise format, with values up to 448.
    E4M3,
    /// The wider format, with values up to 57,344.
    E5M2,
}

/// How a matrix product adds up its terms. Each way gives the same bits in every run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Summation {
    /// In f32. Several thread blocks may share a sum, depending on the sizes.
    #[default]
    Split,
    /// In f32, with each sum in one thread block, so that its order need not depend on the sizes.
    Unsplit,
    /// For FP8: like `Split`, but wholly in the tensor cores, whose sums have fewer bits than f32.
    Fast,
}

impl Matrix<u8> {
    /// Wraps 8-bit floats that stand for `scale` times their value. A row's length must be a
    /// multiple of 16. In a product, only the right matrix is transposed, and it always is.
    pub fn fp8(values: Buffer<u8>, columns: usize, format: Fp8Format, scale: Buffer) -> Self {
        Self { scaling: Some((format, scale)), ..Self::new(values, columns) }
    }
}

/// The terms that are added to a matrix product before it is rounded.
#[derive(Clone, Debug)]
pub struct Epilogue<T: Element> {
    /// A matrix with the output's layout. It may be the output itself.
    pub addend: Option<Buffer<T>>,
    /// One value for each column.
    pub bias: Option<Buffer<T>>,
}

impl<T: Element> Epilogue<T> {
    /// Adds nothing.
    pub const NONE: Self = Self { addend: None, bias: None };
}

impl<T: Element> Matrix<T> {
    /// Wraps a buffer as a row-major matrix.
    pub fn new(values: Buffer<T>, columns: usize) -> Self {
        Self::padded(values, columns, columns)
    }

    /// Wraps a buffer with rows of `stride` elements, of which the first `columns` are used.
    pub fn padded(values: Buffer<T>, columns: usize, stride: usize) -> Self {
        assert!(
            columns <= stride && values.len().is_multiple_of(stride),
            "{values:?} must form rows of {stride}"
        );
        Self { values, columns, stride, is_transposed: false, scaling: None }
    }

    /// Returns the transpose without copying.
    pub fn transposed(self) -> Self {
        Self { is_transposed: !self.is_transposed, ..self }
    }

    /// Returns `[rows, columns]`.
    pub fn shape(&self) -> [usize; 2] {
        let rows = self.values.len() / self.stride;
        if self.is_transposed { [self.columns, rows] } else { [rows, self.columns] }
    }

    /// Returns the elements as they are stored, before any transposition.
    pub fn values(&self) -> &Buffer<T> {
        &self.values
    }

    /// Returns the GPU that holds the matrix.
    pub fn gpu(&self) -> Gpu {
        self.values.gpu()
    }

    fn to_aligned(&self) -> Self {
        Self { values: self.values.clone().into_aligned(), ..self.clone() }
    }

    /// Describes the matrix as cuBLASLt sees it: column-major, and therefore transposed.
    fn layout(&self, cublas: &Cublas) -> Result<Owned<lt::cublasLtMatrixLayoutOpaque_t>, Error> {
        let data_type = match (T::NAME, &self.scaling) {
            ("float", _) => cudaDataType::CUDA_R_32F,
            ("bf16", _) => cudaDataType::CUDA_R_16BF,
            (_, Some((Fp8Format::E4M3, _))) => cudaDataType::CUDA_R_8F_E4M3,
            (_, Some((Fp8Format::E5M2, _))) => cudaDataType::CUDA_R_8F_E5M2,
            (other, None) => panic!("matrix multiplication does not support {other}"),
        };
        let [columns, rows] = [self.columns, self.values.len() / self.stride].map(|it| it as u64);
        // SAFETY: the call writes one handle.
        Owned::create(cublas.cublasLtMatrixLayoutDestroy, |layout| unsafe {
            (cublas.cublasLtMatrixLayoutCreate)(
                layout,
                data_type,
                columns,
                rows,
                self.stride as i64,
            )
        })
    }
}

impl<T: Element> Buffer<T> {
    /// Returns the buffer if kernels can access it 16 bytes at a time, and otherwise a copy.
    /// Choosing other kernels instead would make results depend on where sharding has put it.
    pub fn into_aligned(self) -> Self {
        if self.is_aligned() { self } else { self.deep_copy() }
    }

    fn is_aligned(&self) -> bool {
        self.address().is_multiple_of(ALIGNMENT_BYTES.into())
    }

    pub(crate) fn device_pointer(&self) -> *mut c_void {
        std::ptr::without_provenance_mut(self.address() as usize)
    }
}

/// A descriptor of cuBLASLt, which is destroyed on drop.
struct Owned<T> {
    raw: *mut T,
    destroy: unsafe extern "C" fn(*mut T) -> c_int,
}

impl<T> Owned<T> {
    fn create(
        destroy: unsafe extern "C" fn(*mut T) -> c_int,
        create: impl FnOnce(&mut *mut T) -> c_int,
    ) -> Result<Self, Error> {
        let mut raw = null_mut();
        check_status("a descriptor of cuBLASLt", create(&mut raw))?;
        Ok(Self { raw, destroy })
    }

    /// Sets an attribute. The library rejects a value of the wrong size.
    fn set<Name, Value>(
        &self,
        setter: unsafe extern "C" fn(*mut T, Name, *const c_void, usize) -> c_int,
        name: Name,
        value: Value,
    ) -> Result<(), Error> {
        // SAFETY: the library copies exactly the bytes of `value`.
        let code = unsafe { setter(self.raw, name, (&raw const value).cast(), size_of::<Value>()) };
        check_status("an attribute of cuBLASLt", code)
    }
}

impl<T> Drop for Owned<T> {
    fn drop(&mut self) {
        // SAFETY: the descriptor is destroyed once. Enqueued products no longer read it.
        unsafe { (self.destroy)(self.raw) };
    }
}

struct CublasContext {
    handle: RawHandle<lt::cublasLtContext>,
    workspace: Buffer<u8>,
}

impl CublasContext {
    fn new(gpu: Gpu) -> Result<Self, Error> {
        let workspace = gpu.alloc_uninit(WORKSPACE_BYTES);
        let mut handle = null_mut();
        // SAFETY: the call writes one handle, which is never destroyed.
        check_status("cublasLtCreate", unsafe {
            (gpu.libraries().cublas.cublasLtCreate)(&mut handle)
        })?;
        Ok(Self { handle: RawHandle(handle), workspace })
    }

    /// Enqueues a product of aligned matrices whose shapes have been checked.
    fn multiply<T: Element, O: Element>(
        &self,
        [left, right]: [&Matrix<T>; 2],
        out: &Matrix<O>,
        Epilogue { addend, bias }: &Epilogue<O>,
        summation: Summation,
    ) -> Result<(), Error> {
        let gpu = self.workspace.gpu();
        let cublas = &gpu.libraries().cublas;
        let compute_type = match (T::NAME, gpu.precision()) {
            ("float", precision) if precision != Precision::F32 => {
                Compute::CUBLAS_COMPUTE_32F_FAST_TF32
            }
            _ => Compute::CUBLAS_COMPUTE_32F,
        };

        // cuBLASLt is column-major, so it computes outᵀ = rightᵀ · leftᵀ: its A is `right`.
        // SAFETY: the call writes one handle.
        let operation = Owned::create(cublas.cublasLtMatmulDescDestroy, |operation| unsafe {
            (cublas.cublasLtMatmulDescCreate)(operation, compute_type, cudaDataType::CUDA_R_32F)
        })?;
        let set = cublas.cublasLtMatmulDescSetAttribute;
        operation.set(set, Setting::CUBLASLT_MATMUL_DESC_TRANSA, i32::from(right.is_transposed))?;
        operation.set(set, Setting::CUBLASLT_MATMUL_DESC_TRANSB, i32::from(left.is_transposed))?;
        if let Some(bias) = bias {
            let epilogue = lt::cublasLtEpilogue_t::CUBLASLT_EPILOGUE_BIAS;
            operation.set(set, Setting::CUBLASLT_MATMUL_DESC_EPILOGUE, epilogue)?;
            operation.set(set, Setting::CUBLASLT_MATMUL_DESC_BIAS_POINTER, bias.address())?;
        }
        if let (Some((_, a)), Some((_, b))) = (&right.scaling, &left.scaling) {
            operation.set(set, Setting::CUBLASLT_MATMUL_DESC_A_SCALE_POINTER, a.address())?;
            operation.set(set, Setting::CUBLASLT_MATMUL_DESC_B_SCALE_POINTER, b.address())?;
            let is_fast = i8::from(summation == Summation::Fast);
            operation.set(set, Setting::CUBLASLT_MATMUL_DESC_FAST_ACCUM, is_fast)?;
        }
        let [a, b, d] = [right.layout(cublas)?, left.layout(cublas)?, out.layout(cublas)?];

        let preference = algorithm_preference(cublas, summation)?;
        let mut proposal = MaybeUninit::<lt::cublasLtMatmulHeuristicResult_t>::zeroed();
        let mut proposal_count = 0;
        // SAFETY: the descriptors are valid, and there is room for one result.
        #[rustfmt::skip]
        check_status("cublasLtMatmulAlgoGetHeuristic", unsafe {
            (cublas.cublasLtMatmulAlgoGetHeuristic)(
                self.handle.0, operation.raw, a.raw, b.raw, d.raw, d.raw, preference.raw,
                1, proposal.as_mut_ptr(), &mut proposal_count,
            )
        })?;
        if proposal_count == 0 {
            return check_status("cublasLtMatmulAlgoGetHeuristic", NOT_SUPPORTED);
        }

        let alpha = 1f32;
        let beta = f32::from(addend.is_some());
        let addend = addend.as_ref().unwrap_or(&out.values);
        // SAFETY: each buffer holds its whole matrix, as the caller has checked.
        #[rustfmt::skip]
        let code = unsafe {
            (cublas.cublasLtMatmul)(
                self.handle.0, operation.raw,
                (&raw const alpha).cast(), right.values.device_pointer(), a.raw, left.values.device_pointer(), b.raw,
                (&raw const beta).cast(), addend.device_pointer(), d.raw, out.values.device_pointer(), d.raw,
                &raw const (*proposal.as_ptr()).algo,
                self.workspace.device_pointer(), WORKSPACE_BYTES, gpu.compute_stream().as_raw().cast(),
            )
        };
        check_status("cublasLtMatmul", code)
    }
}

/// Returns the limits within which the heuristic chooses an algorithm.
fn algorithm_preference(
    cublas: &Cublas,
    summation: Summation,
) -> Result<Owned<lt::cublasLtMatmulPreferenceOpaque_t>, Error> {
    // SAFETY: the call writes one handle.
    let preference = Owned::create(cublas.cublasLtMatmulPreferenceDestroy, |preference| unsafe {
        (cublas.cublasLtMatmulPreferenceCreate)(preference)
    })?;
    let set = cublas.cublasLtMatmulPreferenceSetAttribute;
    preference.set(set, Preference::CUBLASLT_MATMUL_PREF_MAX_WORKSPACE_BYTES, WORKSPACE_BYTES)?;

    // The other schemes round partial sums to the output's type.
    let reduction = match summation {
        Summation::Unsplit => lt::cublasLtReductionScheme_t::CUBLASLT_REDUCTION_SCHEME_NONE,
        _ => lt::cublasLtReductionScheme_t::CUBLASLT_REDUCTION_SCHEME_COMPUTE_TYPE,
    };
    preference.set(set, Preference::CUBLASLT_MATMUL_PREF_REDUCTION_SCHEME_MASK, reduction)?;
    for alignment in [
        Preference::CUBLASLT_MATMUL_PREF_MIN_ALIGNMENT_A_BYTES,
        Preference::CUBLASLT_MATMUL_PREF_MIN_ALIGNMENT_B_BYTES,
        Preference::CUBLASLT_MATMUL_PREF_MIN_ALIGNMENT_C_BYTES,
        Preference::CUBLASLT_MATMUL_PREF_MIN_ALIGNMENT_D_BYTES,
    ] {
        preference.set(set, alignment, ALIGNMENT_BYTES)?;
    }
    Ok(preference)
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

    /// Computes `out = left · right`, or `out += left · right` if `accumulate` is set. See
    /// [`Gpu::matmul_with`].
    pub fn matmul<T: Element, O: Element>(
        self,
        operands: [&Matrix<T>; 2],
        out: &Buffer<O>,
        accumulate: bool,
    ) {
        let epilogue = Epilogue { addend: accumulate.then(|| out.clone()), bias: None };
        self.matmul_with(operands, &Matrix::new(out.clone(), operands[1].shape()[1]), epilogue);
    }

    /// Computes `out = left · right + addend + bias`.
    ///
    /// The inputs are `f32`, `bf16` or [FP8](Matrix::fp8). `out` is `f32`, or `bf16` unless the
    /// inputs are `f32`. Unless the precision is [`Precision::F32`], `f32` inputs may be rounded to
    /// TF32. A matrix that is not 16-byte aligned is copied.
    ///
    /// # Panics
    /// If the shapes do not match, or `out` is transposed.
    pub fn matmul_with<T: Element, O: Element>(
        self,
        operands: [&Matrix<T>; 2],
        out: &Matrix<O>,
        epilogue: Epilogue<O>,
    ) {
        self.matmul_summing(operands, out, epilogue, Summation::Split);
    }

    /// Like [`Gpu::matmul_with`], with a choice of how the terms are added.
    ///
    /// # Panics
    /// If the shapes do not match, or `out` is transposed.
    pub fn matmul_summing<T: Element, O: Element>(
        self,
        [left, right]: [&Matrix<T>; 2],
        out: &Matrix<O>,
        Epilogue { addend, bias }: Epilogue<O>,
        summation: Summation,
    ) {
        let [rows, inner] = left.shape();
        let [right_rows, columns] = right.shape();
        assert!(
            inner == right_rows
                && out.shape() == [rows, columns]
                && !out.is_transposed
                && size_of::<O>() >= size_of::<T>()
                && addend.as_ref().is_none_or(|addend| addend.len() == out.values.len())
                && bias.as_ref().is_none_or(|bias| bias.len() == columns),
            "{left:?} · {right:?} + {addend:?} + {bias:?} must fit {out:?}"
        );
        if out.values.is_empty() {
            return;
        }

        let [left, right] = [left, right].map(Matrix::to_aligned);
        let aligned_out = out.to_aligned();
        let epilogue = Epilogue {
            addend: addend.map(Buffer::into_aligned),
            bias: bias.map(Buffer::into_aligned),
        };
        let describe = || Work {
            name: format!("matmul {rows} × {inner} × {columns} into {}", O::NAME),
            bytes: 0,
            flops: 2 * (rows * inner * columns) as u64,
        };

        let mut blas = self.lock_state::<Option<CublasContext>>();
        unwrap_or_raise(self.enter());
        let context = blas.get_or_insert_with(|| unwrap_or_raise(CublasContext::new(self)));
        let multiply = || context.multiply([&left, &right], &aligned_out, &epilogue, summation);
        unwrap_or_raise(self.compute_stream().traced(describe, multiply));
        if !out.values.is_aligned() {
            self.compute_stream().copy(&aligned_out.values, &out.values);
        }
    }
}

const NOT_SUPPORTED: c_int = 15;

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
        NOT_SUPPORTED => "CUBLAS_STATUS_NOT_SUPPORTED",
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
