//! A flat buffer of 32-bit floats in the memory of the device that computes with it.
//!
//! Weights, gradients and the optimiser's state are such buffers. Clones, views and tensors share the memory; a buffer
//! is copied before it changes if anything else still sees it. On the processor, passes work on slices. On other
//! devices they are tensor operations, so nothing goes through the host.

use std::borrow::Cow;
use std::ops::Range;

use burn::backend::Flex;
use burn::backend::flex::FlexTensor;
use burn::tensor::{Device, Tensor};
use rayon::prelude::*;

use crate::fused::{contiguous, from_values, values, values_mut};
use crate::tensor::{is_processor, tensor_from_vec, tensor_into_vec};

/// Elements that one thread adds at a time.
const ADDED_AT_ONCE: usize = 1 << 16;

/// A flat buffer of 32-bit floats on some device.
#[derive(Clone, Debug, Default)]
pub struct Flat(Memory);

#[derive(Clone, Debug, Default)]
enum Memory {
    /// Not every device has empty tensors.
    #[default]
    Empty,
    Host(FlexTensor),
    Device(Tensor<1>),
}

impl From<Vec<f32>> for Flat {
    fn from(values: Vec<f32>) -> Self {
        match values.len() {
            0 => Self::default(),
            len => Self(Memory::Host(from_values(values, &[len]))),
        }
    }
}

impl<const D: usize> From<Tensor<D>> for Flat {
    /// The elements in row-major order, on the tensor's device.
    fn from(tensor: Tensor<D>) -> Self {
        let len: usize = tensor.dims().iter().product();
        let tensor = tensor.without_autodiff().reshape([len]);
        if !is_processor(&tensor.device()) {
            return Self(Memory::Device(tensor));
        }
        let tensor = tensor.try_into_primitive::<Flex>().expect("on the processor, as checked");
        Self(Memory::Host(contiguous(tensor)))
    }
}

impl Flat {
    /// `len` zeros.
    pub fn zeros(len: usize, device: &Device) -> Self {
        if len == 0 || is_processor(device) {
            return vec![0.0; len].into();
        }
        Tensor::<1>::zeros([len], device).into()
    }

    /// Buffers of one device, one after another. A single one is not copied.
    pub fn joined(parts: impl IntoIterator<Item = Self>) -> Self {
        let mut parts: Vec<Self> = parts.into_iter().filter(|part| !part.is_empty()).collect();
        match parts.as_slice() {
            [] | [_] => parts.pop().unwrap_or_default(),
            [first, ..] if first.is_on_device() => {
                Tensor::cat(parts.into_iter().map(Self::tensor).collect(), 0).into()
            }
            _ => parts.iter().map(Self::read).collect::<Vec<_>>().concat().into(),
        }
    }

    /// Number of elements.
    pub fn len(&self) -> usize {
        match &self.0 {
            Memory::Empty => 0,
            Memory::Host(tensor) => tensor.layout().num_elements(),
            Memory::Device(tensor) => tensor.dims()[0],
        }
    }

    /// Whether it has no elements.
    pub fn is_empty(&self) -> bool {
        matches!(self.0, Memory::Empty)
    }

    /// Whether it has elements outside the memory of the host.
    pub fn is_on_device(&self) -> bool {
        matches!(self.0, Memory::Device(_))
    }

    /// Some of its elements. They keep all of its memory alive. CUDA copies them instead, unless they are aligned.
    ///
    /// # Panics
    /// If the range is not inside.
    pub fn view(&self, range: Range<usize>) -> Self {
        assert!(range.end <= self.len(), "{range:?} is inside of {} elements", self.len());
        let (start, len) = (range.start, range.len());
        Self(match &self.0 {
            Memory::Host(all) if len > 0 => Memory::Host(all.narrow(0, start, len)),
            Memory::Device(all) if len > 0 => Memory::Device(all.clone().narrow(0, start, len)),
            _ => Memory::Empty,
        })
    }

    /// The same elements in memory of their own.
    pub fn copied(&self) -> Self {
        match &self.0 {
            Memory::Device(tensor) => (tensor.clone() * 1.0).into(),
            _ => self.read().into_owned().into(),
        }
    }

    /// The same memory as a tensor of shape `[len]`.
    pub fn tensor(self) -> Tensor<1> {
        match self.0 {
            Memory::Empty => tensor_from_vec(Vec::new(), [0], &Device::flex()),
            Memory::Host(tensor) => Tensor::from_primitive::<Flex>(tensor),
            Memory::Device(tensor) => tensor,
        }
    }

    /// The elements in the memory of the host: a copy if they are on a device.
    pub fn read(&self) -> Cow<'_, [f32]> {
        match &self.0 {
            Memory::Empty => Cow::default(),
            Memory::Host(tensor) => values(tensor).into(),
            Memory::Device(tensor) => tensor_into_vec(tensor.clone()).into(),
        }
    }

    /// The same buffer on the host.
    pub fn into_host(self) -> Self {
        if self.is_on_device() { self.read().into_owned().into() } else { self }
    }

    /// The elements, to change them. A buffer on a device moves to the host.
    pub fn on_host(&mut self) -> &mut [f32] {
        *self = std::mem::take(self).into_host();
        match &mut self.0 {
            Memory::Host(tensor) => values_mut(tensor),
            _ => &mut [],
        }
    }

    /// Moves the elements to a device, unless they are there.
    pub fn move_to(&mut self, device: &Device) {
        if !self.is_empty() {
            *self = std::mem::take(self).tensor().to_device(device).into();
        }
    }

    /// Replaces the elements of a range by those of a tensor of the same device.
    pub fn assign(&mut self, range: Range<usize>, values: Tensor<1>) {
        *self = std::mem::take(self).tensor().slice_assign(range, values).into();
    }

    /// Adds a buffer of the same length and device. An empty buffer becomes the other one.
    ///
    /// # Panics
    /// If the lengths differ otherwise.
    pub fn accumulate(&mut self, other: Self) {
        if self.is_empty() {
            return *self = other;
        }
        assert_eq!(self.len(), other.len(), "summands have the same length");
        if self.is_on_device() {
            return *self = (std::mem::take(self).tensor() + other.tensor()).into();
        }
        let (sums, values) = (self.on_host(), other.read());
        let parts = sums.par_chunks_mut(ADDED_AT_ONCE).zip(values.par_chunks(ADDED_AT_ONCE));
        parts.for_each(|(sums, values)| {
            sums.iter_mut().zip(values).for_each(|(sum, value)| *sum += *value);
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_change_is_not_seen_through_another_buffer() {
        let host = Flat::from(vec![1.0, 2.0, 3.0, 4.0]);
        for mut all in [Flat(Memory::Device(host.clone().tensor())), host] {
            let (mut front, back) = (all.view(0..2), all.view(2..4));
            front.accumulate(back.clone());
            all.assign(2..4, front.clone().tensor());
            let found = Flat::joined([front, Flat::default(), back, all]);
            assert_eq!(*found.read(), [4.0, 6.0, 3.0, 4.0, 1.0, 2.0, 4.0, 6.0]);
        }
    }

    #[test]
    fn views_and_their_tensors_are_no_copies() {
        let mut all = Flat::from(vec![0.0; 8]);
        let address = all.read()[3..].as_ptr();
        assert_eq!(Flat::from(all.view(3..5).tensor()).read().as_ptr(), address);
        all.move_to(&Device::flex());
        assert_eq!(all.on_host()[3..].as_ptr(), address);
    }
}
