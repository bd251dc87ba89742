//! Matrix multiplication in the GPU's compute precision.

use cuda::{Buffer, Element, Epilogue, Matrix};

use super::GpuValues;

/// A matrix in row-major order, or its transpose.
#[derive(Clone, Debug)]
pub(super) struct MatmulOperand {
    values: GpuValues,
    /// The column count as stored, before any transposition.
    columns: usize,
    /// The distance between two stored rows.
    stride: usize,
    is_transposed: bool,
}

impl MatmulOperand {
    /// Wraps row-major values, copying them only if they need converting to the compute precision.
    pub(super) fn new(values: impl Into<GpuValues>, columns: usize) -> Self {
        Self::padded(values, columns, columns)
    }

    /// Like [`Self::new`], for rows of `stride` values of which the first `columns` are used.
    pub(super) fn padded(values: impl Into<GpuValues>, columns: usize, stride: usize) -> Self {
        let values = values.into().into_compute_precision();
        Self { values, columns, stride, is_transposed: false }
    }

    /// Returns the transpose without copying.
    pub(super) fn transposed(self) -> Self {
        Self { is_transposed: !self.is_transposed, ..self }
    }

    fn to_matrix<T: Element>(&self, values: &Buffer<T>) -> Matrix<T> {
        let matrix = Matrix::padded(values.clone(), self.columns, self.stride);
        if self.is_transposed { matrix.transposed() } else { matrix }
    }

    /// Returns `[rows, columns]`.
    fn shape(&self) -> [usize; 2] {
        let rows = self.values.len() / self.stride;
        if self.is_transposed { [self.columns, rows] } else { [rows, self.columns] }
    }
}

/// Returns `left · right` in f32.
pub(super) fn matmul_f32(left: &MatmulOperand, right: &MatmulOperand) -> Buffer {
    matmul_onto(left, right, None)
}

/// Returns `sum + left · right` in f32, in the memory of `sum` unless that is shared.
pub(super) fn matmul_onto(
    left: &MatmulOperand,
    right: &MatmulOperand,
    sum: Option<Buffer>,
) -> Buffer {
    let accumulate = sum.is_some();
    let uninit = || left.values.gpu().alloc_uninit(left.shape()[0] * right.shape()[1]);
    let out = sum.map_or_else(uninit, Buffer::into_unique);
    matmul_into(left, right, &out, accumulate);
    out
}

/// Returns `left · right + bias` in the operands' type, in rows of `stride` values.
pub(super) fn matmul(
    left: &MatmulOperand,
    right: &MatmulOperand,
    bias: Option<GpuValues>,
    stride: usize,
) -> GpuValues {
    let out = left.values.uninit_like(left.shape()[0] * stride);
    matmul_in_kind([left, right], &out, false, bias);
    out
}

/// Returns `sum + left · right + bias` in the operands' type. `sum` is overwritten.
pub(super) fn matmul_plus(
    left: &MatmulOperand,
    right: &MatmulOperand,
    sum: Option<GpuValues>,
    bias: Option<GpuValues>,
) -> GpuValues {
    let Some(sum) = sum else { return matmul(left, right, bias, right.shape()[1]) };
    matmul_in_kind([left, right], &sum, true, bias);
    sum
}

fn matmul_in_kind(
    [left, right]: [&MatmulOperand; 2],
    out: &GpuValues,
    accumulate: bool,
    bias: Option<GpuValues>,
) {
    match out {
        GpuValues::Bf16(out) => {
            let (addend, bias) = (accumulate.then(|| out.clone()), bias.map(GpuValues::into_bf16));
            matmul_with(left, right, out, Epilogue { addend, bias });
        }
        GpuValues::F32(out) | GpuValues::F32WithBf16Copy(out, _) => {
            let (addend, bias) = (accumulate.then(|| out.clone()), bias.map(GpuValues::into_f32));
            matmul_with(left, right, out, Epilogue { addend, bias });
        }
    }
}

/// Computes `out = left · right`, or `out += left · right` if `accumulate` is set.
pub(super) fn matmul_into(
    left: &MatmulOperand,
    right: &MatmulOperand,
    out: &Buffer,
    accumulate: bool,
) {
    matmul_with(left, right, out, Epilogue { addend: accumulate.then(|| out.clone()), bias: None });
}

/// Computes `out = left · right`, plus the epilogue's terms. The rows of `out` may be padded.
pub(super) fn matmul_with<T: Element>(
    left: &MatmulOperand,
    right: &MatmulOperand,
    out: &Buffer<T>,
    epilogue: Epilogue<T>,
) {
    let gpu = out.gpu();
    let out = Matrix::padded(out.clone(), right.shape()[1], out.len() / left.shape()[0]);
    match (&left.values, &right.values) {
        (GpuValues::F32(a), GpuValues::F32(b)) => {
            gpu.matmul_with([&left.to_matrix(a), &right.to_matrix(b)], &out, epilogue);
        }
        (GpuValues::Bf16(a), GpuValues::Bf16(b)) => {
            gpu.matmul_with([&left.to_matrix(a), &right.to_matrix(b)], &out, epilogue);
        }
        _ => panic!("the precision must not change during a pass"),
    }
}
