//! A rank's GPU as NCCL sees it: the addresses of tensors.

#![allow(unsafe_code, reason = "NCCL reads and writes the memory of tensors")]

use std::path::PathBuf;
use std::sync::Arc;

use burn::backend::Flex;
use burn::tensor::Device;
use collective::nccl::{self, DeviceBuffer, Libraries, LibraryPaths};
use collective::{CollectiveError, ElementType};
use ops::Flat;

/// For tests, and only in development builds: a library that stands in for NCCL and the CUDA driver, and works on the
/// memory of the host. If there is one, the rank runs its code for GPUs on the processor.
pub fn emulator() -> Option<PathBuf> {
    std::env::var_os("COHORT_TEST_FAKE_GPU").filter(|_| cfg!(debug_assertions)).map(PathBuf::from)
}

/// Opens NCCL for the GPU with this number.
///
/// # Errors
/// If a library or the GPU is missing.
pub fn open(number: u32) -> Result<nccl::Device, CollectiveError> {
    let paths = match emulator() {
        None => LibraryPaths::from_environment(),
        fake => LibraryPaths { nccl: fake.clone(), cuda: fake },
    };
    nccl::Device::new(&Libraries::open(&paths)?, number)
}

/// Waits until the GPU has computed some buffers, and returns their memory. NCCL has a stream of its own,
/// and the tensor library one for each thread: so call this on the thread that computes.
///
/// # Errors
/// If the GPU has failed.
pub fn memory(buffers: &mut [Flat], device: &Device) -> Result<Vec<DeviceBuffer>, CollectiveError> {
    let memory = buffers.iter_mut().map(address).collect();
    device.sync().map_err(failed)?;
    memory
}

fn address(buffer: &mut Flat) -> Result<DeviceBuffer, CollectiveError> {
    let (len, tensor) = (buffer.len(), buffer.clone().tensor());
    #[cfg(feature = "cuda")]
    if let Ok(tensor) = tensor.clone().try_into_primitive::<burn::backend::Cuda>() {
        type Server = <cubecl_cuda::CudaRuntime as cubecl_runtime::runtime::Runtime>::Server;
        if !tensor.is_contiguous() {
            return Err(failed("its elements are not in order"));
        }
        let resource =
            tensor.client.get_resource::<Server>(tensor.handle.clone()).map_err(failed)?;
        let (address, keep) = (resource.resource().ptr, Arc::new(std::sync::Mutex::new(resource)));
        // SAFETY: the tensor's elements begin there, and are neither freed nor moved while the resource is held.
        return Ok(unsafe { DeviceBuffer::from_raw(address, len, ElementType::F32, keep) });
    }
    let mut tensor = tensor.try_into_primitive::<Flex>().map_err(failed)?.to_contiguous();
    let address = tensor.storage_mut::<f32>().as_mut_ptr().expose_provenance() as u64;
    *buffer = burn::tensor::Tensor::<1>::from_primitive::<Flex>(tensor.clone()).into();
    // SAFETY: only the emulator gets tensors of the processor. It uses the memory of the host, which `tensor` keeps.
    Ok(unsafe { DeviceBuffer::from_raw(address, len, ElementType::F32, Arc::new(tensor)) })
}

fn failed(error: impl std::fmt::Debug) -> CollectiveError {
    CollectiveError::Unavailable {
        what: "a tensor of the GPU".into(),
        message: format!("{error:?}"),
    }
}
