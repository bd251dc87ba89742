//! A tensor's values on a GPU, in f32 or bf16.
//!
//! In bf16 precision, operations inside a residual branch produce bf16 while the residual stream
//! stays in f32, as with PyTorch's autocast. Each operation requests the type it needs. That costs
//! a kernel launch only if a conversion is required.

use std::ops::Range;

use cuda::{Argument, Buffer, Gpu, Grid, Precision, Source};
use half::bf16;

use super::flat::launch_elementwise;

/// A CUDA source file compiled twice: with its element type `real` as `float`, and as `bf16`.
pub(crate) type TypedSources = [Source; 2];

/// Builds the [`TypedSources`] for a file in the caller's directory.
macro_rules! typed {
    ($name:literal) => {
        [cuda::source!($name, float), cuda::source!($name, bf16)]
    };
}
pub(crate) use typed;

/// Like [`TypedSources`], each compiled twice again: with `PACK` as 1, and as [`PACK_LEN`].
pub(crate) type PackedSources = [Source; 4];

/// The elements that a thread loads at once where the sizes allow it. See `packs.cuh`.
pub(crate) const PACK_LEN: usize = 8;

/// Builds the [`PackedSources`] for a file in the caller's directory.
macro_rules! packed {
    ($name:literal) => {
        [
            cuda::source!($name, float, 1),
            cuda::source!($name, bf16, 1),
            cuda::source!($name, float, 8),
            cuda::source!($name, bf16, 8),
        ]
    };
}
pub(crate) use packed;

/// The version of a file's kernels that fits an element type and some sizes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Kernels {
    gpu: Gpu,
    source: &'static Source,
    /// The file's `PACK`.
    pub pack_len: usize,
}

impl Kernels {
    /// Chooses the wide version if each of `sizes` is a whole number of packs. The kernels' buffers
    /// must then be aligned.
    pub(crate) fn new(
        sources: &'static PackedSources,
        gpu: Gpu,
        is_bf16: bool,
        sizes: &[usize],
    ) -> Self {
        let is_wide = sizes.iter().all(|size| size.is_multiple_of(PACK_LEN));
        let source = &sources[2 * usize::from(is_wide) + usize::from(is_bf16)];
        Self { gpu, source, pack_len: if is_wide { PACK_LEN } else { 1 } }
    }

    pub(crate) fn launch(self, name: &str, grid: Grid, arguments: &[&dyn Argument]) {
        self.gpu.launch(self.source, name, grid, arguments);
    }

    /// Returns the threads of a block with one for each pack of `len` elements, up to `max_threads`.
    pub(crate) fn threads(self, len: usize, max_threads: usize) -> usize {
        len.div_ceil(self.pack_len).next_multiple_of(32).clamp(32, max_threads)
    }
}

/// A GPU buffer of either element type, passed to kernels as `real*`.
#[derive(Clone, Debug)]
pub(crate) enum GpuValues {
    F32(Buffer),
    Bf16(Buffer<bf16>),
    /// Master weights or the gradient of the residual stream, and a rounded copy for matmuls. The
    /// copy may be shorter, and then has the last elements.
    F32WithBf16Copy(Buffer, Buffer<bf16>),
}

/// Returns whether the GPU's compute precision is bf16. With FP8 it is, outside the products.
pub(crate) fn computes_in_bf16(gpu: Gpu) -> bool {
    matches!(gpu.precision(), Precision::Bf16 | Precision::Fp8)
}

impl From<Buffer> for GpuValues {
    fn from(buffer: Buffer) -> Self {
        Self::F32(buffer)
    }
}

impl From<Buffer<bf16>> for GpuValues {
    fn from(buffer: Buffer<bf16>) -> Self {
        Self::Bf16(buffer)
    }
}

impl GpuValues {
    /// Allocates an uninitialised buffer in the GPU's compute precision.
    pub(crate) fn uninit(gpu: Gpu, len: usize) -> Self {
        if computes_in_bf16(gpu) {
            Self::Bf16(gpu.alloc_uninit(len))
        } else {
            Self::F32(gpu.alloc_uninit(len))
        }
    }

    /// Allocates zeros in the GPU's compute precision.
    pub(crate) fn zeros(gpu: Gpu, len: usize) -> Self {
        if computes_in_bf16(gpu) { Self::Bf16(gpu.zeros(len)) } else { Self::F32(gpu.zeros(len)) }
    }

    /// Allocates an uninitialised buffer with the same element type as `self`.
    pub(crate) fn uninit_like(&self, len: usize) -> Self {
        match self {
            Self::Bf16(buffer) => Self::Bf16(buffer.gpu().alloc_uninit(len)),
            Self::F32(buffer) | Self::F32WithBf16Copy(buffer, _) => {
                Self::F32(buffer.gpu().alloc_uninit(len))
            }
        }
    }

    pub(crate) fn gpu(&self) -> Gpu {
        match self {
            Self::F32(buffer) | Self::F32WithBf16Copy(buffer, _) => buffer.gpu(),
            Self::Bf16(buffer) => buffer.gpu(),
        }
    }

    pub(crate) fn len(&self) -> usize {
        match self {
            Self::F32(buffer) | Self::F32WithBf16Copy(buffer, _) => buffer.len(),
            Self::Bf16(buffer) => buffer.len(),
        }
    }

    /// Returns whether the values exist only in bf16.
    pub(crate) fn is_bf16(&self) -> bool {
        matches!(self, Self::Bf16(_))
    }

    pub(crate) fn view(&self, range: Range<usize>) -> Self {
        match self {
            Self::F32(buffer) => Self::F32(buffer.view(range)),
            Self::Bf16(buffer) => Self::Bf16(buffer.view(range)),
            Self::F32WithBf16Copy(buffer, bf16_copy) => {
                let copy_start = buffer.len() - bf16_copy.len();
                let [start, end] = [range.start, range.end].map(|it| it.saturating_sub(copy_start));
                Self::F32WithBf16Copy(buffer.view(range), bf16_copy.view(start..end))
            }
        }
    }

    /// Returns whether the memory is unshared, so that a kernel may modify it.
    pub(crate) fn is_unique(&self) -> bool {
        match self {
            Self::F32(buffer) => buffer.is_unique(),
            Self::Bf16(buffer) => buffer.is_unique(),
            Self::F32WithBf16Copy(..) => false,
        }
    }

    /// Copies the values to a new allocation, leaving out any secondary bf16 copy.
    pub(crate) fn deep_copy(&self) -> Self {
        match self {
            Self::F32(buffer) | Self::F32WithBf16Copy(buffer, _) => Self::F32(buffer.deep_copy()),
            Self::Bf16(buffer) => Self::Bf16(buffer.deep_copy()),
        }
    }

    /// Returns a copy that is extended with zeros to `len` values.
    pub(crate) fn zero_padded(&self, len: usize) -> Self {
        fn pad<T: cuda::Element>(buffer: &Buffer<T>, len: usize) -> Buffer<T> {
            let padded = buffer.gpu().zeros(len);
            buffer.gpu().compute_stream().copy(buffer, &padded.view(0..buffer.len()));
            padded
        }
        match self {
            Self::F32(buffer) | Self::F32WithBf16Copy(buffer, _) => Self::F32(pad(buffer, len)),
            Self::Bf16(buffer) => Self::Bf16(pad(buffer, len)),
        }
    }

    /// Waits for the GPU and downloads the values.
    pub(crate) fn read(&self) -> Vec<f32> {
        match self {
            Self::F32(buffer) | Self::F32WithBf16Copy(buffer, _) => buffer.read(),
            Self::Bf16(buffer) => buffer.read().into_iter().map(bf16::to_f32).collect(),
        }
    }

    pub(crate) fn into_f32(self) -> Buffer {
        match self {
            Self::F32(buffer) | Self::F32WithBf16Copy(buffer, _) => buffer,
            Self::Bf16(buffer) => {
                let out: Buffer = buffer.gpu().alloc_uninit(buffer.len());
                launch_elementwise("widen", &[&out.clone().into(), &buffer.into()]);
                out
            }
        }
    }

    pub(crate) fn into_bf16(self) -> Buffer<bf16> {
        match self {
            Self::Bf16(buffer) => buffer,
            Self::F32WithBf16Copy(buffer, bf16_copy) if bf16_copy.len() == buffer.len() => {
                bf16_copy
            }
            Self::F32(buffer) | Self::F32WithBf16Copy(buffer, _) => {
                let out: Buffer<bf16> = buffer.gpu().alloc_uninit(buffer.len());
                launch_elementwise("narrow", &[&out.clone().into(), &buffer.into()]);
                out
            }
        }
    }

    /// Converts to the GPU's compute precision.
    pub(crate) fn into_compute_precision(self) -> Self {
        if computes_in_bf16(self.gpu()) { self.into_bf16().into() } else { self.into_f32().into() }
    }

    /// Returns the position of the first element in the GPU's memory, counted in elements.
    pub(crate) fn element_address(&self) -> usize {
        match self {
            Self::F32(buffer) | Self::F32WithBf16Copy(buffer, _) => buffer.address() as usize / 4,
            Self::Bf16(buffer) => buffer.address() as usize / 2,
        }
    }

    /// Copies the values if they are not aligned for wide accesses. Drops a secondary bf16 copy.
    pub(crate) fn into_aligned(self) -> Self {
        match self {
            Self::F32(buffer) | Self::F32WithBf16Copy(buffer, _) => buffer.into_aligned().into(),
            Self::Bf16(buffer) => buffer.into_aligned().into(),
        }
    }

    /// Calls [`Kernels::new`] for this buffer's element type.
    pub(crate) fn kernels(&self, sources: &'static PackedSources, sizes: &[usize]) -> Kernels {
        Kernels::new(sources, self.gpu(), self.is_bf16(), sizes)
    }

    /// Launches the version of a kernel that matches this buffer's element type.
    pub(crate) fn launch(
        &self,
        sources: &TypedSources,
        name: &str,
        grid: Grid,
        arguments: &[&dyn Argument],
    ) {
        self.gpu().launch(&sources[usize::from(self.is_bf16())], name, grid, arguments);
    }
}

impl Argument for GpuValues {
    fn bits(&self, parameter_type: &str) -> Option<u64> {
        match self {
            Self::F32(buffer) | Self::F32WithBf16Copy(buffer, _) => buffer.bits(parameter_type),
            Self::Bf16(buffer) => buffer.bits(parameter_type),
        }
    }

    fn traffic(&self) -> usize {
        self.len() * if self.is_bf16() { size_of::<bf16>() } else { size_of::<f32>() }
    }
}
