//! A flat f32 buffer in CPU or GPU memory, used for weights, gradients and optimiser state.
//!
//! Clones, views and tensors share memory, with copy-on-write. On the CPU, operations work on
//! slices. On a GPU, they run as kernels without going through the host, and the values may be
//! stored as bf16.

use std::borrow::Cow;
use std::ops::Range;

use burn::backend::Flex;
use burn::backend::flex::FlexTensor;
use burn::tensor::Tensor;
use cuda::Buffer;
use half::bf16;
use rayon::prelude::*;

use crate::device::Device;
use crate::fused::{as_mut_slice, as_slice, contiguous, from_vec};
use crate::gpu::{self, GpuValues};
use crate::parallel::build_in_chunks;
use crate::vector::{pack_bf16_pair, round_to_bf16};
use crate::vectorized;

/// Elements that one thread adds or converts at a time.
const CHUNK_LEN: usize = 1 << 16;

/// A flat buffer of 32-bit floats on some device.
#[derive(Clone, Debug, Default)]
pub struct FlatBuffer(Storage);

#[derive(Clone, Debug, Default)]
enum Storage {
    #[default]
    Empty,
    Host(FlexTensor),
    Device(GpuValues),
}

impl From<Vec<f32>> for FlatBuffer {
    fn from(values: Vec<f32>) -> Self {
        match values.len() {
            0 => Self::default(),
            len => Self(Storage::Host(from_vec(values, &[len]))),
        }
    }
}

impl<const D: usize> From<Tensor<D>> for FlatBuffer {
    /// Flattens a tensor in row-major order, keeping it on its device.
    fn from(tensor: Tensor<D>) -> Self {
        let len: usize = tensor.dims().iter().product();
        let tensor = tensor.without_autodiff().reshape([len]);
        let tensor = tensor.try_into_primitive::<Flex>().expect("burn has no other backend here");
        gpu::find_values(&tensor)
            .map_or_else(|| Self(Storage::Host(contiguous(tensor))), Self::from_gpu_values)
    }
}

impl From<Buffer> for FlatBuffer {
    fn from(buffer: Buffer) -> Self {
        Self::from_gpu_values(buffer.into())
    }
}

impl FlatBuffer {
    pub(crate) fn from_gpu_values(values: GpuValues) -> Self {
        Self(if values.len() == 0 { Storage::Empty } else { Storage::Device(values) })
    }

    /// Creates a buffer of `len` zeros.
    pub fn zeros(len: usize, device: &Device) -> Self {
        match device {
            Device::Cpu => vec![0.0; len].into(),
            Device::Gpu(gpu) => gpu.zeros(len).into(),
        }
    }

    /// Concatenates buffers. The result is on a GPU if any part is. A single part is not copied.
    pub fn concat(parts: impl IntoIterator<Item = Self>) -> Self {
        let mut parts: Vec<Self> = parts.into_iter().filter(|part| !part.is_empty()).collect();
        match parts.iter().find_map(Self::gpu) {
            _ if parts.len() < 2 => parts.pop().unwrap_or_default(),
            Some(gpu) => gpu::concat_buffers(
                parts.into_iter().map(|part| part.into_gpu_buffer(gpu)).collect(),
            )
            .into(),
            None => parts.iter().map(Self::read).collect::<Vec<_>>().concat().into(),
        }
    }

    /// Treats the buffer as a matrix, splits its columns into segments of these widths, and stores
    /// each segment contiguously.
    pub fn to_segments(&self, widths: &[usize]) -> Self {
        self.regroup_columns(widths, true)
    }

    /// Undoes [`FlatBuffer::to_segments`].
    pub fn to_matrix(&self, widths: &[usize]) -> Self {
        self.regroup_columns(widths, false)
    }

    fn regroup_columns(&self, widths: &[usize], to_segments: bool) -> Self {
        let columns: usize = widths.iter().sum();
        assert!(self.len().is_multiple_of(columns), "whole rows of {widths:?}");
        if let Some(gpu) = self.gpu() {
            return gpu::regroup_columns(&self.clone().into_gpu_buffer(gpu), widths, to_segments)
                .into();
        }

        let values = self.read();
        let rows = self.len() / columns;
        let mut out = vec![0.0; values.len()];
        let mut first_column = 0;
        for &width in widths {
            for row in 0..rows {
                let matrix_offset = row * columns + first_column;
                let segment_offset = rows * first_column + row * width;
                let (source, destination) = if to_segments {
                    (matrix_offset, segment_offset)
                } else {
                    (segment_offset, matrix_offset)
                };
                out[destination..][..width].copy_from_slice(&values[source..][..width]);
            }
            first_column += width;
        }
        out.into()
    }

    /// Returns the number of elements.
    pub fn len(&self) -> usize {
        match &self.0 {
            Storage::Empty => 0,
            Storage::Host(tensor) => tensor.layout().num_elements(),
            Storage::Device(buffer) => buffer.len(),
        }
    }

    /// Returns whether the buffer has no elements.
    pub fn is_empty(&self) -> bool {
        matches!(self.0, Storage::Empty)
    }

    /// Returns whether the buffer has elements on a GPU.
    pub fn is_on_device(&self) -> bool {
        matches!(self.0, Storage::Device(_))
    }

    /// Returns the GPU that holds the buffer, if any.
    pub fn gpu(&self) -> Option<cuda::Gpu> {
        self.gpu_values().map(GpuValues::gpu)
    }

    /// Returns the underlying memory, if it is stored as f32 on a GPU.
    pub fn gpu_buffer(&self) -> Option<&Buffer> {
        match self.gpu_values()? {
            GpuValues::F32(buffer) | GpuValues::F32WithBf16Copy(buffer, _) => Some(buffer),
            GpuValues::Bf16(_) => None,
        }
    }

    pub(crate) fn gpu_values(&self) -> Option<&GpuValues> {
        match &self.0 {
            Storage::Device(values) => Some(values),
            _ => None,
        }
    }

    /// Converts to an f32 GPU buffer, copying if the values are on the host or in bf16.
    pub fn into_gpu_buffer(self, gpu: cuda::Gpu) -> Buffer {
        match self.0 {
            Storage::Device(values) => values.into_f32(),
            _ => gpu.upload(&self.read()),
        }
    }

    /// Rounds the values to bf16, which halves the memory used on a GPU.
    #[must_use]
    pub fn round_to_bf16(mut self, device: &Device) -> Self {
        if let Storage::Device(values) = self.0 {
            return Self::from_gpu_values(values.into_bf16().into());
        }

        if let Device::Gpu(gpu) = device {
            let values: Vec<bf16> = self.read().par_iter().map(|x| bf16::from_f32(*x)).collect();
            return Self::from_gpu_values(gpu.upload(&values).into());
        }

        self.host_slice_mut().par_chunks_mut(CHUNK_LEN).for_each(|values| {
            vectorized!(values.iter_mut().for_each(|value| *value = round_to_bf16(*value)));
        });
        self
    }

    /// Stores the values as f32, if a GPU holds them as bf16.
    #[must_use]
    pub fn into_f32(self) -> Self {
        match self.gpu() {
            Some(gpu) => self.into_gpu_buffer(gpu).into(),
            None => self,
        }
    }

    /// Rounds the values to bf16, and packs each pair into one element. The result can be copied
    /// and sent like any buffer, but only [`FlatBuffer::unpack_bf16`] can interpret it.
    ///
    /// # Panics
    /// If the length is odd.
    #[must_use]
    pub fn pack_bf16(&self) -> Self {
        assert!(self.len().is_multiple_of(2), "bf16 values are packed in pairs");
        if let Some(values) = self.gpu_values() {
            return values.clone().into_bf16().cast::<f32>().into();
        }

        let values = self.read();
        let (pairs, _) = values.as_chunks::<2>();
        let (words, _) = build_in_chunks(pairs.len(), CHUNK_LEN, |index, words| {
            let pairs = &pairs[index * CHUNK_LEN..];
            vectorized!(for (word, &[low, high]) in words.iter_mut().zip(pairs) {
                *word = pack_bf16_pair(low, high);
            });
        });
        words.into()
    }

    /// Returns the values that [`FlatBuffer::pack_bf16`] packed. A GPU does not copy them.
    #[must_use]
    pub fn unpack_bf16(&self) -> Self {
        if let Some(words) = self.gpu_buffer() {
            return Self::from_gpu_values(words.cast::<bf16>().into());
        }

        let words = self.read();
        let (values, _) = build_in_chunks(2 * words.len(), 2 * CHUNK_LEN, |index, values| {
            let (pairs, _) = values.as_chunks_mut::<2>();
            vectorized!(for (pair, word) in pairs.iter_mut().zip(&words[index * CHUNK_LEN..]) {
                let bits = word.to_bits();
                *pair = [f32::from_bits(bits << 16), f32::from_bits(bits & 0xffff_0000)];
            });
        });
        values.into()
    }

    /// Adds a bf16 copy for matmuls, if the buffer's GPU computes in bf16. The optimiser keeps the
    /// copy up to date. The copy leaves out the elements before `start`, which no matmul should read.
    pub fn attach_bf16_copy(&mut self, start: usize) {
        if let Some(GpuValues::F32(buffer)) =
            self.gpu_values().filter(|buffer| gpu::computes_in_bf16(buffer.gpu()))
        {
            *self = Self::from_gpu_values(GpuValues::F32WithBf16Copy(
                buffer.clone(),
                GpuValues::from(buffer.view(start..buffer.len())).into_bf16(),
            ));
        }
    }

    /// Returns a view of `range`, which keeps the whole allocation alive.
    ///
    /// # Panics
    /// If the range is out of bounds.
    pub fn view(&self, range: Range<usize>) -> Self {
        assert!(range.end <= self.len(), "{range:?} must be within {} elements", self.len());
        let start = range.start;
        let len = range.len();
        Self(match &self.0 {
            Storage::Host(tensor) if len > 0 => Storage::Host(tensor.narrow(0, start, len)),
            Storage::Device(buffer) if len > 0 => Storage::Device(buffer.view(range)),
            _ => Storage::Empty,
        })
    }

    /// Copies the elements to a new allocation.
    pub fn deep_copy(&self) -> Self {
        match &self.0 {
            Storage::Device(values) => Self::from_gpu_values(values.deep_copy()),
            _ => self.read().into_owned().into(),
        }
    }

    /// Converts to a tensor of shape `[len]` without copying.
    pub fn into_tensor(self) -> Tensor<1> {
        Tensor::from_primitive::<Flex>(match self.0 {
            Storage::Empty => from_vec(Vec::new(), &[0]),
            Storage::Host(tensor) => tensor,
            Storage::Device(buffer) => gpu::wrap_tensor(&[buffer.len()], buffer),
        })
    }

    /// Returns the elements in host memory. For a GPU buffer, this is a blocking download.
    pub fn read(&self) -> Cow<'_, [f32]> {
        match &self.0 {
            Storage::Empty => Cow::default(),
            Storage::Host(tensor) => as_slice(tensor).into(),
            Storage::Device(buffer) => buffer.read().into(),
        }
    }

    /// Moves the buffer to the host.
    pub fn into_host(self) -> Self {
        if self.is_on_device() { self.read().into_owned().into() } else { self }
    }

    /// Returns the elements as a mutable slice, first moving a GPU buffer to the host.
    pub fn host_slice_mut(&mut self) -> &mut [f32] {
        *self = std::mem::take(self).into_host();
        match &mut self.0 {
            Storage::Host(tensor) => as_mut_slice(tensor),
            _ => &mut [],
        }
    }

    /// Moves the elements to `device`, unless they are already there.
    pub fn move_to(&mut self, device: &Device) {
        let buffer = std::mem::take(self);
        *self = match device {
            Device::Cpu => buffer.into_host(),
            Device::Gpu(_) if buffer.is_on_device() => buffer,
            Device::Gpu(gpu) => buffer.into_gpu_buffer(*gpu).into(),
        };
    }

    /// Adds a buffer with the same length and device. If `self` is empty, it is replaced by
    /// `other`.
    ///
    /// # Panics
    /// If `self` is not empty and the lengths differ.
    pub fn accumulate(&mut self, other: Self) {
        if self.is_empty() {
            return *self = other;
        }

        assert_eq!(self.len(), other.len(), "summands have the same length");
        if let Some(gpu) = self.gpu().or(other.gpu()) {
            let [a, b] =
                [std::mem::take(self), other].map(|buffer| buffer.into_gpu_buffer(gpu).into());
            return *self = Self::from_gpu_values(gpu::add_values(a, b));
        }

        let sums = self.host_slice_mut();
        let values = other.read();
        let chunks = sums.par_chunks_mut(CHUNK_LEN).zip(values.par_chunks(CHUNK_LEN));
        chunks.for_each(|(sums, values)| {
            sums.iter_mut().zip(values).for_each(|(sum, value)| *sum += *value);
        });
    }

    /// Computes `a + (b + (c + …))` for each list of terms. A GPU computes all sums together, and
    /// writes no intermediate result.
    ///
    /// # Panics
    /// If the lists differ in length, or the terms of a list do.
    pub fn sum_from_right(sums: Vec<Vec<Self>>) -> Vec<Self> {
        let term_count = sums.first().map_or(0, Vec::len);
        assert!(sums.iter().all(|terms| terms.len() == term_count), "equally many terms");

        let gpu = sums.iter().flatten().find_map(Self::gpu);
        let Some(gpu) = gpu.filter(|_| term_count > 1) else {
            let add = |addend: Self, mut sum: Self| {
                sum.accumulate(addend);
                sum
            };
            let sum = |terms: Vec<Self>| terms.into_iter().rev().reduce(add).unwrap_or_default();
            return sums.into_iter().map(sum).collect();
        };

        let to_buffers = |terms: Vec<Self>| -> Vec<Buffer> {
            terms.into_iter().map(|term| term.into_gpu_buffer(gpu)).collect()
        };
        let sums: Vec<Vec<Buffer>> = sums.into_iter().map(to_buffers).collect();
        gpu::sum_from_right(gpu, &sums, term_count).into_iter().map(Self::from).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_packed_on_one_device_unpack_on_any() {
        let values = FlatBuffer::from(vec![1.001, -2.7, 3e-20, 0.0]);
        let expected = values.clone().round_to_bf16(&Device::Cpu);
        let devices = [Device::Cpu, Device::Gpu(cuda::testing::mock_gpu())];
        for source in &devices {
            for destination in &devices {
                let mut values = values.clone();
                values.move_to(source);
                let mut packed = values.pack_bf16();
                packed.move_to(destination);
                assert_eq!(packed.len(), 2);
                assert_eq!(packed.unpack_bf16().read(), expected.read());
            }
        }
    }

    #[test]
    fn mutation_is_not_visible_through_other_views() {
        for device in [Device::Cpu, Device::Gpu(cuda::testing::mock_gpu())] {
            let mut buffer = FlatBuffer::from(vec![1.0, 2.0, 3.0, 4.0]);
            buffer.move_to(&device);
            let mut front = buffer.view(0..2);
            let back = buffer.view(2..4);
            front.accumulate(back.clone());
            let actual = FlatBuffer::concat([front, FlatBuffer::default(), back, buffer]);
            assert_eq!(*actual.read(), [4.0, 6.0, 3.0, 4.0, 1.0, 2.0, 3.0, 4.0]);
        }
    }

    #[test]
    fn every_view_of_a_partial_bf16_copy_has_the_updated_values() {
        let gpu = cuda::testing::mock_gpu();
        gpu.set_precision(cuda::Precision::Bf16);
        let mut weights = FlatBuffer::from(gpu.upload(&[1f32, 2.0, 3.0, 4.0, 5.0]));
        weights.attach_bf16_copy(2);
        let state = [&mut weights, &mut FlatBuffer::default(), &mut FlatBuffer::default()];
        let formula = crate::UpdateFormula::Sgd { learning_rate: 0.5, momentum: 0.0 };
        formula.apply(state, &[(vec![1f32; 5].into(), 1.0)], 1.0);

        let expected = [0.5, 1.5, 2.5, 3.5, 4.5];
        for range in [0..5, 0..2, 1..4, 2..5, 3..4] {
            let rounded = weights.view(range.clone()).round_to_bf16(&Device::Cpu);
            assert_eq!(*rounded.read(), expected[range]);
        }
        let copy = weights.gpu_values();
        assert!(matches!(copy, Some(GpuValues::F32WithBf16Copy(_, copy)) if copy.len() == 3));
    }

    #[test]
    fn column_segments_are_contiguous_and_round_trip() {
        for device in [Device::Cpu, Device::Gpu(cuda::testing::mock_gpu())] {
            let mut matrix = FlatBuffer::from(vec![1.0, 2.0, 3.0, 4.0, 5.0, 6.0, 7.0, 8.0]);
            matrix.move_to(&device);
            let segments = matrix.to_segments(&[1, 2, 1]);
            assert_eq!(*segments.read(), [1.0, 5.0, 2.0, 3.0, 6.0, 7.0, 4.0, 8.0]);
            assert_eq!(segments.to_matrix(&[1, 2, 1]).read(), matrix.read());
        }
    }

    #[test]
    fn views_and_tensors_share_memory() {
        let mut buffer = FlatBuffer::from(vec![0.0; 8]);
        let address = buffer.read()[3..].as_ptr();
        assert_eq!(FlatBuffer::from(buffer.view(3..5).into_tensor()).read().as_ptr(), address);
        buffer.move_to(&Device::Cpu);
        assert_eq!(buffer.host_slice_mut()[3..].as_ptr(), address);
    }
}
