//! Tensors whose elements are on a GPU.
//!
//! Each is a burn CPU tensor whose bytes are downloaded lazily when the CPU reads them. burn's
//! views and autodiff therefore need no copy, and an operation without a kernel is slow but
//! correct. burn always sees f32, whatever type the GPU stores.

#![allow(unsafe_code, reason = "burn's interface for foreign memory")]

use std::collections::HashMap;
use std::mem::MaybeUninit;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, LazyLock, Mutex, MutexGuard, OnceLock, PoisonError, Weak};

use burn::backend::flex::{FlexTensor, Layout};
use burn::tensor::DType;
use burn_std::{AccessError, AccessPolicy, AllocationController, AllocationProperty, Bytes};
use cuda::{Buffer, Gpu};

use super::GpuValues;
use super::fp8::Magnitudes;
use super::swiglu_output::SwiGluOutput;
use crate::fused::{as_slice, contiguous};

/// Maps the address of a tensor's bytes to its GPU buffer. Entries never go stale, because of the
/// weak reference. It prevents the address from being reused. It also makes burn move the bytes to
/// a new address before mutating them on the host, so a modified tensor no longer finds the entry.
type BufferRegistry = HashMap<usize, (Weak<Bytes>, GpuValues, Byproducts)>;

/// Extra results of the operation that produced a tensor, which the next operation can reuse.
#[derive(Clone, Default)]
pub(super) struct Byproducts {
    /// Recomputes the tensor in the backward pass, so that its values need not be saved.
    pub recomputed: Option<SwiGluOutput>,
    pub magnitudes: Option<Magnitudes>,
}

static REGISTRY: LazyLock<Mutex<BufferRegistry>> = LazyLock::new(Mutex::default);
static FALLBACK_COUNT: AtomicU64 = AtomicU64::new(0);

/// Returns how often this process has downloaded a tensor because an operation had no kernel.
pub fn fallback_count() -> u64 {
    FALLBACK_COUNT.load(Ordering::Relaxed)
}

/// Wraps a GPU buffer in a tensor.
pub(crate) fn wrap_tensor(shape: &[usize], buffer: impl Into<GpuValues>) -> FlexTensor {
    wrap_tensor_with(shape, buffer.into(), Byproducts::default())
}

/// Like [`wrap_tensor`], with byproducts.
pub(super) fn wrap_tensor_with(
    shape: &[usize],
    buffer: GpuValues,
    byproducts: Byproducts,
) -> FlexTensor {
    assert_eq!(buffer.len(), shape.iter().product::<usize>(), "the elements of {shape:?}");

    let bytes = Arc::new_cyclic(|bytes: &Weak<Bytes>| {
        let key = bytes.as_ptr().addr();
        let len = buffer.len() * size_of::<f32>();
        lock_registry().insert(key, (bytes.clone(), buffer.clone(), byproducts));
        // SAFETY: the controller provides `len` initialised bytes.
        unsafe {
            Bytes::from_controller(
                Box::new(GpuAllocation { key, buffer, host_copy: OnceLock::new() }),
                len,
            )
        }
    });
    FlexTensor::from_arc(bytes, Layout::contiguous(shape.to_vec().into()), DType::F32)
}

/// Returns a tensor's elements, if they are on a GPU and contiguous.
pub(crate) fn find_values(tensor: &FlexTensor) -> Option<GpuValues> {
    let bytes = Some(tensor.data_arc())
        .filter(|bytes| matches!(bytes.property(), AllocationProperty::Device))?;
    let (start, end) = tensor.layout().contiguous_offsets()?;
    Some(lock_registry().get(&Arc::as_ptr(&bytes).addr())?.1.view(start..end))
}

/// Returns the byproducts of a contiguous tensor. A part of a tensor has none.
pub(super) fn find_byproducts(tensor: &FlexTensor) -> Byproducts {
    let key = Arc::as_ptr(&tensor.data_arc()).addr();
    lock_registry()
        .get(&key)
        .filter(|(_, values, _)| tensor.layout().num_elements() == values.len())
        .map(|(_, _, byproducts)| byproducts.clone())
        .unwrap_or_default()
}

/// Returns a tensor's elements on the GPU, uploading them if needed. To modify them in place, drop
/// the tensor first.
pub(crate) fn to_gpu_values(gpu: Gpu, tensor: &FlexTensor) -> GpuValues {
    find_values(tensor).unwrap_or_else(|| gpu.upload(as_slice(&contiguous(tensor.clone()))).into())
}

/// Like `to_gpu_values`, converting to f32 and aligning for wide accesses.
pub(crate) fn to_f32_buffer(gpu: Gpu, tensor: &FlexTensor) -> Buffer {
    to_gpu_values(gpu, tensor).into_f32().into_aligned()
}

/// Like `to_gpu_values`, converting to the GPU's compute precision and aligning for wide accesses.
pub(crate) fn to_compute_values(gpu: Gpu, tensor: &FlexTensor) -> GpuValues {
    to_gpu_values(gpu, tensor).into_compute_precision().into_aligned()
}

fn lock_registry() -> MutexGuard<'static, BufferRegistry> {
    REGISTRY.lock().unwrap_or_else(PoisonError::into_inner)
}

struct GpuAllocation {
    key: usize,
    buffer: GpuValues,
    host_copy: OnceLock<Vec<f32>>,
}

impl GpuAllocation {
    fn host_copy(&self) -> &[f32] {
        self.host_copy.get_or_init(|| {
            FALLBACK_COUNT.fetch_add(1, Ordering::Relaxed);
            self.buffer.read()
        })
    }
}

impl AllocationController for GpuAllocation {
    fn alloc_align(&self) -> usize {
        align_of::<f32>()
    }

    fn property(&self) -> AllocationProperty {
        AllocationProperty::Device
    }

    fn capacity(&self) -> usize {
        self.buffer.len() * size_of::<f32>()
    }

    fn memory(&self, _: AccessPolicy) -> Result<&[MaybeUninit<u8>], AccessError> {
        // SAFETY: the slice covers exactly the host copy.
        Ok(unsafe { std::slice::from_raw_parts(self.host_copy().as_ptr().cast(), self.capacity()) })
    }

    unsafe fn memory_mut(
        &mut self,
        _: AccessPolicy,
    ) -> Result<&mut [MaybeUninit<u8>], AccessError> {
        let len = size_of_val(self.host_copy());
        let host_copy = self.host_copy.get_mut().expect("just downloaded");
        // SAFETY: the slice covers exactly the host copy, and any bit pattern is a valid `f32`.
        Ok(unsafe { std::slice::from_raw_parts_mut(host_copy.as_mut_ptr().cast(), len) })
    }
}

impl Drop for GpuAllocation {
    fn drop(&mut self) {
        lock_registry().remove(&self.key);
    }
}

#[cfg(test)]
mod tests {
    use crate::{FlatBuffer, tensor_into_vec};

    #[test]
    fn operation_without_a_kernel_falls_back_to_the_cpu_and_is_counted() {
        let gpu_tensor = || {
            FlatBuffer::from(cuda::testing::mock_gpu().upload(&[1.0, 2.0, 3.0, 4.0])).into_tensor()
        };
        let shared_tensor = gpu_tensor();
        let fallbacks_before = super::fallback_count();
        assert_eq!(*FlatBuffer::from(shared_tensor.clone().narrow(0, 1, 2)).read(), [2.0, 3.0]);

        // Test a shared and an unshared tensor, because burn modifies the latter in place.
        for doubled in [shared_tensor.clone() * 2.0, gpu_tensor() * 2.0] {
            assert!(!FlatBuffer::from(doubled.clone()).is_on_device());
            assert_eq!(tensor_into_vec(doubled), [2.0, 4.0, 6.0, 8.0]);
        }

        assert_eq!(tensor_into_vec(shared_tensor), [1.0, 2.0, 3.0, 4.0]);
        assert!(super::fallback_count() >= fallbacks_before + 2);
    }
}
